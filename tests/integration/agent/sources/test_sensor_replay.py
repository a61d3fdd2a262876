"""A table that is replayed as live messages gives the answers of `fogctl predict` on the file."""

from __future__ import annotations

import csv
import json
import random
import runpy
from pathlib import Path

import numpy as np
import pytest

from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.arrays import tensor_array
from support.example_projects import fogctl
from support.real_data import real_data
from support.sensors import START, FakeSensor

HAR_SCRIPT = Path(__file__).parents[4] / "examples" / "time-series" / "har.py"


@pytest.fixture
def replay(tmp_path, monkeypatch, capsys):
    """Train on a table, send messages to the exported model, and compare its answers with those for the table."""

    def compare(table, label, windows, messages, **data):
        data |= {"name": table.parent.name, "label": label, "windows": windows}
        job = {"name": "m", "method": {"name": "fedavg", "local_steps": 3}, "model": {"name": "mlp", "hidden": [8]}}
        (tmp_path / "job.yaml").write_text(json.dumps(job | {"data": data, "loss": "mse", "train": {"rounds": 1}}))
        monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
        fogctl(capsys, "sim", tmp_path / "job.yaml", "--local", "--out", tmp_path)
        expected = fogctl(capsys, "predict", tmp_path / "m.safetensors", table)["answers"]
        files = export_source((tmp_path / "m.safetensors").read_bytes())
        sensor = FakeSensor(files.export.signature, time="time")
        for topic, payload in messages:
            sensor.send(topic, payload, after_s=0.0001)
        sensor.wait(5.5 + files.export.signature.windows.period)  # the last row is complete when its time has passed
        examples = sorted(sensor.examples, key=lambda example: int(example.details.get("series", 0)))
        rows = np.concatenate([tensor_array(example.inputs[0]) for example in examples])
        answers = ProbeSession(files.full_model_bytes).run({"input": rows})[0]
        assert len(expected) > 20 and len(answers) - len(expected) in ((0, 1) if "period" in windows else (0,))
        np.testing.assert_allclose(answers[: len(expected), 0], [each["answer"] for each in expected], atol=1e-4)
        return sensor

    return compare


@pytest.mark.parametrize("source", ["uci-har", "made-up"])
def test_phone_signals(tmp_path, monkeypatch, replay, source):
    har = runpy.run_path(str(HAR_SCRIPT))
    if source == "uci-har":
        monkeypatch.setenv("FOGLEARN_DATA", str(real_data("uci-har").parent))
        x, activity, person = har["ready_made"]()
        chosen = np.isin(person, (2, 4))
        x, activity, person = x[chosen], activity[chosen], person[chosen]
    else:
        signal = np.random.default_rng(0).normal(size=(9, 64 * 41))
        x = np.stack([signal[:, start : start + 128] for start in range(0, 64 * 40, 64)])
        activity, person = np.arange(40) // 7, np.arange(40) // 20
    table = tmp_path / "har" / "log.csv"
    har["write"](table, x, activity, person)
    with table.open() as file:
        rows = sorted(csv.DictReader(file), key=lambda row: row["time"])  # the persons are interleaved
    windows = {"length": 128, "step": 64, "time": "time", "group": "person"}
    sensor = replay(table, "total_acc_z", windows, [("p/phone", row) for row in rows], ignore=["activity"])
    assert len(sensor.examples) == len(x)
    assert set(sensor.faults) == {"gap"}


@pytest.mark.parametrize("layout", ["a topic each", "name and value"])
def test_a_long_table_with_uneven_times(tmp_path, replay, layout):
    rng = random.Random(0)
    times = START + np.cumsum([rng.choice([0.25, 1, 1, 3, 7, 7, 7] * 20 + [900]) for _ in range(1500)])
    readings = [(time, rng.choice(["flow", "flow", "heat"]), round(rng.gauss(5, 2), 3)) for time in times.tolist()]
    table = tmp_path / "long" / "log.csv"
    table.parent.mkdir()
    lines = [f"{time},{name},{value}\n{time},wear,{value}" for time, name, value in readings]
    table.write_text("\n".join(["time,sensor,value", *lines]))
    if layout == "a topic each":
        messages = [(f"p/{name}", {"time": time, "value": value}) for time, name, value in readings]
    else:
        messages = [("p/log", {"time": time, "sensor": name, "value": value}) for time, name, value in readings]
    sensor = replay(table, "wear", {"length": 6, "step": 2, "time": "time", "period": 10}, messages)
    assert sensor.faults == {}
