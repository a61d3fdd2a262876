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
    requested: Array

    @property
    def served_ratio(self) -> float | None:
        """Over all episodes; None without requests."""
        return float(self.served.sum() / self.requested.sum()) if self.requested.any() else None

    def to_metrics(self) -> dict[str, float]:
        """return: the mean over the episodes; served: `served_ratio`, if there is one."""
        served = self.served_ratio
        return {"return": float(self.returns.mean())} | ({} if served is None else {"served": served})


def iterate_steps(environment: Environment, policy: ActingPolicy, seeds: Sequence[int]) -> Iterator[Stepped]:
    """One episode for each seed, until all have ended."""
    observed = environment.reset(seeds)
    for _ in range(environment.spaces.steps):
        step_result = environment.step(policy(observed.observations))
        yield step_result
        if (step_result.terminated | step_result.truncated).all():
            return
        observed = step_result.observed


def sum_episodes(steps: Iterable[Stepped], env_slice: slice = slice(None)) -> EpisodeSums:
    """The team's reward and the requests of these copies, over one step or more."""
    sums: list[Any] = [0.0] * 3
    for step_result in steps:
        for row, values in enumerate((step_result.team, step_result.served, step_result.asked)):
            sums[row] += (np.zeros_like(step_result.team) if values is None else values)[env_slice].astype(np.float64)
    return EpisodeSums(*sums)


def play_episodes(environment: Environment, policy: ActingPolicy, seeds: Sequence[int]) -> EpisodeSums:
    """One episode for each seed."""
    return sum_episodes(iterate_steps(environment, policy, seeds))
