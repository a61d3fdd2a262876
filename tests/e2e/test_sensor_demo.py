"""`fogctl demo --sensor`, as a newcomer without mosquitto runs it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from support.commands import CommandRunner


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
