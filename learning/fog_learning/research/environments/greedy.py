"""The policy of trained networks. Imports torch."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import nn

from fog_learning.core.arrays import Array
from fog_learning.research.environments.episodes import ActingPolicy


def greedy_policy(networks: Sequence[nn.Module]) -> ActingPolicy:
    """Each agent takes the action to which its network gives the highest value. networks: one for each agent, on the CPU."""
    dtypes = [next(network.parameters()).dtype for network in networks]

    def act(observations: Array) -> Array:
        observations_by_agent = torch.from_numpy(observations).unbind(1)
        with torch.no_grad():
            return np.stack(
                [
                    network(rows.to(dtype)).argmax(1).numpy()
                    for network, dtype, rows in zip(networks, dtypes, observations_by_agent, strict=True)
                ],
                1,
            )

    return act
