"""The jobs that `fogctl train` chooses learn from data that is laid out as a node records it."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import pytest
import torch

import foglearn
from fog_common.wire.data.recordings import RecordedDataset, RecordingState
from foglearn.choosing.series import WINDOW_ROWS
from foglearn.demo.plant import READINGS_PER_S, Pump
from foglearn.training import choose_job
from support.data_fleet import DataFleet

QUANTITIES = ("current", "flow", "pressure", "rpm")
STEPS = 18 * READINGS_PER_S


def readings(mode: str, seed: int) -> np.ndarray:
    source = Pump("pump-1", seed)
    source.mode = mode
    return np.array([[reading[name] for name in QUANTITIES] for reading in map(source.reading, range(STEPS))])


def windows(mode: str, length: int = WINDOW_ROWS) -> torch.Tensor:
    rows = readings(mode, seed=9)[: STEPS // length * length]
    return torch.from_numpy(rows.reshape(-1, length, len(QUANTITIES)).transpose(0, 2, 1).copy())


def record(folder: Path, classes: tuple[str, ...]) -> RecordedDataset:
    """Write a short recording for each class. The class "" is normal running without a label."""
    folder.mkdir(parents=True)
    recordings = []
    for number, name in enumerate(classes, 1):
        lines = ["time,recording,quantity,value" + (",class" if name else "")]
        for step, row in enumerate(readings(name or "normal", seed=number)):
            time = datetime.fromtimestamp(1.8e9 + 100 * number + step / READINGS_PER_S, UTC)
            start = f"{time:%Y-%m-%dT%H:%M:%S.%fZ},r{number}-1"
            end = f",{name}" if name else ""
            lines += [f"{start},{quantity},{value}{end}" for quantity, value in zip(QUANTITIES, row, strict=True)]
        (folder / f"{number}.csv").write_text("\n".join([*lines, ""]))
        recordings.append(RecordingState(number=number, class_name=name, state="complete"))
    return RecordedDataset(
        name="pumps", source="pump", kind="sensor", usable=True, quantities=QUANTITIES, recordings=tuple(recordings)
    )


@pytest.fixture
def train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))

    def run(*classes: str):
        fleet = DataFleet().add("node-1", tmp_path / "pumps", recorded=record(tmp_path / "pumps", classes))
        job = choose_job(fleet, "pumps").job
        return foglearn.simulate(job, 1, local=True).result().load()

    return run


@pytest.mark.parametrize("class_name", ["", "normal"])
def test_a_short_recording_of_a_healthy_pump_reveals_a_clogged_one(train, class_name):
    model = train(class_name)
    assert model(windows("fault")).min() > 5 * model.threshold
    assert not model.is_anomaly(model(windows("normal"))).any()


def test_recordings_of_two_classes_give_a_classifier(train):
    model = train("fault", "normal")
    assert model(windows("fault", 64)).argmax(1).unique().tolist() == [0]
    assert model(windows("normal", 64)).argmax(1).unique().tolist() == [1]
