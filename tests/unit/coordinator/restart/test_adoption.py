"""Jobs that run on nodes and that the coordinator does not know: taken over, left alone, or ended."""

from __future__ import annotations

import copy
from typing import Any

import pytest
from msgspec.structs import replace

from fog_coordinator.core import Core
from fog_coordinator.security.table_mac import TableMac
from fog_coordinator.state.timeouts import Rules
from support.running_jobs import idle_world, trained_world
from support.stand_ins import CoordinatorWorld, FakeNode


def lose_journal(world: CoordinatorWorld, secret: str = "") -> None:
    """The coordinator begins anew without its state."""
    world.kill_core()
    world.journal_rows = {}
    world.start_core()
    if secret:
        world.core = Core("another", {}, world.rules, secret=secret)


def restore_old_journal(world: CoordinatorWorld) -> None:
    """The coordinator begins anew with a copy of its state; the nodes know newer views."""
    rows = copy.deepcopy(world.journal_rows)
    for _ in range(3):
        world.nodes["pi-2"].restart_worker(world.now, "digits")
        world.run(2.0)
    world.kill_core()
    world.journal_rows = rows
    world.start_core()


def workers(world: CoordinatorWorld) -> dict[str, tuple[int, float]]:
    return {name: node.started["digits"] for name, node in world.nodes.items() if "digits" in node.started}


def test_a_job_is_taken_over_with_its_table():
    world = trained_world()
    before, running = world.status(), workers(world)
    lose_journal(world)
    world.run(3.0)
    after = world.status()
    for key in ("state", "view", "nodes", "buddies", "submitted_at"):
        assert after[key] == before[key], key
    assert [(task["task"], task["node"], task["live"], task["since"]) for task in after["tasks"]] == [
        (task["task"], task["node"], task["live"], task["since"]) for task in before["tasks"]
    ]
    assert workers(world) == running
    assert world.core is not None and not world.core.validate_state()
    world.kill("cloud-1")
    world.run(40.0)
    assert world.live_tasks()["server"] != "cloud-1", "the server moves to the copy of its checkpoints"


def test_a_task_offline_while_the_journal_was_lost_returns_as_the_same_instance():
    """A peer of gossip that counts as another one from then on waits for ever for the others."""
    world = trained_world()
    since = {task["task"]: task["since"] for task in world.status()["tasks"]}
    world.kill("pi-2")
    world.run(20.0)
    assert "trainer-1" not in world.live_tasks()
    lose_journal(world)
    world.run(15.0)
    assert "trainer-1" not in world.live_tasks()
    world.nodes["pi-2"].up = True  # only its network was down
    world.run(5.0)
    assert world.live_tasks()["trainer-1"] == "pi-2"
    assert {task["task"]: task["since"] for task in world.status()["tasks"]} == since


def test_a_table_that_this_coordinator_did_not_make_is_left_alone_and_shown():
    world = trained_world()
    running = workers(world)
    lose_journal(world, secret="another password")
    world.run(30.0)
    assert world.reply_body("job.list")["jobs"] == []
    assert workers(world) == running
    text = "runs digits, which this coordinator does not know: its table was not made by this coordinator"
    assert world.reply_body("node.show", node="pi-1")["note"].startswith(text)
    assert [line.partition(" ")[0] for line in world.reply_body("ping")["unknown"]] == [
        "cloud-1",
        "pi-1",
        "pi-2",
        "pi-3",
    ]


def test_a_job_that_ended_long_ago_is_not_taken_over():
    world = idle_world(rules=Rules(keep_jobs=2))
    world.submit()
    world.run(2.0)
    away = world.nodes["pi-1"]
    away.up = False  # its network is down, its worker goes on
    world.ask("job.cancel", job="digits")
    for number in range(3):
        world.run(1.0)
        world.submit(name=f"job-{number}")
        world.ask("job.cancel", job=f"job-{number}")
    world.submit(name="last")
    assert "digits" not in [job["job"] for job in world.reply_body("job.list")["jobs"]]
    world.kill_core()
    world.start_core()  # what it forgot is not in its journal
    assert "digits" in away.started
    away.up = True
    world.run(30.0)
    assert "digits" not in away.started
    assert "digits" not in [job["job"] for job in world.reply_body("job.list")["jobs"]]


def test_the_table_of_an_earlier_job_of_the_same_name_is_not_adopted():
    world = idle_world(rules=Rules(keep_jobs=1))
    world.submit()
    world.run(2.0)
    away = world.nodes["pi-1"]
    for _ in range(4):
        world.nodes["pi-2"].restart_worker(world.now, "digits")
        world.run(2.0)
    old = away.jobs["digits"].placement.view
    away.up = False
    world.ask("job.cancel", job="digits")
    world.submit(name="between")
    world.ask("job.cancel", job="between")
    world.submit(name="last")
    world.ask("job.cancel", job="last")
    world.run(30.0)
    assert world.submit() == "digits"
    world.run(3.0)
    assert world.status()["view"] < old
    away.up = True
    world.run(5.0)
    assert any(
        "still ran an earlier job of this name" in event["text"]
        for event in world.reply_body("job.logs", job="digits")["events"]
    )
    assert world.status()["submitted_at"] > 30.0 and world.status()["view"] > old
    assert world.core is not None and not world.core.validate_state()
    assert all(task["live"] for task in world.status()["tasks"])


@pytest.mark.parametrize(("command", "arguments"), [("job.stop", {}), ("job.cancel", {"keep": True})])
def test_a_stop_requested_before_a_newer_table_is_adopted_still_takes_effect(command: str, arguments: dict[str, Any]):
    world = trained_world()
    restore_old_journal(world)
    assert world.reply_body(command, job="digits", **arguments)["state"] == "running"
    world.run(3.0)
    assert any("taken over from" in event["text"] for event in world.reply_body("job.logs", job="digits")["events"])
    assert world.nodes["cloud-1"].jobs["digits"].placement.stop, "the root is asked for its model"


def world_with_partial_tables() -> CoordinatorWorld:
    """A job of which pi-3 and pi-4 know only their own rows."""
    world = CoordinatorWorld(
        FakeNode("cloud-1", "cloud", "cloud"), *(FakeNode(f"pi-{n}") for n in range(1, 5)), rules=Rules(inline_rows=1)
    )
    world.run(1.0)
    world.submit()
    world.run(3.0)
    world.train()
    world.run(2.0)
    assert [name for name, node in world.nodes.items() if node.jobs["digits"].placement.partial] == ["pi-3", "pi-4"]
    return world


def test_an_unknown_job_waits_visibly_for_a_node_with_the_full_table():
    world = world_with_partial_tables()
    for name in ("cloud-1", "pi-1", "pi-2"):
        world.kill(name)
    lose_journal(world)
    world.run(30.0)
    assert "it is taken over when cloud-1 or pi-1 is back" in str(world.reply_body("node.list"))
    world.nodes["pi-2"].up = True
    world.run(5.0)
    assert len(world.status()["tasks"]) == 5


def restore_without_full_tables(world: CoordinatorWorld, rows: Any) -> None:
    """The coordinator begins with a backup while all nodes with the whole table are away."""
    world.kill_core()
    for name in ("cloud-1", "pi-1", "pi-2"):
        world.kill(name)
    world.journal_rows = rows
    world.start_core()
    world.run(40.0)


def test_a_partial_newer_table_is_adopted_if_the_full_one_does_not_arrive():
    world = world_with_partial_tables()
    rows = copy.deepcopy(world.journal_rows)
    world.nodes["pi-4"].restart_worker(world.now, "digits")
    world.run(2.0)
    view, running = world.status()["view"], workers(world)["pi-4"]
    restore_without_full_tables(world, rows)
    assert world.nodes["pi-4"].jobs["digits"].placement.view > view
    assert (world.live_tasks()["trainer-3"], workers(world)["pi-4"]) == ("pi-4", running)


def test_a_partial_table_that_would_leave_a_slot_without_a_task_is_ignored():
    world = world_with_partial_tables()
    rows = copy.deepcopy(world.journal_rows)
    world.nodes["pi-4"].restart_worker(world.now, "digits")
    world.run(2.0)
    desired_job = world.nodes["pi-4"].jobs["digits"]
    joined_later = tuple(
        replace(peer, task="trainer-40", slot=40) if peer.node == "pi-4" else peer
        for peer in desired_job.placement.tasks
    )
    part = replace(desired_job.placement, tasks=joined_later, slots=41)
    world.nodes["pi-4"].jobs["digits"] = replace(
        desired_job, placement=part, mac=TableMac("").compute(replace(desired_job, placement=part))
    )
    restore_without_full_tables(world, rows)
    assert world.core is not None and not world.core.validate_state()


@pytest.mark.parametrize("forged", [{"spec": {"a": {1: 2}}}, {"mac": "ä"}])
def test_a_forged_table_fails_verification_without_raising(forged: dict[str, Any]):
    desired_job = trained_world().nodes["pi-1"].jobs["digits"]
    assert TableMac("").verify(desired_job) and not TableMac("").verify(replace(desired_job, **forged))
