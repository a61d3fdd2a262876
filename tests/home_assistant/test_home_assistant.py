"""A real Home Assistant discovers the entities of a real publisher. FOGLEARN_HOME_ASSISTANT names its Python."""

import json
import os
import subprocess
import time
from contextlib import closing, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Thread

import pytest
from msgspec.structs import replace

from fog_agent.worker.events.sensitivity import Sensitivity, SeriesSettings
from fog_common.system.ports import free_port
from fog_common.wire.data.baselines import Baselines
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.sources import SourceHealth
from support.events import DETECTOR, LIVE, answer, open_publisher
from support.moving_machine import moving_machine

pytestmark = pytest.mark.slow
BASELINE = replace(DETECTOR, baselines=Baselines(), windows=Windowing(8, 1))
LOW_FLOW = {"quantity": "flow", "measure": "level", "window": "short", "value": 32.0, "usual": 54.0}


@pytest.fixture
def changes(broker, tmp_path):
    if not (python := os.environ.get("FOGLEARN_HOME_ASSISTANT")):
        pytest.skip("run `make test-home-assistant`")
    command = [python, "-I", Path(__file__).with_name("core.py"), tmp_path, str(broker.port), str(free_port())]
    lines = SimpleQueue()
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        reader = Thread(target=lambda: [*map(lines.put, process.stdout), lines.put(b"")])
        reader.start()
        try:
            yield lines
        finally:
            process.kill()
            reader.join()


def test_home_assistant_shows_an_alarm_with_its_cause_and_threshold(broker, changes, tmp_path, capfd):
    sensitivity, entities = Sensitivity(), {}

    def publish(number, score):
        each = answer(number)._replace(fields={"anomaly": score > 1, "score": score, "causes": [LOW_FLOW]})
        sensitivity.apply(each, BASELINE)
        publisher.add([each])

    def expect(health, **wanted):
        deadline = time.monotonic() + 180
        while not wanted.items() <= entities.items():
            assert time.monotonic() < deadline, entities
            if health:
                publisher.set_status(health, None, 3, BASELINE)
            with suppress(Empty):
                line = changes.get(timeout=1)
                assert line, "Home Assistant has ended"
                entity = json.loads(line)
                entities[entity["friendly_name"].split()[-1]] = entity["state"]
                entities.update({key: entity[key] for key in ("silenced", "reason") if key in entity})

    with closing(open_publisher(broker.port, tmp_path / "state", discovery=True)) as publisher:
        publisher.start()
        publish(1, 0.5)
        expect(LIVE, Anomaly="off", Score="0.5", Threshold="1.0", Cause="-", Running="on", silenced=False)
        publish(2, 13.0)
        expect(LIVE, Anomaly="on", Score="13.0", Cause="flow 32, normally 54")
        sensitivity.by_series = {"": SeriesSettings(threshold=2.0, silenced_until=100)}
        publish(3, 13.0)
        expect(LIVE, Anomaly="on", Threshold="2.0", silenced=True)
        expect(
            SourceHealth(state="silent", problem="no reading"),
            Anomaly="unavailable",
            Cause="unavailable",
            Running="off",
            reason="no reading",
        )
        publish(101, 0.5)
        expect(LIVE, Anomaly="off", Cause="-", Running="on", silenced=False)
    expect(None, Anomaly="unavailable", Running="off")
    assert "template" not in capfd.readouterr().err.lower()


@pytest.mark.parametrize("has_placeholder", [False, True])
def test_home_assistant_follows_a_machine_to_another_node_with_the_same_entities(
    broker, changes, tmp_path, has_placeholder
):
    states = {}

    def expect(anomaly):
        deadline, wanted = time.monotonic() + 180, {"pump-7 pump-watch Anomaly": "on" if anomaly else "off"}
        while not wanted.items() <= states.items():
            assert time.monotonic() < deadline, states
            machine.answer(anomaly)
            with suppress(Empty):
                entity = json.loads(changes.get(timeout=1))
                states[entity["friendly_name"]] = entity["state"]

    with moving_machine(broker.port, tmp_path, has_placeholder) as machine:
        expect(False)
        machine.move()
        expect(True)
        machine.publish_late_will()
        expect(False)
        expect(True)
    assert {name.split()[-1] for name in states if name.startswith("pump-7")} == {"Anomaly", "Score", "Running"}
