"""A team on real processes: it learns as in one process whatever crashes, its agents can move, and their networks can
be used.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest
import torch
from bench.chaos.truth import team_mismatches, team_violations

import fog_learning
from fog_common.errors import JobFailed, TimedOut
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.api.states import ENDED_STATES
from fogctl.show.watch import job_status_lines
from foglearn.client import Client
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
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
TIMEOUT_S: Final = 600.0
POLL_INTERVAL_S: Final = 0.2
_Status = dict[str, Any]


def wait_for_status(client: Client, job: str, description: str, condition: Callable[[_Status], bool]) -> _Status:
    """Poll the job, and return the first status that meets the condition.

    Raises:
        JobFailed: The job ended first.
        TimedOut: The condition was not met within TIMEOUT_S.
    """
    deadline = time.monotonic() + TIMEOUT_S
    while not condition(status := client.request("job.status", job=job)):
        if status["state"] in ENDED_STATES:
            raise JobFailed(f"{job} ended before {description}: {status['line']}")
        if time.monotonic() > deadline:
            raise TimedOut(f"{job} waits in vain for {description}: {status['line']}")
        time.sleep(POLL_INTERVAL_S)
    return status


def nodes_by_task(status: _Status) -> dict[str, str]:
    """Return the node of each task that is running."""
    return {task["task"]: task["node"] for task in status["tasks"] if task["live"]}


def wait_two_rounds(client: Client, job: str, status: _Status) -> _Status:
    """Wait until the job is two rounds further than in `status`, and return the new status."""
    return wait_for_status(
        client, job, f"round {status['round'] + 2}", lambda newer: newer["round"] >= status["round"] + 2
    )


def inject_faults(fleet: LocalFleet, client: Client, job: str) -> _Status:
    """Kill and restart the node of the first learning agent, then drain the node of mixer and world.

    Return the job's status two rounds later. Raise the errors of `wait_for_status`.
    """
    running = wait_for_status(client, job, "round 3", lambda status: status["round"] >= 3)
    node = nodes_by_task(running)["agent-0"]
    fleet.kill(node)
    wait_for_status(client, job, "the agent is missed", lambda status: "agent-0" not in nodes_by_task(status))
    fleet.start_agent(node)
    restarted = wait_for_status(
        client, job, "the agent is back", lambda status: nodes_by_task(status).get("agent-0") == node
    )
    wait_two_rounds(client, job, restarted)
    client.request("node.drain", node=CLOUD_NODE)
    moved = wait_for_status(
        client,
        job,
        "mixer and world have moved",
        lambda status: all(task["node"] != CLOUD_NODE for task in status["tasks"]),
    )
    return wait_two_rounds(client, job, moved)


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
