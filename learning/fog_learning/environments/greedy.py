"""The greedy policy of trained Q-networks, for playing episodes of multi-agent reinforcement learning.

Unlike the environments in this package, it imports torch.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import nn

from fog_learning.core.arrays import Array
from fog_learning.environments.episodes import ActingPolicy


def greedy_policy(networks: Sequence[nn.Module]) -> ActingPolicy:
    """Return the policy in which each agent takes the action that its network values highest.

    `networks` has one network for each agent, on the CPU. The policy maps observations (episodes, agents, ...) to
    actions (episodes, agents).
    """
    dtypes = [next(network.parameters()).dtype for network in networks]

    def act(observations: Array) -> Array:
        observations_by_agent = torch.from_numpy(observations).unbind(1)
        with torch.no_grad():
            actions_by_agent = [
                network(agent_observations.to(dtype)).argmax(1).numpy()
                for network, dtype, agent_observations in zip(networks, dtypes, observations_by_agent, strict=True)
            ]
        return np.stack(actions_by_agent, 1)

    return act
