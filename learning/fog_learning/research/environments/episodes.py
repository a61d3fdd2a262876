"""Episodes in which the agents follow a policy and learn nothing. Shapes: E copies, n agents."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from fog_learning.core.arrays import Array
from fog_learning.research.environments.base import Environment, Stepped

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

    def numbers(self) -> dict[str, float]:
        """return: the mean over the episodes; served: `served_ratio`, if there is one."""
        served = self.served_ratio
        return {"return": float(self.returns.mean())} | ({} if served is None else {"served": served})


def steps_of(environment: Environment, policy: ActingPolicy, seeds: Sequence[int]) -> Iterator[Stepped]:
    """One episode for each seed, until all have ended."""
    observed = environment.reset(seeds)
    for _ in range(environment.spaces.steps):
        stepped = environment.step(policy(observed.observations))
        yield stepped
        if (stepped.terminated | stepped.truncated).all():
            return
        observed = stepped.observed


def sums_of(steps: Iterable[Stepped], copies: slice = slice(None)) -> EpisodeSums:
    """The team's reward and the requests of these copies, over one step or more."""
    sums: list[Any] = [0.0] * 3
    for stepped in steps:
        for row, values in enumerate((stepped.team, stepped.served, stepped.asked)):
            sums[row] += (np.zeros_like(stepped.team) if values is None else values)[copies].astype(np.float64)
    return EpisodeSums(*sums)


def play_episodes(environment: Environment, policy: ActingPolicy, seeds: Sequence[int]) -> EpisodeSums:
    """One episode for each seed."""
    return sums_of(steps_of(environment, policy, seeds))
