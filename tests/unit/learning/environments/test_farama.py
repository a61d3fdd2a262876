"""The adapters, with the real Gymnasium and PettingZoo."""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np
import pytest

from fog_common.errors import ConfigError, OpError
from fog_learning.environments.base import Environment
from fog_learning.environments.episodes import iterate_steps, play_episodes
from fog_learning.environments.opening import open_environment
from fog_learning.environments.settings import GymnasiumSettings, PettingZooSettings
from fog_learning.environments.spaces import Spaces


def corridor(agents: int = 2, **arguments: Any) -> Environment:
    settings = PettingZooSettings(factory="support.environments:corridor", steps=3, arguments=arguments)
    return open_environment(settings, agents, allowed=["support.environments:corridor"])


def test_each_copy_of_cartpole_has_gymnasiums_own_episode() -> None:
    poles, seeds, lengths = open_environment(GymnasiumSettings(id="CartPole-v1", steps=40), 1), range(3, 9), []
    poles.reset([1])
    steps = list(iterate_steps(poles, lambda seen: (seen[..., 2] > 0).astype(int), seeds))
    for copy, seed in enumerate(seeds):
        pole = gymnasium.make("CartPole-v1", max_episode_steps=40)
        seen, _ = pole.reset(seed=seed)
        for number, step in enumerate(steps):
            seen, reward, terminated, truncated, _ = pole.step(int(seen[2] > 0))
            assert step.observed.observations[copy, 0].tolist() == step.observed.state[copy].tolist() == seen.tolist()
            assert (step.team[copy], step.terminated[copy], step.truncated[copy]) == (
                reward,
                terminated,
                truncated and not terminated,
            )
            if terminated or truncated:
                lengths.append(number + 1)
                break
    assert min(lengths) < 40 == max(lengths) and sum(step.team for step in steps).tolist() == lengths


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"id": "Pendulum-v1"}, "Pendulum-v1 has actions Box.*make them Discrete"),
        ({"id": "Cart-v1"}, "Cart-v1 cannot be made: it raised NameNotFound"),
        ({"id": "Ant-v5", "arguments": {"xml_file": "/etc/passwd"}}, "Ant-v5 is not of Gymnasium's classic control"),
        ({"id": "CartPole-v1", "arguments": {"render_mode": "human"}}, "remove render_mode"),
        ({"id": "CartPole-v1", "arguments": {"poles": 2}}, "TypeError.*poles"),
    ],
)
def test_a_gymnasium_environment_that_cannot_run_is_refused(settings: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        open_environment(GymnasiumSettings(steps=5, **settings), 1)


def test_a_parallel_environment_is_flattened_summed_and_cut_off() -> None:
    walk = corridor()
    assert walk.spaces == Spaces(agents=2, observation=(3,), actions=3, state=2, steps=3, ends_early=True)
    _, second, last = iterate_steps(walk, lambda seen: np.array([[2, 2], [2, 1]]), [0, 1])
    assert second.observed.observations[1].tolist() == [[0, 0, 1], [1, 0, 0]] and second.observed.state.tolist() == [
        [2, 2],
        [2, 0],
    ]
    assert (second.own.tolist(), second.team.tolist(), last.team.tolist()) == ([[1, 1], [1, 0]], [2, 1], [0, 1])
    assert (last.terminated.tolist(), last.truncated.tolist()) == ([True, False], [False, True])


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"agents": 3}, ConfigError, "has 2 agents, method.agents is 3"),
        ({"fault": "unequal"}, ConfigError, r"\(\(3,\), 3\) for left and \(\(4,\), 3\) for right"),
        ({"fault": "leaves"}, OpError, "corridor, step 2: agent left has ended while others continue"),
        ({"fault": "vanishes"}, OpError, "corridor, step 1: agent right has no observation"),
    ],
)
def test_agents_that_do_not_fit_are_named(arguments: dict[str, Any], error: type[Exception], text: str) -> None:
    with pytest.raises(error, match=text):
        play_episodes(corridor(**arguments), lambda seen: np.array([[2, 1]]), [0])
