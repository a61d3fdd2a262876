"""`fogctl demo --sensor`, as a newcomer without torch runs it. CI runs the slow test in `make test-python313`."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from support.commands import CommandRunner
from support.message_servers import message_server
from support.readme import follow_the_readmes_sensor_story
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


@pytest.mark.slow
def test_the_sensor_demo_sends_its_alarm_to_a_phone(tmp_path: Path):
    with message_server() as server, CommandRunner(tmp_path) as commands:
        result = commands.run(f"fogctl demo --sensor --notify ntfy://{server.host}/pumps", timeout_s=600)
        assert result.returncode == 0, result.stderr
        assert "Alarm" in server.take().body["title"]


def test_the_readme_leads_from_the_users_sensor_to_an_alarm(tmp_path: Path):
    programs = serve_only_python(tmp_path / "venv", "sensor-demo").parent
    with reading_in(tmp_path, PATH=os.pathsep.join([str(programs), os.environ["PATH"]])) as reader:
        assert "No module named 'torch'" in reader.commands.run("python -c 'import torch'").stderr
        follow_the_readmes_sensor_story(reader)
        assert "need none" in reader.commands.run("fog-agent check --config my-demo/agent-1.yaml").stdout
