"""The interface of an environment. Shapes: E copies, n agents; all values are float32."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np

from fog_learning.core.arrays import Array
from fog_learning.research.environments.settings import joint_spaces
from fog_learning.research.environments.spaces import Spaces


class Observed(NamedTuple):
    observations: Array
    """(E, n, *Spaces.observation)"""
    state: Array
    """(E, Spaces.state)"""


class Stepped(NamedTuple):
    """One step of all copies. The step at which a copy ends has its last observation; its later rows are zeros."""

    observed: Observed
    team: Array
    """(E,): the reward of the team, in which each thing counts once."""
    own: Array
    """(E, n): the reward of each agent as if it were alone."""
    split: Array
    """(E, n): the team's reward, divided among the agents that have earned it."""
    terminated: Array
    """(E,) bool: the episode is over and nothing more can be earned. It stays True."""
    truncated: Array
    """(E,) bool: the episode is cut off, and could have gone on. It stays True."""
    served: Array | None = None
    asked: Array | None = None
    """(E,) each: requests that were served, counted once, and all requests; None for an environment without requests."""


class Environment(Protocol):
    """Several copies of one environment, which step together."""

    @property
    def spaces(self) -> Spaces: ...

    def reset(self, seeds: Sequence[int]) -> Observed:
        """Begin one episode for each seed (0 to 2^31 - 1). A copy's episode is a function of its seed and its actions alone."""
        ...

    def step(self, actions: Array) -> Stepped:
        """actions: (E, n) whole numbers; those of a copy that has ended are ignored."""
        ...


class JointAgent:
    """Digit i of the joint action, to the base `actions` and from the lowest, is the action of agent i. All rewards are the team's."""

    def __init__(self, inner: Environment) -> None:
        self._inner, self.spaces = inner, joint_spaces(inner.spaces)
        self._digit_values = inner.spaces.actions ** np.arange(inner.spaces.agents)

    def reset(self, seeds: Sequence[int]) -> Observed:
        return self._join_observations(self._inner.reset(seeds))

    def step(self, actions: Array) -> Stepped:
        digits = np.asarray(actions) // self._digit_values
        digits[:, :-1] %= (
            self._inner.spaces.actions
        )  # The highest digit stays whole, so that the check finds an action out of range.
        step_result = self._inner.step(digits)
        return step_result._replace(
            observed=self._join_observations(step_result.observed),
            own=step_result.team[:, None],
            split=step_result.team[:, None],
        )

    def _join_observations(self, observed: Observed) -> Observed:
        return Observed(observed.observations.reshape(-1, 1, *self.spaces.observation), observed.state)
