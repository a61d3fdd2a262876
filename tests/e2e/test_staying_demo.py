"""A newcomer stays in the demo: with their own table, over the loss of an agent, and over a restart."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import numpy as np
import pytest

from support.commands import TIMEOUT_S, CommandRunner
from support.tutorials import TutorialReader


def stop_demo(reader: TutorialReader) -> None:
    reader.demo.send_signal(signal.SIGINT)
    assert reader.demo.wait(TIMEOUT_S) == 0
    assert reader.commands.leftover_processes() == []


@pytest.mark.slow
def test_the_demo_keeps_a_model_of_the_users_table_over_a_lost_agent_and_a_restart(tmp_path: Path):
    heats = np.random.default_rng(0).normal([20, 60] * 100, 3)
    rows = "".join(f"{heat:.1f},{'hot' if heat > 40 else 'fine'}\n" for heat in heats)
    (tmp_path / "Oven 1.csv").write_text(f"heat,label\n{rows}")
    (tmp_path / "new.csv").write_text("heat\n61\n")
    with CommandRunner(tmp_path) as commands:
        first = TutorialReader(commands)
        first.type("fogctl demo --state site")
        first.type("export FOGLEARN_BROKER=")  # the second terminal keeps this over the restarts
        stop_demo(first)

        second = TutorialReader(commands)
        second.type("fogctl demo --data 'Oven 1.csv' --state site")
        second.type("fogctl train oven-1")
        second.type("fogctl serve oven-1 --node agent-1")
        second.type(re.search(r"kill \d+", second.demo_output)[0])
        assert re.search(r"agent-[2-9]", second.wait_for_demo("has stopped"))
        assert "hot" in second.run("fogctl infer oven-1 new.csv")
        stop_demo(second)

        third = TutorialReader(commands)
        third.type("fogctl demo --state site")
        assert "oven-1 is on agent-1" in third.demo_output
        third.wait_until("fogctl infer oven-1 new.csv", "hot")
        assert "oven-1:2" in third.run("fogctl train oven-1")
        stop_demo(third)
