"""The made-up pump of `fogctl demo --sensor`, the demo's options, and how it waits for events."""

from __future__ import annotations

import json
import statistics
from pathlib import Path

import pytest

from fog_common.bus.base import BrokerConfig, Received
from fog_common.errors import JobFailed
from fogctl import app, sensor_demo
from fogctl.show.output import Output
from foglearn.demo.plant import Plant, Pump
from foglearn.fleet.local_fleet import LocalFleet

EVENTS = "hall/alarms/agent-1/pumps/pump/events"


def readings(seed: int = 0, mode: str = "normal") -> dict[str, list[float]]:
    pump = Pump("pump-1", seed)
    pump.mode = mode
    rows = [pump.reading(step) for step in range(500)]
    return {name: [row[name] for row in rows] for name in rows[0]}


def demo_that_received(folder: Path, *messages: tuple[str, bytes]) -> sensor_demo.SensorDemo:
    """Return a demo whose fleet and plant are not started."""
    plant = Plant(BrokerConfig(), [], seed=0)
    for topic, payload in messages:
        plant.alarm_messages.put(Received(topic, payload, False))
    return sensor_demo.SensorDemo(LocalFleet(folder, 2, metrics=False), plant, None, Output())


def test_the_seed_decides_the_readings():
    assert readings(seed=1) == readings(seed=1) != readings(seed=2)


@pytest.mark.parametrize("name", ["flow", "pressure", "current"])
def test_a_quantity_follows_the_speed_with_noise(name: str):
    values = readings()
    assert 0.95 < statistics.correlation(values["rpm"], values[name]) < 0.999


def test_a_clogged_pump_gives_less_flow_at_the_same_speed():
    normal, clogged = readings(), readings(mode="fault")
    assert clogged["rpm"] == normal["rpm"]
    assert statistics.mean(clogged["flow"]) == pytest.approx(0.75 * statistics.mean(normal["flow"]), rel=0.01)


@pytest.mark.parametrize("options", ["--job a.yaml", "--nodes 3", "--sites 2", "--unequal", "--set a=1", "--out a"])
def test_an_option_of_the_training_demo_is_refused_by_name(options: str, capsys: pytest.CaptureFixture[str]):
    option, *values = options.split()
    assert app.run(["demo", "--sensor", option, *values]) == 2
    assert capsys.readouterr().err == f"error: --sensor has its own fleet and job; leave out {option}\n"


def test_only_an_alarm_of_the_right_node_ends_the_wait(tmp_path: Path):
    demo = demo_that_received(
        tmp_path,
        (EVENTS, b"not JSON"),
        (EVENTS, b"[1]"),
        (EVENTS.replace("agent-1", "agent-2"), json.dumps({"id": "a", "anomaly": True}).encode()),
        (EVENTS, json.dumps({"id": "b", "anomaly": False}).encode()),
        (EVENTS, json.dumps({"id": "c", "anomaly": True}).encode()),
    )
    assert demo.wait_for("agent-1", "events", "no alarm came", anomaly=True)["id"] == "c"


def test_the_demo_fails_if_the_alarm_does_not_come(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sensor_demo, "PATIENCE_S", 0.0)
    with pytest.raises(JobFailed, match="no alarm came within"):
        demo_that_received(tmp_path).wait_for("agent-1", "events", "no alarm came", anomaly=True)
