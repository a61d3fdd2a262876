"""A table that is replayed as live messages gives the answers of `fogctl predict` on the file."""

from __future__ import annotations

import csv
import json
import random
import runpy
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import pytest

from fog_agent.daemon.recording.store import TABLE_FILE, Recording
from fog_agent.daemon.recording.writers import TableWriter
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

    def compare(table, label, windows, messages, time="time", **data):
        data |= {"name": table.parent.name, "label": label, "windows": windows}
        job = {"name": "m", "method": {"name": "fedavg", "local_steps": 3}, "model": {"name": "mlp", "hidden": [8]}}
        (tmp_path / "job.yaml").write_text(json.dumps(job | {"data": data, "loss": "mse", "train": {"rounds": 1}}))
        monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
        fogctl(capsys, "sim", tmp_path / "job.yaml", "--local", "--out", tmp_path)
        expected = fogctl(capsys, "predict", tmp_path / "m.safetensors", table)["answers"]
        files = export_source((tmp_path / "m.safetensors").read_bytes())
        sensor = FakeSensor(files.export.signature, time=time)
        for message in messages:
            sensor.wait(0.0001 if time else 0)
            sensor.send(*message)
        # The last row is complete when its time has passed.
        sensor.wait(files.export.signature.windows.period + (5.5 if time else 0))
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


def test_a_recording_of_devices_that_report_changes(tmp_path, replay):
    rng = random.Random(0)
    messages = [("p/valve", "ON", 0, True)]
    for _ in range(600):
        heat = rng.choice([round(rng.gauss(40, 3), 1)] * 10 + [None, "unavailable"])
        topic, payload = rng.choice(
            [
                ("p/zigbee", {"heat": heat, "leak": rng.random() < 0.3, "mode": "eco", "last_seen": START * 1000}),
                ("p/SENSOR", {"Time": "2026-03-14T01:00:00", "ENERGY": {"Power": [rng.randrange(99), 7.5]}}),
                ("p/sensor/flow/state", rng.choice([f"{rng.random():.2f}"] * 10 + ["nan"])),
            ]
            * 5
            + [("p/valve", rng.choice(["ON", "OFF"]))]
        )
        messages += [(topic, payload, rng.expovariate(0.5), False), ("p/wear", rng.random(), 0, False)]
    recorder = FakeSensor()
    for message in messages:
        recorder.send(*message)
    (tmp_path / "pump").mkdir()
    writer = TableWriter(tmp_path / "pump", Recording(name="pump", number=1, source="p", kind="sensor", duration_s=1))
    for reading in recorder.readings:
        writer.add(reading, 10**9, 1)
    writer.close()
    windows = {"length": 6, "step": 2, "time": "time", "group": "recording", "period": 10}
    replay(tmp_path / "pump" / TABLE_FILE, "wear", windows, messages, time="")


def test_a_home_assistant_export_and_the_topics_of_esphome(tmp_path, replay):
    rng = random.Random(0)
    lines, messages, time = ["entity_id,state,last_changed"], [], START
    for _ in range(600):
        pause_s = rng.randrange(1, 40) / 8
        time += pause_s
        domain, name, state = rng.choice(
            [
                ("sensor", "flow", rng.choice([f"{rng.random():.2f}"] * 10 + ["unavailable"])),
                ("binary_sensor", "running", rng.choice(["on", "off"])),
            ]
        )
        stamp = datetime.fromtimestamp(time, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        lines += [f"{domain}.pump_1_{name},{state},{stamp}", f"sensor.wear,{rng.random()},{stamp}"]
        messages.append((f"p/{domain}/{name}/state", state.upper(), pause_s))
    table = tmp_path / "export" / "history.csv"
    table.parent.mkdir()
    table.write_text("\n".join(lines))
    replay(table, "sensor.wear", {"length": 6, "step": 2, "time": "last_changed", "period": 10}, messages, time="")
