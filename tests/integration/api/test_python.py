"""The Python API against a simulated coordinator, and `simulate`."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import psutil
import pytest

import foglearn
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fogctl import app
from foglearn.prediction import input_arrays
from support.operated import OperatedFleet, spec
from support.serving import SIGNATURE, ServingWorld
from support.terminal import SimClient

LEARNER = """
import numpy as np
import foglearn

class Mean(foglearn.Learner):
    def __init__(self, context, step=0.5):
        self.target, self.step = float(context.slot), step
    def num_examples(self):
        return 10
    def initial_weights(self):
        return {"w": np.zeros(1, "f4")}
    def train(self, weights, round):
        return {"w": weights["w"] + self.step * (self.target - weights["w"])}, {}
    def evaluate(self, weights):
        return 10, {"error": float(abs(weights["w"][0] - self.target))}
"""
LEARNER_JOB = {
    "name": "mean",
    "method": {"name": "fedavg"},
    "learner": {"import": "mean:Mean", "metrics": {"error": "min"}},
    "train": {"rounds": 3},
    "evaluation": {"where": "federated"},
}


@pytest.fixture(autouse=True)
def in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("foglearn.job_polling.POLL_S", 0.0)


def connected(world: OperatedFleet) -> foglearn.Fleet:
    client: Any = SimClient(world)
    client.request_delay_s = 0.5
    world.wait(3.0)
    return foglearn.Fleet(client, contextlib.ExitStack())


def test_a_job_is_followed_to_its_result(capsys: pytest.CaptureFixture[str]) -> None:
    fleet, seen = connected(OperatedFleet()), []
    job = fleet.submit(spec(), name="b", changes={"train.rounds": np.int64(4)}).wait(seen.append)
    assert [record["round"] for record in seen] == [1, 2, 3, 4]
    table = pd.DataFrame(job.history())
    assert (
        table["round"].tolist() == [1, 2, 3, 4]
        and table["bytes"].is_monotonic_increasing
        and table["updates"].eq(3).all()
    )
    result = fleet.job("b").wait(progress=True).result()
    assert [line.split(",")[0] for line in capsys.readouterr().err.splitlines()] == [
        f"b: round {number} of 4" for number in (1, 2, 3, 4)
    ]
    assert result.save("out") == Path("out/b.safetensors")
    assert json.loads(Path("out/b.json").read_text())["digest"] == result.digest == job.status().digest
    assert fleet.submit(spec("b")).name == "b-2"
    assert [each.name for each in fleet.jobs()] == ["b-2", "b"] and [each.name for each in fleet.jobs(active=True)] == [
        "b-2"
    ]
    assert {node.state for node in fleet.nodes()} == {"online"}


def test_a_job_outlasts_a_wait_and_is_paused_resumed_and_cancelled() -> None:
    fleet = connected(world := OperatedFleet())
    job = fleet.submit(spec(rounds=1000), token="once")
    assert fleet.submit(spec(rounds=1000), token="once").name == job.name
    with pytest.raises(foglearn.TimedOut, match="keeps running"):
        job.wait(timeout=0)
    with pytest.raises(TypeError, match="timeout="):
        job.wait(60)
    world.wait_until(lambda: job.status().round >= 2)
    with pytest.raises(foglearn.Refused):
        job.result()
    job.pause()
    assert job.status().state == "paused"
    job.resume()
    world.wait_until(lambda: job.status().state == "running")
    assert job.cancel().state == "cancelled" and job.result().digest
    with pytest.raises(foglearn.JobFailed, match="cancelled"):
        job.wait()
    unborn = fleet.submit(spec("c", nodes={"count": 9}))
    assert unborn.cancel(discard=True).state == "cancelled"
    with pytest.raises(foglearn.Refused, match="no result"):
        unborn.result()
    with pytest.raises(foglearn.ConfigError, match="nobody"):
        fleet.job("nobody")


def test_a_version_is_tagged_pulled_served_and_queried() -> None:
    fleet = connected(world := ServingWorld())
    version = world.add_model(b"first")
    assert fleet.models.tag("m", "stable") == ("stable",) and fleet.models.show("m:stable").ref == version
    assert [row.model for row in fleet.models.list()] == [version]
    assert [path.read_bytes() for path in fleet.models.pull("m:stable", "out")] == [b"first"]
    job = fleet.serve("m:stable", nodes=["node-1", "node-2"])
    rows = np.arange(1200.0).reshape(300, 4)  # two requests
    found = fleet.infer("m", rows, node="node-2")
    assert (found.version, found.nodes, found.output.shape) == (1, ("node-2",), (300, 3))
    assert np.array_equal(found.output[256:], fleet.infer("m", rows[256:].tolist()).output)
    assert found.labels == [SIGNATURE.classes[best] for best in found.output.argmax(1)]
    with pytest.raises(foglearn.Refused):
        fleet.models.remove(version)
    assert job.stop().state == "finished"
    fleet.models.tag(version, "stable", remove=True)
    fleet.models.remove(version)
    assert fleet.models.list() == []


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([1, 2, 3, 4], r"shape \(4,\)"),
        (np.zeros((0, 4)), "any length above 0"),
        ([[1, 2], [3]], "array of numbers"),
        ("rows.csv", "array of numbers"),
        ([[1e300] * 4], "cannot hold"),
        ({"other": [[1, 2, 3, 4]]}, "inputs: input"),
    ],
)
def test_rows_that_do_not_fit_are_refused(rows: Any, message: str) -> None:
    with pytest.raises(foglearn.ConfigError, match=message):
        input_arrays(rows, SIGNATURE)


def test_the_columns_of_a_table_are_taken_by_name() -> None:
    signature = Signature((TensorSpec("input", "FP32", (-1, 2)),), SIGNATURE.outputs, features=("a", "b"))
    assert input_arrays(pd.DataFrame({"label": ["x"], "b": [2], "a": [1]}), signature)[0].tolist() == [[1, 2]]
    with pytest.raises(foglearn.ConfigError, match="no column b"):
        input_arrays(pd.DataFrame({"a": [1], "c": [2]}), signature)


def test_a_learner_in_the_working_folder_is_simulated_as_by_fogctl(capsys: pytest.CaptureFixture[str]) -> None:
    Path("mean.py").write_text(LEARNER)
    Path("job.yaml").write_text(json.dumps(LEARNER_JOB))
    before, seen = psutil.Process().children(), []
    run = foglearn.simulate(LEARNER_JOB, nodes=3, progress=seen.append)
    assert psutil.Process().children() == before, "the Learner's process has ended"
    assert [record["round"] for record in seen] == [record["round"] for record in run.history] == [1, 2, 3]
    assert run.result().load(project=None)["w"].tolist() == [0.875]
    assert app.run(["sim", "job.yaml", "--nodes", "3", "--out", "out", "--json"]) == 0
    data = json.loads(capsys.readouterr().out)["data"]
    assert (data["error"], data["result"]["digest"]) == (run.metrics["error"], run.result().digest)
    local = foglearn.simulate("job.yaml", 3, local=True)
    assert local.result().digest == run.result().digest and "wall_s" not in local.history[0]


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"nodes": 0}, foglearn.ConfigError, "nodes: expected"),
        ({"links": "wlan"}, foglearn.ConfigError, "wlan"),
        ({"local": True, "links": "lte"}, foglearn.ConfigError, "no links"),
        ({"allow_models": "mean"}, foglearn.ConfigError, "allow_models: expected"),
        ({}, foglearn.Refused, "no module mean"),
    ],
)
def test_a_wrong_simulation_is_refused(options: dict[str, Any], error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        foglearn.simulate(LEARNER_JOB, **options)


def test_a_simulation_without_torch_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    with pytest.raises(foglearn.ConfigError, match=r"pip install 'foglearn\[torch\]'"):
        foglearn.simulate({"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp"}})


def test_the_client_needs_neither_numpy_nor_the_command_line() -> None:
    heavy = "assert not {'numpy', 'torch', 'typer', 'fogctl', 'fog_sim'} & set(sys.modules)"
    code = (
        "import sys, foglearn; assert 'msgspec' not in sys.modules; "
        f"foglearn.connect, foglearn.Result, foglearn.Job; {heavy}"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_a_simulation_with_keep_best_returns_the_model_of_its_best_round(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    (tmp_path / "overshooting.py").write_text(LEARNER)
    learner = {
        "import": "overshooting:Mean",
        "arguments": {"step": 4.0},
        "metrics": {"error": "min"},
        "project": str(tmp_path),
    }
    job = {
        "name": "m",
        "method": {"name": "fedavg"},
        "learner": learner,
        "train": {"rounds": 3},
        "evaluation": {"keep_best": True},
    }
    run = foglearn.simulate(job, 2, local=True)
    assert [run.result(key).load(project=None)["w"][0] for key in ("best", 1, None)] == [2, 2, 14]
    with pytest.raises(foglearn.Refused, match="has not kept the model of round 2"):
        run.result(2)
    (tmp_path / "job.yaml").write_text(json.dumps(job))
    assert app.run(["sim", str(tmp_path / "job.yaml"), "--nodes", "2", "--out", str(tmp_path)]) == 0
    assert "m.1.safetensors (the best round)" in capsys.readouterr().out
    assert foglearn.load(tmp_path / "m.1.safetensors")["w"][0] == 2


def test_a_result_loads_in_its_project_folder_and_without_the_callers_arguments(tmp_path: Path):
    (tmp_path / "step.txt").write_text("0.5")
    head = "import argparse\nargparse.ArgumentParser().parse_args()\nSTEP = float(open('step.txt').read())\n"
    (tmp_path / "configured.py").write_text(head + LEARNER + "    def module(self, weights):\n        return STEP\n")
    job = {
        "name": "m",
        "method": {"name": "fedavg"},
        "learner": {"import": "configured:Mean", "project": str(tmp_path)},
        "train": {"rounds": 1},
    }
    before = (Path.cwd(), list(sys.argv))
    assert foglearn.simulate(job, 1, local=True).result().load() == 0.5
    assert (Path.cwd(), sys.argv) == before
