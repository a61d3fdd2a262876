"""Settings, the node's consent, the checks of every step, and the joint agent."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fog_common import config
from fog_common.errors import ConfigError, OpError, Refused
from fog_learning.environments.base import Environment
from fog_learning.environments.episodes import iterate_steps, play_episodes
from fog_learning.environments.opening import open_environment
from fog_learning.environments.settings import EnvironmentSettings, joint_spaces

SIGNALS = "support.environments:Signals"


def opened(section: Any, agents: int = 2, **options: Any) -> Environment:
    settings = config.convert(section, EnvironmentSettings, key="environment")
    return open_environment(settings, agents, **{"allowed": ["support.environments"]} | options)


def signals(**arguments: Any) -> dict[str, Any]:
    return {"name": "own", "import": SIGNALS, "steps": 4, "arguments": arguments}


def repeat(observations: np.ndarray) -> np.ndarray:
    return observations.argmax(2)


@pytest.mark.parametrize(
    ("section", "text"),
    [
        ({"name": "uva"}, "environment.name: unknown name, did you mean 'uav'"),
        ({}, "environment: key 'name' is missing; expected one of blocks, "),
        ("uav", "environment: expected a mapping with the key 'name'"),
        ({"name": "blocks", "block": 2}, "environment.block: unknown key, did you mean 'blocks'"),
        ({"name": "own", "import": "os", "steps": 1}, "environment.import: expected a name like pkg.mod:Factory"),
        (
            {"name": "gymnasium", "id": "CartPole-v1", "steps": 1},
            "method.agents is 2, but a Gymnasium environment has one agent",
        ),
        (signals(fault="exits at once"), "Signals cannot be made: it raised SystemExit: 3"),
        (signals(state=0), "each size must be an int above 0"),
        (signals(observation=[2]), "`observation` a tuple"),
        (
            signals() | {"import": "support.environments:getcwd"},
            "getcwd is not a class or function of that module's own package",
        ),
    ],
)
def test_a_wrong_environment_section_is_refused(section: Any, text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        opened(section)


def test_zero_agents_and_too_many_joint_actions_are_refused() -> None:
    with pytest.raises(ConfigError, match="needs at least one agent"):
        opened({"name": "blocks"}, 0)
    with pytest.raises(ConfigError, match=r"5\^7 actions"):
        joint_spaces(opened({"name": "uav"}, 7).spaces)


@pytest.mark.parametrize(
    "section",
    [
        {"name": "own", "import": "stranger:make"},
        {"name": "pettingzoo", "import": "stranger:make"},
        {"name": "gymnasium", "id": "stranger:Any-v0"},
    ],
)
def test_a_module_is_not_imported_unless_the_node_allows_it(
    section: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "stranger.py").write_text("raise RuntimeError('it ran')")
    monkeypatch.syspath_prepend(tmp_path)
    for allowed in ([], ["stranger:other"], ["stranger@" + "0" * 64]):
        with pytest.raises(Refused, match=r"add stranger\S* to allow_models"):
            opened(section | {"steps": 1}, 1, allowed=allowed)
    with pytest.raises(ConfigError, match="it ran"):
        opened(section | {"steps": 1}, 1, allowed=["stranger"])


def test_a_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gymnasium", None)
    with pytest.raises(ConfigError, match=r"CartPole-v1 needs the extra rl on this node: pip install 'foglearn\[rl\]'"):
        opened({"name": "gymnasium", "id": "CartPole-v1", "steps": 1}, 1)


@pytest.mark.parametrize(
    ("fault", "at", "text"),
    [
        ("nan", 0, "reset: Observed.observations has nan for agent 1 in the episode of seed 8; give finite"),
        ("nan", 3, "step 3: Observed.observations has nan for agent 1"),
        ("infinity", 2, "step 2: Stepped.own has inf for agent 1"),
        ("ends", 2, "step 2: the episode of seed 8 ended before its 4 steps; if it may, set ends_early"),
        ("loses an agent", 2, r"step 2: Stepped.own has shape \(2, 1\); its spaces demand \(2, 2\)"),
        ("list", 1, "step 1: Stepped.team is a list; give a numpy array"),
        ("flags of numbers", 1, "step 1: Stepped.truncated is an array of float64; give a numpy array of bool"),
        ("served alone", 1, "step 1: it gave only one of served and asked"),
        ("tuple", 1, "step 1: it gave a tuple; return a Stepped"),
        ("raises", 4, "step 4: it raised ValueError: the radio is off; correct"),
        ("exits", 1, "step 1: it raised SystemExit: 3"),
    ],
)
def test_a_faulty_environment_is_reported_with_the_step_and_the_field(fault: str, at: int, text: str) -> None:
    with pytest.raises(OpError, match=f"^environment {SIGNALS}, {text}"):
        play_episodes(opened(signals(fault=fault, at=at)), repeat, [7, 8])


def test_an_ended_copy_has_zeros_and_the_others_are_cut_off() -> None:
    environment = opened(signals(fault="ends", ends_early=True))
    steps = list(iterate_steps(environment, repeat, [7, 8]))
    assert [step.team.tolist() for step in steps] == [[2, 2], [2, 2], [2, 0], [2, 0]]
    assert [bool(step.observed.observations[1].any()) for step in steps] == [True, True, False, False]
    assert [step.terminated.tolist() for step in steps] == [[False, False]] + [[False, True]] * 3
    assert [step.truncated.tolist() for step in steps] == [[False, False]] * 3 + [[True, False]]
    assert steps[0].own.dtype == steps[0].observed.state.dtype == np.float32
    with pytest.raises(OpError, match="all episodes have ended"):
        environment.step(np.zeros((2, 2), int))


@pytest.mark.parametrize(
    ("as_one", "actions"), [(False, [[0, 2]]), (False, [[0, -1]]), (False, [[0]]), (False, [[0.0, 1.0]]), (True, [[4]])]
)
def test_actions_that_do_not_exist_are_refused(as_one: bool, actions: list[list[float]]) -> None:
    environment = opened(signals(), joint=as_one)
    environment.reset([1])
    with pytest.raises(OpError, match=r"step 1: (agent 1 chose action|the actions are)"):
        environment.step(np.array(actions))


def test_the_joint_agent_plays_the_episode_of_the_team() -> None:
    team, one = opened({"name": "blocks"}, 3), opened({"name": "blocks"}, 3, joint=True)
    assert (one.spaces.agents, one.spaces.observation, one.spaces.actions) == (1, (18,), 64)
    team.reset([1, 2])
    one.reset([1, 2])
    for actions in np.random.default_rng(0).integers(4, size=(25, 2, 3)):
        theirs, its = team.step(actions), one.step((actions @ [1, 4, 16])[:, None].astype(np.uint8))
        assert np.array_equal(its.observed.observations, theirs.observed.observations.reshape(2, 1, 18))
        assert its.own.tolist() == its.split.tolist() == theirs.team[:, None].tolist()
