"""The best that any policy can serve in the environment `uav` on its grid, by dynamic programming over the cells of all
UAVs.
"""

from __future__ import annotations

from functools import reduce
from itertools import product
from typing import Final

import numpy as np

from fog_learning.research.environments.settings import UavSettings
from fog_learning.research.environments.uav import MOVES, UavField

MAX_JOINT_POSITIONS: Final = 10**6


def optimal_served_fraction(settings: UavSettings, agents: int) -> float | None:
    """Return the expected served requests divided by the expected requests, for an optimal planner.

    The planner knows the users, and steers all UAVs from their random starts. Requests are drawn independently and
    after each move, so no observation could improve on it. Return None if the environment is not the plain grid, or if
    the UAVs have more than MAX_JOINT_POSITIONS joint positions.
    """
    side, is_plain = (
        settings.side,
        (settings.space, settings.coverage, settings.base, settings.battery) == ("grid", "distance", None, None),
    )
    if side ** (2 * agents) > MAX_JOINT_POSITIONS or not is_plain:
        return None
    field, cells = UavField(settings, agents), np.array(list(product(range(side), repeat=2)))
    next_cells = np.clip(cells + MOVES[:5, None], 0, side - 1).astype(int) @ (side, 1)
    served = np.zeros((len(settings.clusters), *[len(cells)] * agents), np.uint8)
    for cluster, cover in zip(field.cluster_of, field.covered_users(cells[None])[0].T, strict=True):
        served[cluster] += reduce(np.logical_or.outer, [cover] * agents)
    value = np.zeros(served.shape[1:], np.float32)
    for busy_clusters in field.busy[::-1]:
        value += served[busy_clusters].sum(0)
        for agent in range(agents):
            value = reduce(np.maximum, (value.take(targets, agent) for targets in next_cells))
    return float(value.mean(dtype=np.float64) / field.busy[:, field.cluster_of].sum())
