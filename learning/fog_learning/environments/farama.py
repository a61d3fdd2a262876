"""Adapts environments of Gymnasium and PettingZoo (the Farama libraries) to the `Environment` of `base.py`.

That interface runs several episodes at once, so the adapter keeps one of their environments for each episode. This
module needs the package's optional dependencies `rl`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import prod
from typing import Any, Final

import gymnasium
import numpy as np
from gymnasium.spaces import Box, Discrete, flatdim, flatten

from fog_common.errors import ConfigError, OpError
from fog_learning.core.arrays import Array
from fog_learning.environments.base import Observed, Stepped
from fog_learning.environments.settings import GymnasiumSettings
from fog_learning.environments.spaces import Spaces

SAFE_ENTRY_POINTS: Final = ("gymnasium.envs.classic_control.", "gymnasium.envs.toy_text.", "gymnasium.envs.box2d.")
"""Gymnasium's own environments whose arguments cannot make them read a file or import a module.

A job may use them freely. For any other it must name the module (`import_target`), which the node has to allow.
"""
ONLY_AGENT: Final = "agent"


class SingleAgentAdapter:
    """Gives a Gymnasium environment the interface of a PettingZoo parallel environment with one agent."""

    possible_agents: Final = (ONLY_AGENT,)

    def __init__(self, settings: GymnasiumSettings) -> None:
        if not settings.import_target and not str(gymnasium.spec(settings.id).entry_point).startswith(
            SAFE_ENTRY_POINTS
        ):
            raise ConfigError(
                "is not of Gymnasium's classic control, toy text or Box2D; name its module, as in id: "
                f"pkg.mod:{settings.id}"
            )
        self._inner = gymnasium.make(
            settings.id, max_episode_steps=settings.steps, disable_env_checker=True, **settings.arguments
        )

    def observation_space(self, agent: str) -> Any:
        return self._inner.observation_space

    def action_space(self, agent: str) -> Any:
        return self._inner.action_space

    def reset(self, seed: int) -> list[dict[str, Any]]:
        return [{ONLY_AGENT: value} for value in self._inner.reset(seed=seed)]

    def step(self, actions: Mapping[str, int]) -> list[dict[str, Any]]:
        return [{ONLY_AGENT: value} for value in self._inner.step(actions[ONLY_AGENT])]


class VectorisedParallelEnv:
    """Runs several PettingZoo parallel environments, each made by `make_env`, as one `Environment`.

    Agent i is `possible_agents[i]`. A Box observation keeps its shape, and others are flattened, discrete ones as
    one-hot. An agent's reward serves both as its individual reward and as its part of the team's reward, which is the
    sum over all agents. The global state is the environment's if it has a `state_space`, and otherwise the concatenated
    observations.

    `steps` is the length of the longest episode. The constructor raises ConfigError if the spaces do not fit the
    interface. The caller puts the environment's name in front of its message.
    """

    def __init__(self, make_env: Callable[[], Any], steps: int) -> None:
        first_env = make_env()
        # `agent_iter` marks PettingZoo's other interface, in which the agents take turns.
        if hasattr(first_env, "agent_iter") or not getattr(first_env, "possible_agents", None):
            raise ConfigError(
                f"gave a {type(first_env).__name__}, not a parallel environment with possible_agents; "
                "name its parallel_env"
            )
        self._make_env = make_env
        self._envs = [first_env]
        self._agent_names = list(first_env.possible_agents)
        self._observation_spaces = [first_env.observation_space(name) for name in self._agent_names]
        self._action_spaces = [first_env.action_space(name) for name in self._agent_names]
        self._state_space = getattr(first_env, "state_space", None)
        sizes = [self._space_sizes(agent) for agent in range(len(self._agent_names))]
        for name, size in zip(self._agent_names, sizes, strict=True):
            if size != sizes[0]:
                raise ConfigError(
                    f"has (observation, actions) {sizes[0]} for {self._agent_names[0]} and {size} for {name}; "
                    "pad them to one size with a wrapper"
                )
        shape, action_count = sizes[0]
        state_size = len(sizes) * prod(shape) if self._state_space is None else flatdim(self._state_space)
        self.spaces = Spaces(
            agents=len(sizes), observation=shape, actions=action_count, state=state_size, steps=steps, ends_early=True
        )

    def reset(self, seeds: Sequence[int]) -> Observed:
        self._envs += [self._make_env() for _ in range(len(self._envs), len(seeds))]
        self._terminated = np.zeros(len(seeds), bool)
        self._truncated = np.zeros(len(seeds), bool)
        observed = self._empty_observed()
        for env_index, seed in enumerate(seeds):
            self._store_observations(observed, env_index, self._envs[env_index].reset(seed=seed)[0])
        return observed

    def step(self, actions: Array) -> Stepped:
        observed = self._empty_observed()
        agent_rewards = np.zeros(actions.shape, np.float32)
        for env_index in np.flatnonzero(~(self._terminated | self._truncated)).tolist():
            actions_by_agent = {
                name: int(space.start + action)
                for name, space, action in zip(self._agent_names, self._action_spaces, actions[env_index], strict=True)
            }
            observations, rewards, terminations, truncations, _ = self._envs[env_index].step(actions_by_agent)
            self._store_observations(observed, env_index, observations)
            agent_rewards[env_index] = self._values_per_agent(rewards, "reward")
            terminated = self._values_per_agent(terminations, "termination")
            truncated = self._values_per_agent(truncations, "truncation")
            ended = list(map(any, zip(terminated, truncated, strict=True)))
            if any(ended) and not all(ended):
                raise OpError(
                    f"agent {self._agent_names[ended.index(True)]} has ended while others continue; "
                    "keep it until the end with a wrapper"
                )
            self._terminated[env_index] = all(terminated)
            self._truncated[env_index] = all(ended) and not all(terminated)
        # The three rewards are the team's, each agent's individual one, and each agent's part of the team's.
        team_rewards = np.asarray(agent_rewards.sum(1))
        return Stepped(observed, team_rewards, agent_rewards, agent_rewards, self._terminated, self._truncated)

    def _space_sizes(self, agent: int) -> tuple[tuple[int, ...], int]:
        """Return the shape of an agent's observation, and its number of actions."""
        observation_space = self._observation_spaces[agent]
        action_space = self._action_spaces[agent]
        if not isinstance(action_space, Discrete):
            raise ConfigError(
                f"has actions {action_space}; only discrete actions are supported, so make them Discrete with a wrapper"
            )
        if isinstance(observation_space, Box) and observation_space.shape:
            return observation_space.shape, int(action_space.n)
        return (flatdim(observation_space),), int(action_space.n)

    def _empty_observed(self) -> Observed:
        env_count = len(self._terminated)
        spaces = self.spaces
        return Observed(
            np.zeros((env_count, spaces.agents, *spaces.observation), np.float32),
            np.zeros((env_count, spaces.state), np.float32),
        )

    def _store_observations(self, observed: Observed, env_index: int, observations: Mapping[Any, Any]) -> None:
        shape = self.spaces.observation
        agent_observations = self._values_per_agent(observations, "observation")
        for agent, (space, value) in enumerate(zip(self._observation_spaces, agent_observations, strict=True)):
            values = _flatten_observation(space, value)
            if values.size != prod(shape):
                raise OpError(
                    f"agent {self._agent_names[agent]} sees {values.size} values, its space has {prod(shape)}; "
                    "correct the environment"
                )
            observed.observations[env_index, agent] = values.reshape(shape)
        if self._state_space is None:
            state = observed.observations[env_index]
        else:
            state = _flatten_observation(self._state_space, self._envs[env_index].state())
        observed.state[env_index] = state.reshape(self.spaces.state)

    def _values_per_agent(self, values: Mapping[Any, Any], value_name: str) -> list[Any]:
        for name in self._agent_names:
            if name not in values:
                raise OpError(
                    f"agent {name} has no {value_name}; all possible_agents must act from the first step to the last"
                )
        return [values[name] for name in self._agent_names]


def _flatten_observation(space: Any, value: Any) -> Array:
    """Convert an observation to float32. A Box of integers is not cast to its dtype first, which would hide a NaN."""
    return np.asarray(value if isinstance(space, Box) else flatten(space, value), np.float32)
