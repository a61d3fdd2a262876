"""`fogctl serve --cut` as a user types it, and a helper that is killed and one that drains, under the closed loop of
`make chaos`.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from bench.chaos.serving.chains import ChainHarness
from bench.chaos.serving.scenarios import CHAIN_FAULTS, Scenario, run_episodes

from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program
from support.commands import CommandRunner

pytestmark = pytest.mark.slow


def test_three_segments_answer_correctly_through_a_kill_and_a_drain(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    printed: list[str] = []

    class CommandLineHarness(ChainHarness):
        def submit(self, model: str) -> None:
            options = (
                "--on node=agent-1,agent-2 --cut fc1,fc2 --via node=agent-3,agent-4,agent-5 --set "
                "method.fallback=false --name loop"
            )
            with CommandRunner(
                tmp_path, {"FOGLEARN_BROKER": f"127.0.0.1:{self.fleet.broker_config.port}", "COLUMNS": "200"}
            ) as commands:
                for line in (f"fogctl serve {model} {options}", "fogctl job status loop"):
                    completed = commands.run(f"{line} --timeout 60")
                    assert completed.returncode == 0, completed.stderr
                    printed.append(completed.stdout)

    faults = ("middle worker killed", "helper drained and undo")
    episodes = list(
        run_episodes(tmp_path / "fleet", faults, pause_s=0.03, scenario=Scenario(CommandLineHarness, CHAIN_FAULTS))
    )
    assert all(
        re.search(r"agent-1: fc1 on agent-1, fc2 on agent-[34], head on agent-[45]", text) for text in printed
    ), printed
    assert re.search(r"agent-5 +helping( +-){4}\n", printed[0]) and "2, and 3 helping" in printed[1], printed
    assert [
        reason for episode in episodes for reason in episode.violations(20.0)
    ] == []  # a loaded machine may wake a client long after its deadline
