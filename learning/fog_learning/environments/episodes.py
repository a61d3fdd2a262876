"""Plays reinforcement-learning episodes in which the agents follow a fixed policy, and sums their results.

In shapes, E is the number of parallel episodes and n the number of agents.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from fog_learning.core.arrays import Array
from fog_learning.environments.base import Environment, Stepped

ActingPolicy = Callable[[Array], Array]
"""Maps observations (E, n, *Spaces.observation) to actions (E, n)."""


class EpisodeSums(NamedTuple):
    """The team's return and the numbers of served and of all requests in each episode. All have the shape (E,)."""

    returns: Array
    served: Array
    requested: Array

    @property
    def served_ratio(self) -> float | None:
        """The fraction of all episodes' requests that were served, or None if there were no requests."""
        return float(self.served.sum() / self.requested.sum()) if self.requested.any() else None

    def to_metrics(self) -> dict[str, float]:
        """Return the mean `return` of the episodes and, if there were requests, the `served` ratio."""
        served = self.served_ratio
        metrics = {"return": float(self.returns.mean())}
        if served is not None:
            metrics["served"] = served
        return metrics


def iterate_steps(environment: Environment, policy: ActingPolicy, seeds: Sequence[int]) -> Iterator[Stepped]:
    """Play one episode for each seed, and yield each step until all have ended."""
    observed = environment.reset(seeds)
    for _ in range(environment.spaces.steps):  # the length of the longest episode
        step_result = environment.step(policy(observed.observations))
        yield step_result
        if (step_result.terminated | step_result.truncated).all():
            return
        observed = step_result.observed


def sum_episodes(steps: Iterable[Stepped], env_slice: slice = slice(None)) -> EpisodeSums:
    """Sum the team's reward and the requests of the episodes in `env_slice`. There must be at least one step."""
    sums: list[Any] = [0.0] * 3  # in the order of the fields of EpisodeSums
    for step_result in steps:
        # `team` is the reward. The other two are None in an environment without requests.
        for index, values in enumerate((step_result.team, step_result.served, step_result.asked)):
            per_episode = np.zeros_like(step_result.team) if values is None else values
            sums[index] += per_episode[env_slice].astype(np.float64)
    return EpisodeSums(*sums)


def play_episodes(environment: Environment, policy: ActingPolicy, seeds: Sequence[int]) -> EpisodeSums:
    """Play one episode for each seed, and return their sums."""
    return sum_episodes(iterate_steps(environment, policy, seeds))
