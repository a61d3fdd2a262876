"""The demo on a machine without mosquitto."""

from __future__ import annotations

from pathlib import Path

from support.commands import CommandRunner


def test_the_demo_trains_over_the_embedded_broker(tmp_path: Path) -> None:
    with CommandRunner(tmp_path) as commands:
        code, data = commands.json("fogctl demo --broker embedded --nodes 1 --set train.rounds=3")
    assert code == 0 and data["accuracy"] > 0.5 and "embedded" in data["broker"], data
