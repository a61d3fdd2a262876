"""Short and rare heartbeats between real agents and a real coordinator, and nodes that keep coming and going."""

from __future__ import annotations

import pytest

from fog_sim.faults import Fault, Schedule
from support.operated import OperatedFleet, spec


def fleet() -> OperatedFleet:
    """node-1 is metered."""
    world = OperatedFleet(nodes=2)
    world.wait(5.0)
    world.request("node.set", node="node-1", link="metered")
    world.wait(5.0)
    return world


def states(world: OperatedFleet) -> list[str]:
    return [world.request("node.show", node=name)["state"] for name in ("node-1", "node-2")]


def messages_from(world: OperatedFleet, node: str, seconds: float) -> list[bytes]:
    sent: list[bytes] = []
    world.broker.on_message = lambda topic, payload: sent.append(payload) if f"/coordinator/{node}/" in topic else None
    world.wait(seconds)
    return sent


def test_a_metered_node_stays_online_with_few_messages_also_after_a_restart_of_the_coordinator():
    world = fleet()
    world.inject_fault("kill_coordinator")
    world.wait(60.0)
    since = world.request("node.show", node="node-1")["since"]
    sent = messages_from(world, "node-1", 450.0)
    assert len(sent) <= 11 and sum(map(len, sent)) < 600
    shown = world.request("node.show", node="node-1")
    assert (shown["state"], shown["since"], shown["note"], shown["rights"]) == ("online", since, "", None)
    world.request("node.set", node="node-1", link="normal")
    assert len(messages_from(world, "node-1", 50.0)) > 8


def test_a_metered_node_does_not_slow_the_detection_of_another_ones_failure():
    registry = fleet().coordinator.core.node_table
    now = max(node.silent_since for node in registry)
    assert {"node-1", "node-2"} & {node.node for node in registry.expire_silent_nodes(now + 21.0)} == {"node-2"}
    assert [(node.node, node.reason) for node in registry.expire_silent_nodes(now + 141.0)] == [
        ("node-1", "no heartbeat for 140 s")
    ]


def test_the_coordinator_requests_a_lost_heartbeat_keyframe_again():
    world = fleet()
    node = world.coordinator.core.node_table.get("node-2")
    node.keyframe, since = b"", node.since
    world.wait(25.0)
    assert (
        node.keyframe
        and world.kernel.now - node.last_heartbeat_at < 25.0
        and (node.state, node.since) == ("online", since)
    )


def test_the_link_of_an_unknown_node_cannot_be_set():
    assert "node-9" in fleet().coordinator.request("node.set", node="node-9", link="metered").error


@pytest.mark.parametrize(
    ("on_s", "off_s", "times"),
    [(8.0, 40.0, 2), *(pytest.param(10.0, off_s, 2, marks=pytest.mark.slow) for off_s in (300.0, 7200.0))],
)
def test_a_trainer_behind_a_flapping_link_keeps_its_worker_and_is_live_soon_after_each_return(
    on_s: float, off_s: float, times: int
):
    world = fleet().start_job(spec(rounds=10_000, nodes={"select": {"names": ["node-1"]}}))
    agent, job = world.nodes["node-1"].core, world.coordinator.core.job_table["a"].job
    (assignment,) = [assignment for assignment in job.assignments if assignment.node == "node-1"]
    incarnation = assignment.incarnation
    for _ in range(times):
        world.inject(Schedule([Fault(0.0, "cut", "node-1", off_s)]))
        world.wait(off_s - 1.0)
        assert states(world) == ["offline", "online"]
        world.wait_until(lambda: agent.connected)
        rounds = world.status("a")["round"]
        world.wait(1.0)
        assert (assignment.node, assignment.incarnation) == ("node-1", incarnation)
        world.wait(on_s - 1.0)
        assert world.status("a")["round"] > rounds
