"""The sizes of a multi-agent reinforcement-learning environment, which a process can know without creating it.

This module does not import numpy.
"""

from __future__ import annotations

from msgspec import Struct


class Spaces(Struct, frozen=True, kw_only=True):
    """The sizes of an environment's observations, actions and episodes, which are the same for all its agents."""

    agents: int
    observation: tuple[int, ...]
    """Shape of one agent's observation."""
    actions: int
    """The number of actions. An action is an integer from 0 to `actions` - 1."""
    state: int
    """The number of values in the global state, which only the mixing network of QMIX (Rashid et al. 2018) reads."""
    steps: int
    """The number of steps in the longest episode."""
    ends_early: bool = False
    """Whether an episode may end before `steps`. If not, an early end is an error of the environment."""
