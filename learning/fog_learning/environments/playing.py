"""Episodes in which the agents follow a policy and learn nothing. Shapes: E copies, n agents."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from fog_learning.environments.base import Environment, Stepped
from fog_learning.ops.arrays import Array

ActingPolicy = Callable[[Array], Array]
"""Observations (E, n, *Spaces.observation) -> actions (E, n)."""


class EpisodeSums(NamedTuple):
    """(E,) each: sums over an episode."""

    returns: Array
    served: Array
    asked: Array

    @property
    def served_ratio(self) -> float | None:
        """Over all episodes; None without requests."""
        return float(self.served.sum() / self.asked.sum()) if self.asked.any() else None


def steps_of(environment: Environment, policy: ActingPolicy, seeds: Sequence[int]) -> Iterator[Stepped]:
    """One episode for each seed, until all have ended."""
    observed = environment.reset(seeds)
    for _ in range(environment.spaces.steps):
        stepped = environment.step(policy(observed.observations))
        yield stepped
        if (stepped.terminated | stepped.truncated).all():
            return
        observed = stepped.observed


def play_episodes(environment: Environment, policy: ActingPolicy, seeds: Sequence[int]) -> EpisodeSums:
    """The team's reward and the requests of one episode for each seed."""
    sums = np.zeros((3, len(seeds)))
    for stepped in steps_of(environment, policy, seeds):
        for row, values in enumerate((stepped.team, stepped.served, stepped.asked)):
            sums[row] += 0 if values is None else values
    return EpisodeSums(*sums)
