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
    assert status["problems"] == [], "said once"


def test_a_task_that_is_not_the_root_says_what_it_waits_for_but_not_in_the_one_line():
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


def test_a_wait_that_was_short_when_it_was_reported_is_not_told():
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


def test_a_drain_says_since_when():
    world = running()
    world.run(5.0)
    world.reply_body("node.drain", node="pi-2")
    world.run(3.0)
    found = wait(world.status(), "trainer-1 waits for pi-2: draining")
    assert round(found["since_s"]) == 3


def test_a_worker_that_starts_again_says_when():
    world = running(rules=Rules(return_s=0.0))
    report(world, "pi-1", WorkerState("digits", 1, "exited", problems=("exit code 1",), waited_s=2.0, retry_s=6.0))
    found = wait(world.status(), "trainer-0 waits for pi-1: worker exited: exit code 1, restarts in")
    assert (round(found["since_s"]), round(found["until_s"])) == (2, 6)


def test_a_task_that_waits_for_its_state_says_from_whom():
    world = running(FakeNode("cloud-2", "cloud", "cloud"))
    assert world.core is not None
    assignment = world.core.job_table["digits"].job.assignment_of("server")
    assert assignment is not None
    assignment.checkpoint_source, assignment.checkpoint_fetched, assignment.live_at = "pi-1", False, world.now
    view = world.status()["view"]
    report(world, "cloud-1", WorkerState("digits", 1, "ready", view))
    world.run(0.0)
    assert wait(world.status(), "server is restored on cloud-1 from pi-1")["who"] == ["pi-1"]


def test_what_was_not_heard_of_since_the_coordinators_start_is_a_wait_that_ends():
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


def test_a_node_that_says_nothing_on_its_new_connection_is_waited_for_until_it_counts_as_offline():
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
    ("worker", "held", "lack"),
    [
        (WorkerState("digits", 3, "ready"), False, None),
        (WorkerState("digits", 3, "ready"), True, "unheard"),
        (None, False, "start"),
        (WorkerState("digits", 2, "ready"), False, "anew"),
        (WorkerState("digits", 3, "refused", problems=("torch is missing",)), False, "refused"),
        (WorkerState("digits", 3, "starting"), False, "worker"),
    ],
)
def test_what_a_worker_lacks_is_decided_once(worker: WorkerState | None, held: bool, lack: str | None):
    """By the preflight and for a running job alike."""
    world = running()
    assert world.core is not None
    job, registry = world.core.job_table["digits"].job, world.core.node_table
    node, assignment = registry.get("pi-1"), job.assignment_of("trainer-0")
    assert node is not None and assignment is not None
    node.awaits_heartbeat, node.workers, job.stale_incarnations, assignment.incarnation = (
        held,
        {"digits": worker} if worker else {},
        {"pi-1": 2},
        0,
    )
    assert wait_reason_of(job, node) == lack
    pending, problems = preflight(job, registry)
    assert [item.wait_reason for item in pending] == ([] if lack in (None, "refused") else [lack])
    assert problems == (["pi-1: torch is missing"] if lack == "refused" else [])
    (found,) = (said.text for said in job_waits(world.core, world.now, job) if said.text.startswith("trainer-0 "))
    if lack in ("refused", "worker"):
        assert worker is not None and found.startswith(f"trainer-0 waits for pi-1: worker {worker.phase}")
    else:
        assert found == (
            "trainer-0 is about to join on pi-1"
            if lack is None
            else "trainer-0 waits for pi-1: its worker is not started yet"
        )


@pytest.mark.parametrize("gone_s", [5.0, 30.0])
def test_a_server_without_a_copy_says_when_it_begins_anew(gone_s: float):
    world = running()
    world.kill("cloud-1", 0.0)
    world.run(gone_s)
    found = wait(world.status(), "server waits for cloud-1: offline")
    assert round(found["since_s"]) == round(gone_s)
    assert found["until_s"] is not None
    assert round(found["until_s"]) == round(world.rules.orphan_after_s - gone_s)


def test_a_job_that_waits_for_its_workers_to_end_has_its_own_limit():
    from fog_coordinator.state.jobs.worker_reports import EndingJobs

    ending = EndingJobs(lambda workers: 2.0)
    ending.add(1.0, "first", {"pi-1"})
    ending.add(5.0, "second", {"pi-1"})
    assert (ending.deadline("first"), ending.deadline("second"), ending.deadline("third")) == (3.0, 7.0, None)
