"""A team on real processes: it learns as in one process whatever crashes, its agents can move, and their networks can
be used.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from bench.chaos.truth import team_mismatches, team_violations
from bench.marl_live import TIMEOUT_S, inject_faults, nodes_by_task, wait_for_status, wait_two_rounds

import fog_learning
from fog_common.wire.api.requests import ReadJob
from fogctl.show.watch import job_status_lines
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.result import fetch_result
from support.broker import require_program

METHOD = {
    "name": "marl",
    "agents": 2,
    "environment": {"name": "uav", "steps": 8},
    "updates": 8,
    "explore": {"first": 0.5, "last": 0.5},
}
"""The exploration does not depend on the number of rounds, so that a stopped job equals a shorter one."""
SPEC = {
    "name": "team",
    "method": METHOD,
    "model": {"name": "mlp", "hidden": [8]},
    "train": {"rounds": 100_000, "optimizer": "adam", "lr": 0.01},
}


@pytest.mark.slow
def test_a_team_goes_on_after_a_kill_and_drains_and_gives_the_network_of_each_agent(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    with LocalFleet(tmp_path / "fleet", 2, broker="mosquitto") as fleet, fleet.client() as client:
        fleet.wait_for_nodes(client, 3, TIMEOUT_S)
        client.request("job.submit", spec=SPEC)
        history_with_faults = inject_faults(fleet, client, "team")["history"]
        client.request("node.drain", node="agent-2")
        moved = wait_for_status(
            client,
            "team",
            "a round without updates",
            lambda status: not all(record["updates"] for record in status["history"][1:]),
        )
        assert nodes_by_task(wait_two_rounds(client, "team", moved))["agent-1"] == "agent-1"
        client.request("job.stop", job="team")
        final = wait_for_status(client, "team", "the end", lambda status: status["state"] == "finished")
        files, text = (
            fetch_result(client, "team", tmp_path)["own_models"],
            "\n".join(job_status_lines(client.ask(ReadJob("team")))),
        )
    assert not team_mismatches(
        history_with_faults, {**SPEC, "train": {**SPEC["train"], "rounds": len(history_with_faults)}}
    )
    assert not team_violations(final, final["round"])
    assert (
        sum(not record["updates"] for record in final["history"]) == 2
    )  # the first round, and that in which the moved agent had no replay
    first, second = (fog_learning.load(files[name])(torch.ones(1, 6)) for name in ("agent-1", "slot-1"))
    assert first.shape == (1, 5) and not torch.equal(first, second)
    assert all(
        words in text
        for words in ("return of the team", "served fraction", "bytes per update", "if gradients were sent")
    )
    assert not any(words in text for words in ("accuracy", "example", "data"))
