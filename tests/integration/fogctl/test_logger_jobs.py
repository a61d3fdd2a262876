"""Jobs on the tables of loggers, from the note that `fogctl sim` prints to the answers of `fogctl predict`."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from support.cli import data_of, run

JOB = {
    "name": "case",
    "method": {"name": "fedavg", "local_steps": 30},
    "model": {"name": "autoencoder", "hidden": [16]},
    "train": {"rounds": 4, "batch_size": 8, "optimizer": "adam", "lr": 0.01},
    "loss": "reconstruction",
}


@pytest.fixture
def train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    (tmp_path / "log").mkdir()

    def train(table, is_refused=False, **data):
        Path("log/log.csv").write_text(table)
        Path("job.yaml").write_text(json.dumps(JOB | {"data": {"name": "log", **data}}))
        code, _, notes = run(capsys, "sim", "job.yaml", "--local", "--nodes", "2", "--out", ".")
        assert bool(code) == is_refused, notes
        return notes

    return train


def anomalies(capsys, table):
    Path("later.csv").write_text(table)
    _, output, _ = run(capsys, "predict", "case.safetensors", "later.csv", "--json")
    return [row["anomaly"] for row in data_of(output)["answers"]]


def history(minutes, fire_from=None):
    rng = np.random.default_rng(minutes)
    lines = ["entity_id,state,last_changed"]
    for minute in range(minutes):
        time = np.datetime64("2026-03-14T00:00:00") + np.timedelta64(minute, "m")
        temperature = 300 if fire_from and minute >= fire_from else rng.normal(21, 0.5)
        lines += [f"sensor.temperature,{temperature:.2f},{time}Z", f"sensor.power,{rng.normal(1500, 100):.0f},{time}Z"]
    return "\n".join(lines) + "\n"


def test_a_fire_is_an_anomaly_beside_the_far_larger_values_of_another_sensor(train, capsys):
    train(history(400), windows={"length": 4, "time": "last_changed"})
    *before, fire = anomalies(capsys, history(44, fire_from=40))
    assert fire
    assert sum(before) <= 2


def records(rows):
    rng = np.random.default_rng(rows.start)
    return "RECORD,AirT,RH\n" + "".join(f"{row},{rng.normal(20, 2):.2f},{rng.normal(60, 2):.2f}\n" for row in rows)


def test_a_counter_is_refused_and_the_remedy_ends_the_false_alarms(train, capsys):
    assert "RECORD only counts rows" in train(records(range(200)), is_refused=True)
    assert "RECORD" not in train(records(range(200)), ignore=["RECORD"])
    assert sum(anomalies(capsys, records(range(900, 920)))) <= 3
