"""`fogctl demo --sensor`, as a newcomer without torch runs it. CI runs the slow test in `make test-python313`."""

from __future__ import annotations

import itertools
import json
import os
import re
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest

from fog_common.bus.base import BrokerConfig
from fog_common.bus.mqtt import MqttBus
from foglearn.demo.plant import READINGS_PER_S, Pump
from support.commands import CommandRunner
from support.pages import blocks
from support.paths import ROOT
from support.serve_only import serve_only_python
from support.tutorials import reading_in


@pytest.mark.slow
def test_the_sensor_demo_leads_from_a_recording_to_an_alarm(tmp_path: Path):
    settings_of_another_fleet = {"FOGLEARN_FLEET": "works", "FOGLEARN_BROKER": "127.0.0.1:1"}
    with CommandRunner(tmp_path, settings_of_another_fleet) as commands:
        result = commands.run("fogctl demo --sensor --broker embedded --json", timeout_s=600)
        assert commands.leftover_processes() == []
    assert (result.returncode, result.stderr) == (0, ""), result.stdout
    data = json.loads(result.stdout)["data"]
    anomalies = {
        node: [event["anomaly"] for event in data["events"] if event["node"] == node] for node in ("agent-1", "agent-2")
    }
    assert anomalies["agent-1"][:3] == [False, True, False]
    assert set(anomalies["agent-2"]) == {False}
    assert data["false_alarms"] == 0
    assert (data["alarm"]["node"], data["alarm"]["source"], data["alarm"]["version"]) == ("agent-1", "pump", 1)
    assert not list((tmp_path / "tmp").iterdir())


@contextmanager
def running_pump(address: str):
    """Publish a pump's readings, without their times, on the demo's topic for a sensor."""
    host, port = address.split(":")
    pump, stopped = Pump("pump", seed=0), threading.Event()
    bus = MqttBus(BrokerConfig(host=host, port=int(port)), "pump", lambda event: None)

    def publish():
        for step in itertools.takewhile(lambda _: not stopped.wait(1 / READINGS_PER_S), itertools.count()):
            bus.publish("hall/sensor", json.dumps(pump.reading(step)).encode())

    bus.start()
    thread = threading.Thread(target=publish)
    thread.start()
    try:
        yield pump
    finally:
        stopped.set()
        thread.join()
        bus.close()


def test_the_readme_leads_from_the_users_sensor_to_an_alarm(tmp_path: Path):
    start = re.search(r"`(fogctl demo --sensor .*?)`", (ROOT / "README.md").read_text())[1]
    (story,) = (block for block in blocks(ROOT / "README.md") if block.text.startswith("fogctl data record"))
    programs = serve_only_python(tmp_path / "venv", "sensor-demo").parent
    with reading_in(tmp_path, PATH=os.pathsep.join([str(programs), os.environ["PATH"]])) as reader:
        assert "No module named 'torch'" in reader.commands.run("python -c 'import torch'").stderr
        reader.type(start)
        assert "digits" not in reader.demo_output
        reader.type("export FOGLEARN_BROKER=")
        with running_pump(reader.commands.environment["FOGLEARN_BROKER"]) as pump:
            reader.follow(story._replace(text=story.text.replace("--for 2m", "--for 20s")))
            reader.wait_for_demo('pump/sensor/events .*"anomaly":false')
            assert "need none" in reader.commands.run("fog-agent check --config my-demo/agent-1.yaml").stdout
            pump.mode = "fault"
            reader.wait_for_demo('pump/sensor/events .*"anomaly":true.*"quantity":.*"baseline":"own","learned":true')
        assert "Next: `fogctl serve pump --source sensor`" in reader.run("fogctl job watch pump")
        (recording,) = tmp_path.glob("my-demo/agent-1/recordings/pump/data/*.csv")
        assert "samples are anomalies" in reader.run(f"fogctl predict pump {recording} --alarms")
