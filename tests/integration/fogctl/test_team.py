"""Complete marl jobs in external environments, and `fogctl replay` of their results."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fog_learning.methods.marl.ops.playing import episode_seeds
from fog_learning.methods.marl.plan import team_settings_of
from fog_learning.validation.job_reader import job_from
from support.cli import data_of, run
from support.few import tiered_cases

ALLOW = ("--allow-model", "support.environments")
CORRIDOR = {"name": "pettingzoo", "import": "support.environments:corridor", "steps": 6}


def signals(**arguments: Any) -> dict[str, Any]:
    return {"name": "own", "import": "support.environments:Signals", "steps": 4, "arguments": arguments}


def write_job(
    environment: dict[str, Any], sizes: tuple[int, int] | None, rounds: int = 2, **keys: Any
) -> dict[str, Any]:
    """Write team.yaml. `sizes` holds the size of an observation and the number of actions."""
    method = {
        "name": "marl",
        "agents": 2,
        "environment": environment,
        "episodes": 4,
        "rated_episodes": 1,
        "updates": 10,
        "discount": 0.5,
    } | keys
    model = {"name": "mlp", "hidden": [8]} | ({"input_shape": [sizes[0]], "classes": sizes[1]} if sizes else {})
    spec = {
        "name": "team",
        "method": method,
        "model": model,
        "train": {"rounds": rounds, "batch_size": 16, "optimizer": "adam", "lr": 0.03},
    }
    Path("team.yaml").write_text(json.dumps(spec))
    return spec


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_agents_learn_in_a_custom_environment_if_it_is_allowed(capsys: pytest.CaptureFixture[str]) -> None:
    write_job(signals(), (2, 2), rounds=5)
    code, _, error = run(capsys, "sim", "team.yaml")
    assert code != 0 and "--allow-model support.environments:Signals" in error
    assert run(capsys, "sim", "team.yaml", "--out", ".", *ALLOW)[0] == 0
    assert run(capsys, "replay", "team.json")[0] == 4
    assert data_of(run(capsys, "replay", "team.json", "--json", *ALLOW)[1])["returns"] == [8.0] * 100
    assert "only uav has an animation" in run(capsys, "replay", "team.json", "--out", "a.svg", *ALLOW)[2]
    next(Path("team.nodes").iterdir()).unlink()
    assert "has no model in team.nodes" in run(capsys, "replay", "team.json", *ALLOW)[2]


UAV = {"name": "uav", "steps": 8, "radius": 3}
TEAMS = [
    (UAV, None, {}),
    ({"name": "gymnasium", "id": "CartPole-v1", "steps": 30}, (4, 2), {"agents": 1}),
    (CORRIDOR, (3, 3), {"mix": "qmix"}),
    (UAV, None, {"mix": "single"}),
    (UAV, None, {"share": True}),
    ({"name": "blocks"}, None, {"mix": "independent"}),
    (CORRIDOR, (6, 9), {"mix": "single"}),
]


@pytest.mark.parametrize(("environment", "sizes", "keys"), tiered_cases(TEAMS, 3, 3))
def test_a_replay_of_the_evaluated_episode_gives_the_jobs_return(
    environment: dict[str, Any], sizes: tuple[int, int] | None, keys: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    job = job_from(write_job(environment, sizes, rounds=3, **keys))
    code, output, error = run(capsys, "sim", "team.yaml", "--out", ".", "--json", *ALLOW)
    assert code == 0, output + error
    seed, animation_options = (
        episode_seeds(team_settings_of(job), job.seed, 3)[-1],
        ("--out", "team.svg") * (environment is UAV),
    )
    again = data_of(
        run(
            capsys, "replay", "team.json", "--seed", str(seed), "--episodes", "1", "--json", *animation_options, *ALLOW
        )[1]
    )
    assert (again["return"], again.get("served")) == pytest.approx(
        (data_of(output)["return"], data_of(output).get("served"))
    )
    assert (
        not animation_options
        or f"requests served ({again['served']:.0%})" in Path("team.svg").read_text().rpartition("step 8 of 8")[2]
    )


FAULTS = [
    (signals(fault="nan"), (2, 2), "step 2: Observed.observations has nan for agent 1"),
    (signals(), (3, 2), "set model.input_shape: [2] and model.classes: 2"),
    (signals(fault="ends"), (2, 2), "ended before its 4 steps"),
    (signals(fault="exits"), (2, 2), "step 2: it raised SystemExit: 3"),
    (signals(fault="raises"), (2, 2), "step 2: it raised ValueError: the radio is off"),
    (signals(), None, "input_shape"),
    (CORRIDOR | {"arguments": {"fault": "vanishes"}}, (3, 3), "agent right has no observation"),
]


@pytest.mark.parametrize(("environment", "sizes", "text"), tiered_cases(FAULTS, 2))
def test_a_broken_environment_ends_the_job_with_its_error(
    environment: dict[str, Any], sizes: tuple[int, int] | None, text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    write_job(environment, sizes)
    code, _, error = run(capsys, "sim", "team.yaml", "--limit", "120", *ALLOW)
    assert code in (1, 2) and text in error, error


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("[", "is not the result of a job"),
        ({"name": "fedavg"}, "has no agents that act"),
        ({"name": "marl", "agents": 2, "environment": UAV}, "lacks the network of agent 0, 1"),
    ],
)
def test_replay_refuses_a_file_that_is_not_the_result_of_a_marl_job(
    content: Any, text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    spec = {"name": "a", "method": content, "model": {"name": "mlp"}}
    Path("a.json").write_text(content if isinstance(content, str) else json.dumps({"status": {"spec": spec}}))
    code, _, error = run(capsys, "replay", "a.json")
    assert code == 2 and text in error
