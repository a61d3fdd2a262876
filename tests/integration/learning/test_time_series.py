"""Jobs with `data.windows` on a simulated fleet with real ops, from the table to the answers."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fog_common.wire.data.windows import Windowing
from fog_learning.data import LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from foglearn.answers.opening import open_model
from foglearn.answers.rows import read_rows
from support.answers import answers_of
from support.example_projects import EXAMPLES, fogctl
from support.exporting import JOB, ExportFleet
from support.real_data import real_data
from support.time_series import WINDOWS, write_log

SERIES = EXAMPLES / "time-series"


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    return write_log(tmp_path / "log" / "log.csv")


@pytest.mark.parametrize("kind", ["iid", "dirichlet"])
def test_no_node_trains_on_a_row_that_any_node_holds_out(log: Path, kind: str):
    data = {"name": "log", "label": "state", "features": ["count"], "windows": WINDOWS, "partition": {"kind": kind}}
    backend = TorchBackend(
        job_from(JOB | {"data": data, "evaluation": {"where": "federated"}}),
        {f"trainer-{slot}": slot for slot in range(3)},
        3,
    )
    rows = backend.rows
    train, held_out = (
        {value for slot in range(3) for value in part(slot).x.flatten().tolist()}
        for part in (rows.train, rows.held_out)
    )
    test = set(rows.test().x.flatten().tolist())
    for first in (0, 1000):
        of_pump = [[value for value in part if first <= value < first + 1000] for part in (train, held_out, test)]
        assert max(of_pump[0]) < min(of_pump[1]) and max(of_pump[1]) < min(of_pump[2])


def served(fleet: ExportFleet, file: Path) -> tuple[Any, Any]:
    """The windows that `fogctl infer` makes of a file by the signature alone, and what the exported graph answers."""
    export = fleet.version.exports["float32"]
    ((asked, arrays),) = read_rows([str(file)], export.signature)
    return asked, ProbeSession(bytes(fleet.world.coordinator.files.contents[export.whole.digest])).run(
        {"input": arrays[0]}
    )[0]


@pytest.mark.slow
def test_a_window_classifier_gives_the_same_answers_as_a_result_and_as_an_export(
    log: Path, monkeypatch: pytest.MonkeyPatch
):
    fleet, data = ExportFleet(monkeypatch), {"name": "log", "label": "state", "ignore": ["count"], "windows": WINDOWS}
    fleet.train(
        model={"name": "cnn", "channels": [4, 4], "hidden": 8},
        data=data,
        train={"rounds": 2, "optimizer": "adam", "lr": 0.02},
    )
    fleet.run_command("model export m --precision int8")
    fleet.run_command("model export m --precision float32")
    fleet.run_command("job result m")
    found, (asked, outputs) = answers_of(open_model(Path("m.safetensors")), log), served(fleet, log)
    assert found["accuracy"] == 1 and found["answers"][0]["row"] == "p1 2026-03-01T00:00:07Z"
    assert [each["row"] for each in found["answers"]] == list(asked.names) and set(asked.labels) == {"calm", "worn"}
    odds = np.exp(outputs) / np.exp(outputs).sum(1, keepdims=True)
    np.testing.assert_allclose([list(each["scores"].values()) for each in found["answers"]], odds, atol=1e-4)
    assert fleet.version.exports["int8"].signature.windows == Windowing(8, 3, "time", "pump", label="state", period=1.0)
    assert "8 rows, step 3, time time (period 1), group pump" in fleet.run_command("model show m")


def test_a_forecast_answers_in_the_unit_of_its_column_and_beyond_the_last_row(
    log: Path, monkeypatch: pytest.MonkeyPatch
):
    fleet, data = (
        ExportFleet(monkeypatch),
        {"name": "log", "label": "flow", "features": ["flow"], "windows": WINDOWS | {"forecast": 2}},
    )
    fleet.train(
        data=data, loss="mse", train={"rounds": 3, "optimizer": "adam", "lr": 0.01}, evaluation={"where": "federated"}
    )
    fleet.run_command("model export m --precision float32")
    fleet.run_command("job result m")
    recent = write_log(Path("recent.csv"), 30)
    found, (asked, outputs) = answers_of(open_model(Path("m.safetensors")), recent), served(fleet, recent)
    assert found["answers"][-1]["row"] == asked.names[-1] == "p2 2026-03-01T00:00:29Z"
    assert found["answers"][-1]["answer"] == pytest.approx(500 + 20 * np.sin(np.array([30, 31]) * 1.7), abs=2)
    assert found["rmse"] < 2 and 0.01 < fleet.version.metrics["rmse"] < 2
    np.testing.assert_allclose([each["answer"] for each in found["answers"]], outputs, atol=1e-3)


@pytest.fixture(scope="module")
def signals(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder of data sets: UCI HAR as ready-made windows and as signals."""
    source, folder = real_data("uci-har"), tmp_path_factory.mktemp("har")
    subprocess.run(
        [sys.executable, SERIES / "har.py", folder], env=os.environ | {"FOGLEARN_DATA": str(source.parent)}, check=True
    )
    (folder / "uci-har").symlink_to(source)
    return folder


@pytest.mark.slow
def test_har_as_signals_reaches_the_accuracy_of_the_ready_made_windows(
    signals: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
):
    monkeypatch.setenv("FOGLEARN_DATA", str(signals))
    from_signals = fogctl(capsys, "sim", SERIES / "classify.yaml", "--local")
    ready = fogctl(capsys, "sim", SERIES / "ready-made.yaml", "--local")
    assert ready["accuracy"] > 0.88 and abs(from_signals["accuracy"] - ready["accuracy"]) < 0.02


@pytest.mark.slow
def test_the_har_forecast_beats_the_last_value(
    signals: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any, tmp_path: Path
):
    monkeypatch.setenv("FOGLEARN_DATA", str(signals))
    rmse = fogctl(capsys, "sim", SERIES / "forecast.yaml", "--local", "--out", tmp_path)["rmse"]
    columns = LoadOptions(
        "total_acc_x", ("total_acc_x",), regression=True, windows=Windowing(64, 16, "time", "person", 8)
    )
    test = load_dataset("har-signals", {}, os.environ, columns)
    last_value = np.sqrt(np.square(test.test_y - test.test_x[:, 0, -1:]).mean())
    with capsys.disabled():
        print(f"rmse of the forecast {rmse:.4f}, of the last value {last_value:.4f}, on {len(test.test_y)} windows")  # noqa: T201
    assert rmse < 0.8 * last_value
    assert answers_of(open_model(tmp_path / "forecast.safetensors"), signals / "har-signals" / "test.csv")[
        "rmse"
    ] == pytest.approx(rmse, rel=0.05)
