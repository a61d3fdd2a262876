"""Fault tolerance: real processes are killed, frozen and restarted; the job goes on and counts every update once."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import psutil
import pytest

from e2e.conftest import PATIENCE_S, Fleet
from fog_common.errors import FogError
from foglearn.client import Client
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import CLOUD_NODE
from support.broker import require_program

LONG = {"train": {"rounds": 100}}
ENDLESS = {"train": {"rounds": 1_000_000}}
"""For slow events: the job is still running whenever they happen, and is cancelled afterwards."""
LONG_DEADLINE = {"stragglers": {"deadline_s": 600.0}}
"""A round waits for all of its updates, so that the result does not depend on how fast this machine is."""


UNDISTURBED: list[str] = []
"""Digest of LONG's result, once known."""


def undisturbed_digest(fleet: Fleet, client: Client) -> str:
    """Digest of LONG's result when nothing happens. The first test that asks lets it run: it is the same on every fleet
    of three agents.
    """
    if not UNDISTURBED:
        UNDISTURBED.append(str(fleet.finished(client, fleet.submit(client, **LONG))["digest"]))
    return UNDISTURBED[0]


def rounds(status: dict[str, object]) -> list[int]:
    history = status["history"]
    assert isinstance(history, list)
    return [record["round"] for record in history]


def assert_still_running(client: Client, job: str) -> None:
    """Check that the fault came before the job ended. Otherwise the test would prove nothing."""
    status = client.request("job.status", job=job)
    assert status["state"] == "running", status["line"]


@pytest.mark.slow
def test_a_job_finishes_and_reports_its_bytes_and_accuracy(fleet: Fleet, client: Client):
    status = fleet.finished(client, fleet.submit(client))
    assert rounds(status) == list(range(1, 21))
    assert all(record["updates"] == 3 for record in status["history"])
    assert status["bytes"]["up"] > 0
    assert status["bytes"]["ideal"] > 0
    assert status["metrics"]["accuracy"] > 0


def test_a_worker_killed_in_a_round_does_not_change_the_result(fleet: Fleet, client: Client):
    expected = undisturbed_digest(fleet, client)
    job = fleet.submit(client, **LONG_DEADLINE, **LONG)
    fleet.in_round(client, job, 5)
    killed = fleet.workers_of(CLOUD_NODE)
    assert killed
    for pid in killed:
        os.kill(pid, signal.SIGKILL)
    assert_still_running(client, job)
    status = fleet.finished(client, job)
    assert rounds(status) == list(range(1, 101))
    assert status["digest"] == expected


def test_restarting_the_coordinator_and_the_broker_does_not_change_the_result(fleet: Fleet, client: Client):
    expected = undisturbed_digest(fleet, client)
    job = fleet.submit(client, **LONG_DEADLINE, **LONG)
    fleet.in_round(client, job, 3)
    fleet.kill("coordinator")
    fleet.restart_broker()
    fleet.start_coordinator()
    status = fleet.finished(client, job, 2 * PATIENCE_S)
    assert status["digest"] == expected
    assert rounds(status) == list(range(1, 101))
    assert all(record["updates"] == 3 for record in status["history"])


@pytest.mark.cold_start
def test_an_agent_killed_leaves_no_worker_and_comes_back(fleet: Fleet, client: Client):
    job = fleet.submit(client, **ENDLESS)
    fleet.in_round(client, job, 3)
    workers = [psutil.Process(pid) for pid in fleet.workers_of("agent-2")]
    assert workers
    fleet.kill("agent-2")
    gone, alive = psutil.wait_procs(workers, timeout=10)
    assert not alive
    assert len(gone) == len(workers)
    fleet.start_agent("agent-2")
    fleet.until(
        client,
        job,
        lambda status: any(task["node"] == "agent-2" and task["live"] for task in status["tasks"]),
        "agent-2 back",
    )
    again = fleet.whole_round(client, job, 3)
    status = fleet.cancel(client, job)
    assert rounds(status) == list(range(1, len(status["history"]) + 1))
    assert status["history"][again["round"] - 1]["updates"] == 3


@pytest.mark.slow
def test_a_job_waits_for_a_frozen_agent_which_rejoins_once_resumed(fleet: Fleet, client: Client):
    job = fleet.submit(client, **ENDLESS)
    fleet.in_round(client, job, 3)
    frozen = [psutil.Process(fleet.processes["agent-3"].pid), *map(psutil.Process, fleet.workers_of("agent-3"))]
    assert len(frozen) > 1
    for process in frozen:
        process.suspend()
    fleet.until(
        client, job, lambda status: any("agent-3" in wait["who"] for wait in status["waits"]), "a wait for agent-3"
    )
    for process in frozen:
        process.resume()
    fleet.whole_round(client, job, 3)
    status = fleet.cancel(client, job)
    assert rounds(status) == list(range(1, len(status["history"]) + 1))


@pytest.mark.slow
def test_the_servers_node_is_drained_and_no_round_is_lost(fleet: Fleet, client: Client):
    expected = undisturbed_digest(fleet, client)
    job = fleet.submit(client, **LONG_DEADLINE, **LONG)
    fleet.in_round(client, job, 5)
    client.request("node.drain", node=CLOUD_NODE)
    assert_still_running(client, job)
    fleet.until(
        client,
        job,
        lambda status: any(task["role"] == "server" and task["node"] != CLOUD_NODE for task in status["tasks"]),
        "a new place",
    )
    status = fleet.finished(client, job)
    assert status["digest"] == expected
    assert all(record["updates"] == 3 for record in status["history"])


@pytest.mark.slow
def test_sigterm_on_the_servers_agent_moves_its_tasks_without_losing_a_round(fleet: Fleet, client: Client):
    expected = undisturbed_digest(fleet, client)
    job = fleet.submit(client, **LONG)
    fleet.in_round(client, job, 5)
    fleet.kill(CLOUD_NODE, signal.SIGTERM, wait_s=30.0)
    assert "released" in fleet.log(CLOUD_NODE)
    status = fleet.finished(client, job)
    assert status["digest"] == expected
    assert rounds(status) == list(range(1, 101))
    assert all(record["updates"] == 3 for record in status["history"])
    texts = [event["text"] for event in client.request("job.logs", job=job)["events"]]
    assert any(text.startswith(f"server moves from {CLOUD_NODE} to") and "is draining" in text for text in texts)


@pytest.mark.slow
def test_a_job_waits_for_a_named_agent_that_starts_late(fleet: Fleet, client: Client):
    job = fleet.submit(client, nodes={"select": {"names": ["agent-1", "agent-9"]}})
    fleet.until(
        client, job, lambda status: any("agent-9" in wait["who"] for wait in status["waits"]), "a wait for agent-9"
    )
    fleet.start_agent("agent-9")
    assert all(record["updates"] == 2 for record in fleet.finished(client, job)["history"])


@pytest.mark.slow
def test_a_spare_node_takes_over_the_slot_of_a_node_that_is_gone_for_good(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    options = {"orphan_after_s": 3.0}
    with (
        Fleet(tmp_path, 3, broker="mosquitto", backend="standin", coordinator_options=options) as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, 4)
        job = fleet.submit(client, train={"rounds": 100_000})
        fleet.in_round(client, job, 3)
        fleet.start_agent("agent-9")
        fleet.until(client, job, lambda status: status["watching"] == ["agent-9"], "watcher")
        fleet.kill("agent-2")
        status = fleet.until(
            client,
            job,
            lambda status: any(task["node"] == "agent-9" and task["live"] for task in status["tasks"]),
            "agent-9 live",
        )
        before = status["round"]
        three = fleet.until(
            client,
            job,
            lambda status: any(entry["updates"] == 3 for entry in status["history"]),
            "three updates",
            after=before,
        )
        first = next(entry["round"] for entry in three["history"] if entry["updates"] == 3)
        later = fleet.until(client, job, lambda status: len(status["history"]) >= 3, "three more rounds", after=first)
        assert [entry["updates"] for entry in later["history"][:3]] == [3, 3, 3]
        client.request("job.cancel", job=job)


@pytest.mark.slow
def test_bad_jobs_are_refused_and_leave_nothing(fleet: Fleet, client: Client):
    for spec in (
        {"train": {"rounds": -1}},
        {"method": {"name": "magic"}},
        {"name": "No Good"},
        {"seed": "x"},
        {"nonsense": 1},
    ):
        with pytest.raises(FogError) as refused:
            fleet.submit(client, **spec)
        assert refused.value.exit_code == 2, spec
    assert client.request("job.list")["jobs"] == []
