"""Each library that pyproject.toml names does its work once, on a fleet of processes over mosquitto with TLS and sealed
jobs.
"""

from __future__ import annotations

import json
import re
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import numpy as np
import pytest
from PIL import Image

from fog_learning.protocols.offload.movement import planning, solvers
from fog_learning.protocols.offload.movement.problem import movement_problem
from fog_testkit.fleets.tls import TlsFleet
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program
from support.commands import CommandRunner
from support.echo_server import fetch
from support.paths import ROOT, TESTS

Fogctl = Callable[[str], dict[str, Any]]
MODULE: Final = """\
from torch import nn


def build(input_shape, classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Tanh(), nn.Linear(16, classes))
"""
NO_TELEMETRY: Final = {"MLFLOW_DISABLE_TELEMETRY": "true", "DO_NOT_TRACK": "true"}


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("floors")
    (folder / "examples").symlink_to(ROOT / "examples")
    return folder


@pytest.fixture(scope="module")
def commands(home: Path) -> Iterator[CommandRunner]:
    with CommandRunner(home, {**NO_TELEMETRY, "PYTHONPATH": str(TESTS)}) as running:
        yield running


@pytest.fixture(scope="module")
def fogctl(commands: CommandRunner) -> Fogctl:
    """Run a command that must succeed, and return its data."""

    def run(line: str) -> dict[str, Any]:
        ended = commands.run(f"fogctl {line} --json")
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return dict(json.loads(ended.stdout)["data"])

    return run


@pytest.fixture(scope="module")
def fleet(home: Path, commands: CommandRunner, fogctl: Fogctl) -> Iterator[TlsFleet]:
    """Two agents and the cloud's, which have trained digits:1."""
    require_program("mosquitto", find_mosquitto())
    (home / "fleet").mkdir()
    policy = {"modules": {"keys": [fogctl("model key --new")["key"]]}}
    with TlsFleet(home / "fleet", 2, agent_options={"policy": policy}) as running, running.client(60.0) as client:
        running.wait_for_nodes(client, 3, 120.0)
        commands.environment["FOGLEARN_CONFIG"] = str(running.broker_dir / "fogctl-operator.yaml")
        fogctl("submit examples/digits.yaml --set train.rounds=10 --wait")
        yield running


def test_a_sealed_job_trains(fleet: TlsFleet, fogctl: Fogctl) -> None:
    status = fogctl("job status digits")
    assert status["state"] == "finished" and status["sealed"] and status["metrics"]["accuracy"] > 0.9


def test_the_model_answers_over_http(fleet: TlsFleet, commands: CommandRunner) -> None:
    served = commands.run("fogctl serve digits --on node=agent-1")
    assert served.returncode == 0, served.stdout + served.stderr
    (url,) = re.findall(r"agent-1 +answering +digits:1 +(\S+)", served.stdout)
    status, answer = fetch(url, "/v2/models/digits/infer", (ROOT / "examples/seven.json").read_bytes())
    assert status == 200 and answer["outputs"][-1]["data"] == ["7"]


def test_the_coordinator_exports_metrics(fleet: TlsFleet) -> None:
    with closing(HTTPConnection(urlsplit(fleet.metrics_url).netloc, timeout=60)) as connection:
        connection.request("GET", "/metrics")
        assert re.search(
            r'^fog_job_accuracy\w*{.*job="digits".*} 0\.9', connection.getresponse().read().decode(), re.MULTILINE
        )


def test_the_result_answers_without_a_fleet(fleet: TlsFleet, fogctl: Fogctl, home: Path) -> None:
    (seven,) = json.loads((ROOT / "examples/seven.json").read_text())["inputs"]
    Image.fromarray(np.array(seven["data"], np.uint8).reshape(8, 8)).save(home / "seven.png")
    fogctl("job result digits --out result")
    assert fogctl("predict result/digits.safetensors seven.png")["answers"][0]["answer"] == "7"


def test_the_model_is_exported_with_smaller_weights(fleet: TlsFleet, fogctl: Fogctl) -> None:
    fogctl("model export digits")
    assert set(fogctl("model show digits")["version"]["exports"]) == {"float32", "float16", "int8"}


def test_a_custom_module_is_trained_and_exported(fleet: TlsFleet, fogctl: Fogctl, home: Path) -> None:
    (home / "custom.py").write_text(MODULE)
    job = {
        "name": "own",
        "method": {"name": "fedavg"},
        "model": {"module": "custom"},
        "train": {"rounds": 1},
        "nodes": {"count": 1},
    }
    (home / "own.yaml").write_text(json.dumps(job))
    fogctl("model push --module custom.py --factory build")
    fogctl("submit own.yaml --wait")
    fogctl("model export own --precision float32")
    assert list(fogctl("model show own")["version"]["exports"]) == ["float32"]


def test_the_history_is_plotted(fleet: TlsFleet, fogctl: Fogctl, home: Path) -> None:
    fogctl("job plot digits --out plot.png")
    with Image.open(home / "plot.png") as picture:
        assert picture.convert("L").getextrema() == (0, 255)


def test_the_history_goes_to_tensorboard(fleet: TlsFleet, fogctl: Fogctl, home: Path) -> None:
    fogctl("job history digits --tensorboard runs")
    fogctl("job history digits --tensorboard runs")  # reads the first run's file
    assert sum(file.read_bytes().count(b"accuracy") for file in (home / "runs").rglob("events.*")) == 10


def test_the_history_goes_to_mlflow(fleet: TlsFleet, fogctl: Fogctl, home: Path) -> None:
    fogctl("job history digits --mlflow sqlite:///mlflow.db")
    with closing(sqlite3.connect(home / "mlflow.db")) as store:
        assert store.execute("select count(*) from metrics where key = 'accuracy'").fetchone() == (10,)


@pytest.mark.parametrize(
    ("environment", "agents", "sizes"),
    [
        ({"name": "gymnasium", "id": "CartPole-v1"}, 1, {"input_shape": [4], "classes": 2}),
        ({"name": "pettingzoo", "import": "support.environments:corridor"}, 2, {"input_shape": [3], "classes": 3}),
    ],
    ids=["gymnasium", "pettingzoo"],
)
def test_agents_learn_in_an_environment(
    environment: dict[str, str], agents: int, sizes: dict[str, Any], fogctl: Fogctl, home: Path
) -> None:
    method = {"name": "marl", "agents": agents, "environment": {**environment, "steps": 10}}
    (home / "team.yaml").write_text(
        json.dumps({"name": "team", "method": method, "model": {"name": "mlp", **sizes}, "train": {"rounds": 2}})
    )
    assert fogctl("sim team.yaml --allow-model support.environments")["rounds"] == 2


@pytest.mark.parametrize("solver", [solvers.solve_with_ortools, solvers.solve_with_highs])
def test_each_solver_finds_the_cheapest_plan(solver: solvers.FlowSolver) -> None:
    costs = {"compute_cost": [1.0, 0.25], "transfer_cost": 0.5, "error_cost": 2}
    problem = movement_problem(arrivals=[[4, 0], [2, 1]], links=[(0, 1)], transfer_capacity=3.9, deadline=True, **costs)
    assert planning.cheapest_plan(problem, solver=solver).moved.tolist() == [[3], [0]]
