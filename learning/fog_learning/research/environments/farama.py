"""Environments of Gymnasium and PettingZoo (the extra `rl`) behind our interface: one object of theirs for each copy."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import prod
from typing import Any, Final

import gymnasium
import numpy as np
from gymnasium.spaces import Box, Discrete, flatdim, flatten

from fog_common.errors import ConfigError, OpError
from fog_learning.core.arrays import Array
from fog_learning.research.environments.base import Observed, Stepped
from fog_learning.research.environments.settings import GymnasiumSettings
from fog_learning.research.environments.spaces import Spaces

HARMLESS: Final = ("gymnasium.envs.classic_control.", "gymnasium.envs.toy_text.", "gymnasium.envs.box2d.")
"""Gymnasium's own environments that read no file and import no module by an argument."""
ONLY_AGENT: Final = "agent"


class OneAgent:
    """A Gymnasium environment with the calls of a parallel environment."""

    possible_agents: Final = (ONLY_AGENT,)

    def __init__(self, settings: GymnasiumSettings) -> None:
        if not settings.code and not str(gymnasium.spec(settings.id).entry_point).startswith(HARMLESS):
            raise ConfigError(f"is not of Gymnasium's classic control, toy text or Box2D; name its module, as in id: pkg.mod:{settings.id}")
        self._inner = gymnasium.make(settings.id, max_episode_steps=settings.steps, disable_env_checker=True, **settings.arguments)

    def observation_space(self, agent: str) -> Any:
        return self._inner.observation_space

    def action_space(self, agent: str) -> Any:
        return self._inner.action_space

    def reset(self, seed: int) -> list[dict[str, Any]]:
        return [{ONLY_AGENT: each} for each in self._inner.reset(seed=seed)]

    def step(self, actions: Mapping[str, int]) -> list[dict[str, Any]]:
        return [{ONLY_AGENT: each} for each in self._inner.step(actions[ONLY_AGENT])]


class ParallelCopies:
    """make: gives one parallel environment. Agent i is its `possible_agents[i]`. ConfigError if its spaces do not fit the interface.

    A Box keeps its shape; other observations are flattened, discrete ones as one-hot. An agent's reward is its `own` and its `split`, and their
    sum is the team's. The state is the environment's if it has a `state_space`, otherwise all observations side by side.
    """

    def __init__(self, make: Callable[[], Any], steps: int) -> None:
        first = make()
        if hasattr(first, "agent_iter") or not getattr(first, "possible_agents", None):
            raise ConfigError(f"gave a {type(first).__name__}, not a parallel environment with possible_agents; name its parallel_env")
        self._make, self._made, self._names = make, [first], list(first.possible_agents)
        self._seen = [first.observation_space(name) for name in self._names]
        self._acts = [first.action_space(name) for name in self._names]
        self._state = getattr(first, "state_space", None)
        sizes = [self._sizes(agent) for agent in range(len(self._names))]
        for name, size in zip(self._names, sizes, strict=True):
            if size != sizes[0]:
                raise ConfigError(
                    f"has (observation, actions) {sizes[0]} for {self._names[0]} and {size} for {name}; pad them to one size with a wrapper"
                )
        shape, actions = sizes[0]
        state = len(sizes) * prod(shape) if self._state is None else flatdim(self._state)
        self.spaces = Spaces(agents=len(sizes), observation=shape, actions=actions, state=state, steps=steps, ends_early=True)

    def reset(self, seeds: Sequence[int]) -> Observed:
        self._made += [self._make() for _ in range(len(self._made), len(seeds))]
        self._terminated, self._truncated = np.zeros(len(seeds), bool), np.zeros(len(seeds), bool)
        observed = self._blank()
        for copy, seed in enumerate(seeds):
            self._note(observed, copy, self._made[copy].reset(seed=seed)[0])
        return observed

    def step(self, actions: Array) -> Stepped:
        observed, own = self._blank(), np.zeros(actions.shape, np.float32)
        for copy in np.flatnonzero(~(self._terminated | self._truncated)).tolist():
            chosen = {name: int(space.start + action) for name, space, action in zip(self._names, self._acts, actions[copy], strict=True)}
            seen, rewards, terminations, truncations, _ = self._made[copy].step(chosen)
            self._note(observed, copy, seen)
            own[copy] = self._of_each(rewards, "reward")
            terminated = self._of_each(terminations, "termination")
            ended = [bool(over or cut) for over, cut in zip(terminated, self._of_each(truncations, "truncation"), strict=True)]
            if any(ended) and not all(ended):
                raise OpError(f"agent {self._names[ended.index(True)]} has ended while others continue; keep it until the end with a wrapper")
            self._terminated[copy], self._truncated[copy] = all(terminated), all(ended) and not all(terminated)
        return Stepped(observed, own.sum(1), own, own, self._terminated, self._truncated)

    def _sizes(self, agent: int) -> tuple[tuple[int, ...], int]:
        seen, acts = self._seen[agent], self._acts[agent]
        if not isinstance(acts, Discrete):
            raise ConfigError(f"has actions {acts}; only discrete actions are supported, so make them Discrete with a wrapper")
        return (seen.shape if isinstance(seen, Box) and seen.shape else (flatdim(seen),)), int(acts.n)

    def _blank(self) -> Observed:
        copies, spaces = len(self._terminated), self.spaces
        return Observed(np.zeros((copies, spaces.agents, *spaces.observation), np.float32), np.zeros((copies, spaces.state), np.float32))

    def _note(self, observed: Observed, copy: int, seen: Mapping[Any, Any]) -> None:
        shape = self.spaces.observation
        for agent, (space, value) in enumerate(zip(self._seen, self._of_each(seen, "observation"), strict=True)):
            values = _flat(space, value)
            if values.size != prod(shape):
                raise OpError(f"agent {self._names[agent]} sees {values.size} values, its space has {prod(shape)}; correct the environment")
            observed.observations[copy, agent] = values.reshape(shape)
        state = observed.observations[copy] if self._state is None else _flat(self._state, self._made[copy].state())
        observed.state[copy] = state.reshape(self.spaces.state)

    def _of_each(self, values: Mapping[Any, Any], what: str) -> list[Any]:
        for name in self._names:
            if name not in values:
                raise OpError(f"agent {name} has no {what}; all possible_agents must act from the first step to the last")
        return [values[name] for name in self._names]


def _flat(space: Any, value: Any) -> Array:
    """A Box of whole numbers is not cast to its type, which would hide a NaN."""
    return np.asarray(value if isinstance(space, Box) else flatten(space, value), np.float32)
