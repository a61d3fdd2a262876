"""A revoked node is shut out of its jobs even if the broker still lets it connect."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.wire.api.requests import ReadLog, ReadNode, RevokeNode
from fog_coordinator.state.timeouts import Rules
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.opening import standin_backend
from support.serving import ServingWorld

ENDLESS = {"train": {"rounds": 10_000}}


def running(scenario: chaos.Scenario = chaos.LATE, spare: int = 0, **options: Any) -> tuple[Simulation, str]:
    nodes = [*scenario.nodes, *(chaos.NodeSpec(f"spare-{number}", "edge", "home") for number in range(spare))]
    world = Simulation(nodes, scenario.fleet, standin_backend, seed=1, **options)
    job = world.submit({**scenario.job, **ENDLESS, **({"nodes": {"count": scenario.slots}} if spare else {})})
    world.run(job, 20.0)
    return world, job


def assignments(world: Simulation, job: str) -> dict[str, tuple[str, bool]]:
    """Task -> (node, whether it is live)."""
    return {
        assignment.task: (assignment.node, assignment.incarnation > 0)
        for assignment in world.coordinator.core.job_table[job].job.assignments
    }


def log(world: Simulation, job: str) -> str:
    return "\n".join(event.text for event in world.coordinator.ask(ReadLog(job)).events)


def wait(world: Simulation, seconds: float) -> None:
    world.kernel.run(world.kernel.now + seconds)
    assert world.coordinator.core.validate_state() == []


def goes_on(world: Simulation, job: str) -> bool:
    before = world.coordinator.core.job_table[job].history.newest_round
    wait(world, 40.0)
    return world.coordinator.core.job_table[job].history.newest_round > before + 2


@pytest.mark.parametrize("sealed", [False, True])
def test_the_server_of_a_revoked_node_moves_at_once_and_resumes_from_a_replica(sealed: bool):
    world, job = running(sealed=sealed)
    node, _ = assignments(world, job)["server"]
    assert world.coordinator.ask(RevokeNode(node)).jobs == (job,)
    assert assignments(world, job)["server"][0] != node
    assert f"server moves from {node}, which is gone, to cloud-2, from checkpoint" in log(world, job)
    assert ("the job has a new key" in log(world, job)) == sealed
    assert goes_on(world, job)


def test_members_drop_a_revoked_nodes_frames_and_its_replicas_move():
    world, job = running()
    state = world.coordinator.core.job_table[job].job
    node = state.replica_holders["server"]
    world.nodes[node].core.on_message = lambda *_: None  # a thief's agent does not stop when it is told to
    world.coordinator.ask(RevokeNode(node))
    assert (
        node not in state.replica_holders.values()
        and state.replica_holders["server"]
        and all(node not in places for places in state.checkpoints.values())
    )
    assert [live for place, live in assignments(world, job).values() if place == node] == [False]
    wait(world, 2.0)
    table = world.nodes["cloud-1"].workers[job].core.host.table
    assert table.address_of(node) is None and all(table.address_of(other) for other in state.roster if other != node)
    assert goes_on(world, job)
    assert world.nodes[node].workers[job].alive


def test_a_spare_node_takes_a_revoked_nodes_slot_within_seconds():
    world, job = running(chaos.STAR, spare=1)
    node, _ = assignments(world, job)["trainer-0"]
    world.coordinator.ask(RevokeNode(node))
    wait(world, 2 * Rules().sweep_s)
    assert assignments(world, job)["trainer-0"][0] != node
    assert goes_on(world, job)


def test_a_checkpoint_is_not_fetched_from_a_revoked_node():
    world, job = running()
    state = world.coordinator.core.job_table[job].job
    replica_holder = state.replica_holders["server"]
    world.coordinator.ask(RevokeNode("cloud-1"))
    assert state.assignment_of("server").checkpoint_source == replica_holder
    world.coordinator.ask(RevokeNode(replica_holder))
    assert state.assignment_of(
        "server"
    ).checkpoint_source == "" and f"server restarts from scratch: its latest checkpoint is on {replica_holder}" in log(
        world, job
    )
    wait(world, 120.0)
    assert goes_on(world, job)


def test_the_name_stays_revoked_over_restarts_and_removal():
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1)
    wait(world, 5.0)
    assert [world.coordinator.ask(RevokeNode("node-1")).repeated for _ in range(2)] == [False, True]
    world.coordinator.kill()
    world.coordinator.boot()
    wait(world, 30.0)
    shown = world.coordinator.ask(ReadNode("node-1"))
    assert (shown.state, shown.revoked, shown.note) == ("offline", True, "revoked by operator")
    assert world.coordinator.request("node.rm", node="node-1").exit_code == 0
    wait(world, 30.0)
    assert [node["node"] for node in world.coordinator.request("node.list").body["nodes"]] == ["cloud-1", "node-2"]
    for command, arguments in {
        "node.set": {"node": "node-1", "tier": "edge", "site": "home"},
        "device.add": {"devices": ["node-1"], "site": "home"},
    }.items():
        assert "node-1 was revoked by operator" in world.coordinator.request(command, **arguments).error
    for name, words in {"operator": "is an operator", "coordinator": "node 'coordinator'", "node-3": "node-2"}.items():
        assert words in world.coordinator.request("node.revoke", node=name).error


def test_a_serving_job_drops_a_revoked_node_and_keeps_answering():
    world = ServingWorld().serve()
    world.request("node.revoke", node="node-1")
    assert sorted(world.coordinator.core.job_table["s"].job.roster) == ["node-2", "node-3"]
    world.wait(3.0)
    assert world.infer("node-2") is not None
