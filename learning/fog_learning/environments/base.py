"""The interface of a multi-agent reinforcement-learning environment.

An environment is vectorised: it runs several copies of itself, one episode in each. In shapes, E is the number of
copies and n the number of agents. `Spaces` gives its other sizes. Values are float32 unless stated otherwise. In the
built-in environments, agents earn their rewards by serving the requests of simulated wireless users.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np

from fog_learning.core.arrays import Array
from fog_learning.environments.settings import joint_spaces
from fog_learning.environments.spaces import Spaces


class Observed(NamedTuple):
    """What each agent observes, and the global state, in all copies."""

    observations: Array
    """(E, n, *Spaces.observation)"""
    state: Array
    """(E, Spaces.state)"""


class Stepped(NamedTuple):
    """The result of one step in all copies.

    The step at which a copy ends has its last observation. In later steps that copy's rows are zeros.
    """

    observed: Observed
    team: Array
    """(E,): the team's reward, which counts a gain once even if several agents earned it."""
    own: Array
    """(E, n): the reward of each agent as if it were alone."""
    split: Array
    """(E, n): the team's reward, divided among the agents that have earned it."""
    terminated: Array
    """(E,) bool: the episode is over and nothing more can be earned. It stays True."""
    truncated: Array
    """(E,) bool: the episode is cut off, and could have gone on. It stays True."""
    served: Array | None = None
    """(E,): the number of requests that were served, each counted once. None for an environment without requests."""
    asked: Array | None = None
    """(E,): the number of requests that were made. None for an environment without requests."""


class Environment(Protocol):
    """Several copies of one environment, which step together."""

    @property
    def spaces(self) -> Spaces: ...

    def reset(self, seeds: Sequence[int]) -> Observed:
        """Begin one episode for each seed (0 to 2^31 - 1). An episode depends only on its seed and its actions."""
        ...

    def step(self, actions: Array) -> Stepped:
        """Apply the integer `actions` (E, n). Those of a copy that has ended are ignored."""
        ...


class JointAgent:
    """Wraps an environment so that one agent acts for all, and gets the team's reward.

    The joint action is a number whose base is the number of actions of one agent. Its digit i, counted from the lowest,
    is the action of agent i.
    """

    def __init__(self, inner: Environment) -> None:
        self._inner = inner
        self.spaces = joint_spaces(inner.spaces)
        self._digit_values = inner.spaces.actions ** np.arange(inner.spaces.agents)

    def reset(self, seeds: Sequence[int]) -> Observed:
        return self._join_observations(self._inner.reset(seeds))

    def step(self, actions: Array) -> Stepped:
        digits = np.asarray(actions) // self._digit_values
        # The highest digit is not reduced, so that an action out of range is still detected.
        digits[:, :-1] %= self._inner.spaces.actions
        step_result = self._inner.step(digits)
        return step_result._replace(
            observed=self._join_observations(step_result.observed),
            own=step_result.team[:, None],
            split=step_result.team[:, None],
        )

    def _join_observations(self, observed: Observed) -> Observed:
        return Observed(observed.observations.reshape(-1, 1, *self.spaces.observation), observed.state)
