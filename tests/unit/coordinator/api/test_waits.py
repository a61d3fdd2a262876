"""Every wait is visible in `job status`, and says since when, and until when where something bounds it."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.runtime.machine import Waiting
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.control.messages import Announce, Heartbeat, TaskState, WorkerState
from fog_coordinator.api.waits import job_waits
from fog_coordinator.preflight.readiness import preflight, wait_reason_of
from fog_coordinator.state.timeouts import Rules
from fogctl.show.watch import job_status_lines
from support.stand_ins import CoordinatorWorld, FakeNode


def running(*more: FakeNode, **options: Any) -> CoordinatorWorld:
    world = CoordinatorWorld(
        FakeNode("cloud-1", "cloud", "cloud"), FakeNode("pi-1"), FakeNode("pi-2"), *more, **options
    )
    world.run(1.0)
    world.submit()
    world.run(9.0)
    assert world.status()["state"] == "running"
    return world


def wait(status: dict[str, Any], words: str) -> dict[str, Any]:
    found = [wait for wait in status["waits"] if words in wait["what"]]
    assert len(found) == 1, (words, status["waits"])
    assert 0 < found[0]["since"] <= status["now"]
    return found[0]


def report(world: CoordinatorWorld, name: str, worker: WorkerState) -> None:
    node = world.nodes[name]
    world.deliver("", Heartbeat(name, node.nonce, 99, (worker,), uptime_s=world.now + 1.0))
    assert world.core is not None
    world.core.on_timer(world.now + 0.2)


def test_a_full_disk_is_a_wait_of_its_node_with_the_next_try():
    world = running()
    view = world.status()["view"]
    report(
        world,
        "pi-1",
        WorkerState("digits", 1, "ready", view, ("cannot save: No space left on device",), waited_s=5.0, retry_s=1.5),
    )
    status = world.status()
    found = wait(status, "pi-1: cannot save: No space left on device, tries again in")
    assert found["who"] == ["pi-1"]
    assert round(found["since_s"], 3) == 5.0
    assert round(found["until_s"], 3) == 1.5
    assert status["problems"] == [], "reported once"


def test_a_non_root_tasks_wait_is_listed_but_not_in_the_status_line():
    world = running()
    status = world.status()
    task = next(task for task in status["tasks"] if task["task"] == "trainer-0")
    waiting = TaskState("trainer-0", task["since"], waiting=Waiting("the next round", since=1.0), now=4.0)
    report(world, "pi-1", WorkerState("digits", 1, "ready", status["view"], tasks=(waiting,)))
    status = world.status()
    found = wait(status, "trainer-0 on pi-1 waits for the next round")
    assert round(found["since_s"]) == 3
    assert "trainer-0" not in status["line"]
    assert any(
        "trainer-0 on pi-1 waits for the next round for 3 s" in line
        for line in job_status_lines(world.query(ReadJob("digits")))
    )


def test_a_short_wait_is_not_shown():
    world = running()
    status = world.status()
    task = next(task for task in status["tasks"] if task["task"] == "trainer-0")
    waiting = TaskState("trainer-0", task["since"], waiting=Waiting("the next round", since=3.9), now=4.0)
    report(world, "pi-1", WorkerState("digits", 1, "ready", status["view"], tasks=(waiting,)))
    assert not any("trainer-0" in wait["what"] for wait in world.status()["waits"])


@pytest.mark.parametrize(
    ("awaited_s", "more"), [(0.1, []), (3.0, ["a message to or from trainer-0 on pi-1 has been in transit"])]
)
def test_no_task_waits_for_a_round_while_the_round_waits_for_a_node(awaited_s: float, more: list[str]):
    world = running()
    status = world.status()
    for task in status["tasks"]:
        waiting = (
            Waiting("updates", 1, 2, ("trainer-0",), 4.0 - awaited_s)
            if task["task"] == "server"
            else Waiting("the next round", since=1.0)
        )
        state = TaskState(task["task"], task["since"], waiting=waiting, now=4.0)
        report(world, task["node"], WorkerState("digits", 1, "ready", status["view"], tasks=(state,)))
    assert [wait["what"] for wait in world.status()["waits"]] == ["1 of 2 updates, waiting for pi-1", *more]


def test_a_drain_is_shown_with_its_duration():
    world = running()
    world.run(5.0)
    world.reply_body("node.drain", node="pi-2")
    world.run(3.0)
    found = wait(world.status(), "trainer-1 waits for pi-2: draining")
    assert round(found["since_s"]) == 3


def test_a_restarting_worker_is_shown_with_the_time_until_its_restart():
    world = running(rules=Rules(return_s=0.0))
    report(world, "pi-1", WorkerState("digits", 1, "exited", problems=("exit code 1",), waited_s=2.0, retry_s=6.0))
    found = wait(world.status(), "trainer-0 waits for pi-1: worker exited: exit code 1, restarts in")
    assert (round(found["since_s"]), round(found["until_s"])) == (2, 6)


def test_a_task_that_is_being_restored_names_its_checkpoint_source():
    world = running(FakeNode("cloud-2", "cloud", "cloud"))
    assert world.core is not None
    assignment = world.core.job_table["digits"].job.assignment_of("server")
    assert assignment is not None
    assignment.checkpoint_source, assignment.checkpoint_fetched, assignment.live_at = "pi-1", False, world.now
    view = world.status()["view"]
    report(world, "cloud-1", WorkerState("digits", 1, "ready", view))
    world.run(0.0)
    assert wait(world.status(), "server is restored on cloud-1 from pi-1")["who"] == ["pi-1"]


def test_a_node_not_seen_since_the_coordinator_started_is_a_bounded_wait():
    world = running()
    world.kill_core()
    world.run(1.0)
    world.start_core()
    assert world.core is not None
    world.core.on_timer(world.now + 0.01)
    found = wait(world.status(), "server is assumed to run on cloud-1, which has not been seen yet")
    assert found["until_s"] is not None
    assert found["until_s"] <= world.rules.offline_after_s
    assert "computing" not in world.status()["line"]


def test_a_node_silent_after_reconnecting_is_awaited_until_it_counts_as_offline():
    world = running()
    assert world.core is not None
    registry, node = world.core.node_table, world.core.node_table.get("cloud-1")
    assert node is not None
    world.core.on_announce(world.now, Announce("cloud-1", "another", node.profile))
    found = wait(world.status(), "server is assumed to run on cloud-1, which has not been seen yet")
    assert found["until_s"] == pytest.approx(world.rules.offline_after_s)
    end = world.now + found["until_s"]
    assert node not in registry.expire_silent_nodes(end - 0.01)
    assert node in registry.expire_silent_nodes(end + 0.01)


@pytest.mark.parametrize(
    ("worker", "awaits_heartbeat", "wait_reason"),
    [
        (WorkerState("digits", 3, "ready"), False, None),
        (WorkerState("digits", 3, "ready"), True, "unheard"),
        (None, False, "start"),
        (WorkerState("digits", 2, "ready"), False, "anew"),
        (WorkerState("digits", 3, "refused", problems=("torch is missing",)), False, "refused"),
        (WorkerState("digits", 3, "starting"), False, "worker"),
    ],
)
def test_preflight_and_status_agree_on_why_a_worker_is_awaited(
    worker: WorkerState | None, awaits_heartbeat: bool, wait_reason: str | None
):
    world = running()
    assert world.core is not None
    job, registry = world.core.job_table["digits"].job, world.core.node_table
    node, assignment = registry.get("pi-1"), job.assignment_of("trainer-0")
    assert node is not None and assignment is not None
    node.awaits_heartbeat, node.workers, job.stale_incarnations, assignment.incarnation = (
        awaits_heartbeat,
        {"digits": worker} if worker else {},
        {"pi-1": 2},
        0,
    )
    assert wait_reason_of(job, node) == wait_reason
    pending, problems = preflight(job, registry)
    assert [item.wait_reason for item in pending] == ([] if wait_reason in (None, "refused") else [wait_reason])
    assert problems == (["pi-1: torch is missing"] if wait_reason == "refused" else [])
    (found,) = (
        job_wait.text for job_wait in job_waits(world.core, world.now, job) if job_wait.text.startswith("trainer-0 ")
    )
    if wait_reason in ("refused", "worker"):
        assert worker is not None and found.startswith(f"trainer-0 waits for pi-1: worker {worker.phase}")
    else:
        assert found == (
            "trainer-0 is about to join on pi-1"
            if wait_reason is None
            else "trainer-0 waits for pi-1: its worker is not started yet"
        )


@pytest.mark.parametrize("gone_s", [5.0, 30.0])
def test_a_server_without_a_replica_shows_when_it_will_restart_elsewhere(gone_s: float):
    world = running()
    world.kill("cloud-1", 0.0)
    world.run(gone_s)
    found = wait(world.status(), "server waits for cloud-1: offline")
    assert round(found["since_s"]) == round(gone_s)
    assert found["until_s"] is not None
    assert round(found["until_s"]) == round(world.rules.orphan_after_s - gone_s)


def test_each_ending_job_has_a_separate_deadline_for_its_workers():
    from fog_coordinator.state.jobs.worker_reports import EndingJobs

    ending = EndingJobs(lambda workers: 2.0)
    ending.add(1.0, "first", {"pi-1"})
    ending.add(5.0, "second", {"pi-1"})
    assert (ending.deadline("first"), ending.deadline("second"), ending.deadline("third")) == (3.0, 7.0, None)
