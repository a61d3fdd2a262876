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
    assert anomalies["agent-1"][:4] == [True, False, True, False]  # the new speed once, and then the clog
    assert not any(anomalies["agent-2"])
    assert data["false_alarms"] == 0
    assert (data["alarm"]["node"], data["alarm"]["source"]) == ("agent-1", "pump")
    assert data["alarm"]["version"] > data["events"][0]["version"]
    assert not list((tmp_path / "tmp").iterdir())


@contextmanager
def running_pump(address: str, name: str):
    """Publish a pump's readings, without their times, on the demo's topic for a machine."""
    host, port = address.split(":")
    pump, stopped = Pump(name, seed=0), threading.Event()
    bus = MqttBus(BrokerConfig(host=host, port=int(port)), name, lambda event: None)

    def publish():
        for step in itertools.takewhile(lambda _: not stopped.wait(1 / READINGS_PER_S), itertools.count()):
            bus.publish(f"hall/{name}/data", json.dumps(pump.reading(step)).encode())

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
    (story,) = (block for block in blocks(ROOT / "README.md") if block.text.startswith("fogctl watch"))
    programs = serve_only_python(tmp_path / "venv", "sensor-demo").parent
    with reading_in(tmp_path, PATH=os.pathsep.join([str(programs), os.environ["PATH"]])) as reader:
        assert "No module named 'torch'" in reader.commands.run("python -c 'import torch'").stderr
        reader.type(start)
        assert "digits" not in reader.demo_output
        reader.type("export FOGLEARN_BROKER=")
        address = reader.commands.environment["FOGLEARN_BROKER"]
        watch, _, verdict = (line.partition("#")[0].strip() for line in story.text.splitlines())
        with running_pump(address, "pump-1") as first, running_pump(address, "pump-2") as second:
            reader.type(watch.replace("--learn 5m", "--learn 20s"))
            assert "need none" in reader.commands.run("fog-agent check --config my-demo/agent-1.yaml").stdout
            assert "fogctl alarms close" in reader.commands.run("fogctl label pumps --no-browser").stderr
            reader.type("fogctl watch")
            first.mode = "fast"
            assert reader.lasting_alarm()["machine"].endswith("/pump-1")
            reader.skip_demo_output()
            reader.type(verdict)
            reader.wait_for_demo('pump-1/pumps/pumps/events .*"anomaly":false')
            for pump in (first, second):
                pump.mode = "fault"
                reader.wait_for_demo(f'{pump.name}/pumps/pumps/events .*"anomaly":true.*"quantity":.*"learned":true')
        rows = [
            ",".join(map(str, [1.8e9 + step / READINGS_PER_S, *first.reading(step).values()])) for step in range(1000)
        ]
        (tmp_path / "december.csv").write_text("\n".join([",".join(["time", *first.reading(0)]), *rows]))
        assert "1 alarm" in reader.run("fogctl predict pumps december.csv --alarms --machine pump-1")
