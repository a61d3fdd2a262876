"""Computes the best possible score in the reinforcement learning environment `uav`, as a baseline for learners.

Drones (UAVs) move on a square grid, and serve the requests of the ground users that they cover. Users come in clusters,
and a cluster makes requests only in the steps in which it is busy. The optimum is found by dynamic programming over the
joint position of all UAVs, backwards from the last step.
"""

from __future__ import annotations

from functools import reduce
from itertools import product
from typing import Final

import numpy as np

from fog_learning.environments.settings import UavSettings
from fog_learning.environments.uav import MOVES, UavField

MAX_JOINT_POSITIONS: Final = 10**6


def optimal_served_fraction(settings: UavSettings, agents: int) -> float | None:
    """Return the expected served requests divided by the expected requests, for an optimal planner.

    The planner knows the users, and steers all UAVs from their random starts. Requests are drawn independently and
    after each move, so no observation could improve on it. Return None if the environment is not the plain grid, or if
    the UAVs have more than MAX_JOINT_POSITIONS joint positions.
    """
    side = settings.side
    is_plain = (
        settings.space == "grid"
        and settings.coverage == "distance"  # a UAV serves all users within a radius, without fading
        and settings.base is None  # there is no common cell at which the UAVs start and recharge
        and settings.battery is None
    )
    if side ** (2 * agents) > MAX_JOINT_POSITIONS or not is_plain:
        return None
    environment = UavField(settings, agents)
    cells = np.array(list(product(range(side), repeat=2)))
    # The index of the cell that each of the grid's five moves leads to, with shape [move, cell]. The product with
    # (side, 1) turns the coordinates (x, y) into the index x * side + y.
    next_cells = np.clip(cells + MOVES[:5, None], 0, side - 1).astype(int) @ (side, 1)
    # The number of covered users, indexed by [cluster, cell of the first UAV, cell of the second, ...].
    served = np.zeros((len(settings.clusters), *[len(cells)] * agents), np.uint8)
    for cluster, cells_covering_user in zip(
        environment.cluster_of, environment.covered_users(cells[None])[0].T, strict=True
    ):
        served[cluster] += reduce(np.logical_or.outer, [cells_covering_user] * agents)
    best_future_served = np.zeros(served.shape[1:], np.float32)
    for busy_clusters in environment.busy[::-1]:
        best_future_served += served[busy_clusters].sum(0)
        # The maximum over joint moves can be taken one UAV (one axis) at a time.
        for agent in range(agents):
            best_future_served = reduce(np.maximum, (best_future_served.take(targets, agent) for targets in next_cells))
    busy_user_steps = environment.busy[:, environment.cluster_of].sum()
    return float(best_future_served.mean(dtype=np.float64) / busy_user_steps)
