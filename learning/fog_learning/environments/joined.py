"""An environment in which one agent acts for all."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fog_learning.core.arrays import Array
from fog_learning.environments.base import Environment, Observed, Stepped
from fog_learning.environments.settings import joint


class JointAgent:
    """Digit i of the joint action, to the base `actions` and from the lowest, is the action of agent i. All rewards are the team's."""

    def __init__(self, inner: Environment) -> None:
        self._inner, self.spaces = inner, joint(inner.spaces)
        self._places = inner.spaces.actions ** np.arange(inner.spaces.agents)

    def reset(self, seeds: Sequence[int]) -> Observed:
        return self._joined(self._inner.reset(seeds))

    def step(self, actions: Array) -> Stepped:
        digits = np.asarray(actions) // self._places
        digits[:, :-1] %= self._inner.spaces.actions  # The highest digit stays whole, so that the check finds an action out of range.
        stepped = self._inner.step(digits)
        return stepped._replace(observed=self._joined(stepped.observed), own=stepped.team[:, None], split=stepped.team[:, None])

    def _joined(self, observed: Observed) -> Observed:
        return Observed(observed.observations.reshape(-1, 1, *self.spaces.observation), observed.state)
