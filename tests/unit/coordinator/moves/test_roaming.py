"""The coordinator's core: a job without a data set, whose slots are bound to no node."""

from __future__ import annotations

from typing import Any

from support.running_jobs import idle_world
from support.stand_ins import CoordinatorWorld, FakeNode

TEAM: dict[str, Any] = {
    "method": {"name": "marl", "agents": 2, "environment": {"name": "uav"}},
    "model": {"name": "mlp", "hidden": [4]},
}


def team(edges: int, **changes: Any) -> CoordinatorWorld:
    """Both agents have a checkpoint, and their replica holders have a replica of it."""
    world = idle_world(edges)
    world.submit(**TEAM, **changes)
    world.run(2.0)
    assert world.live_tasks() == {"mixer": "cloud-1", "world": "cloud-1", "agent-0": "pi-1", "agent-1": "pi-2"}
    for task, replica_holder in world.status()["buddies"].items():
        for node in (world.live_tasks()[task], replica_holder):
            world.nodes[node].disk.setdefault("digits", {})[task] = [1]
    world.run(2.0)
    return world


def join(world: CoordinatorWorld, node: FakeNode) -> None:
    world.nodes[node.name] = node
    world.boot(node.name)


def test_the_job_waits_for_as_many_nodes_as_it_has_slots_and_takes_no_more():
    world = idle_world(1)
    world.submit(**TEAM)
    world.run(2.0)
    assert "1 of 2 nodes that are of tier thing or edge" in world.status()["line"]
    for name in ("pi-2", "pi-3"):
        join(world, FakeNode(name))
        world.run(3.0)
    assert (world.status()["state"], world.status()["nodes"], world.status()["watching"]) == ("running", 2, ["pi-3"])


def test_a_drained_agent_moves_with_its_checkpoint_to_a_node_without_a_slot():
    world = team(3)
    assert world.reply_body("node.drain", node="pi-1")["moving"] == ["agent-0 of digits"]
    world.run(0.3)
    assert world.live_tasks()["agent-0"] == "pi-1"  # until the next worker is ready
    world.run(3.0)
    assert world.live_tasks()["agent-0"] == "pi-3"
    assert any(table.fetch == {"agent-0": "pi-1"} for node, table in world.sent_placements if node == "pi-3")
    assert [slot["node"] for slot in world.status()["slots"]] == ["pi-3", "pi-2"]


def test_agents_that_are_drained_together_go_to_different_nodes():
    world = team(4)
    for node in ("pi-1", "pi-2"):
        world.reply_body("node.drain", node=node)
    world.run(4.0)
    assert {world.live_tasks()["agent-0"], world.live_tasks()["agent-1"]} == {"pi-3", "pi-4"}


def test_an_agent_that_is_back_within_a_minute_stays_on_its_node():
    world = team(3)
    world.kill("pi-1")
    world.run(50.0)
    assert any("it moves to another node in" in wait["what"] for wait in world.status()["waits"])
    world.boot("pi-1")
    world.run(20.0)
    assert world.live_tasks()["agent-0"] == "pi-1"


def test_a_lost_agent_resumes_from_its_replica_after_a_coordinator_restart():
    world = team(3)
    replica_holder = world.status()["buddies"]["agent-0"]
    world.start_core()
    world.run(2.0)
    world.kill("pi-1")
    world.run(65.0)
    assert world.live_tasks()["agent-0"] == "pi-3"
    assert any(table.fetch == {"agent-0": replica_holder} for node, table in world.sent_placements if node == "pi-3")


def test_a_stateless_task_leaves_a_lost_node_as_fast_as_a_replicated_one():
    world = team(3)
    world.kill("cloud-1")
    world.run(8.0)
    assert world.live_tasks().keys() == {"mixer", "world", "agent-0", "agent-1"}


def test_without_a_free_node_two_agents_share_one():
    world = team(2)
    world.reply_body("node.drain", node="pi-1")
    world.run(3.0)
    assert (world.live_tasks()["agent-0"], world.live_tasks()["agent-1"]) == ("pi-2", "pi-2")


def test_a_job_without_an_eligible_node_says_what_to_do_and_resumes_later():
    world = team(2)
    world.nodes["cloud-1"].disk["digits"] |= {"agent-0": [1], "agent-1": [1]}
    for node in ("pi-1", "pi-2"):
        world.kill(node)
    world.run(70.0)
    wait_texts = " ".join(wait["what"] for wait in world.status()["waits"])
    assert (
        "cloud-1: not of tier thing or edge (nodes.select)" in wait_texts
        and "bring pi-1 back, or start another node" in wait_texts
    )
    for node in ("pi-1", "pi-2"):
        world.boot(node)
    world.run(4.0)
    assert {"agent-0", "agent-1"} <= world.live_tasks().keys()
