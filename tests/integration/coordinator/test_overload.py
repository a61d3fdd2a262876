"""Overload: many nodes announce at once, a job is too large, jobs compete for nodes, or a receiver is slow."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.wire import topics
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce
from fog_sim.faults import Fault, Schedule
from fog_sim.links import LinkModel
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.opening import standin_backend


def simulation(nodes: int) -> Simulation:
    return Simulation(nodes, chaos.SLOW, standin_backend, seed=1)


@pytest.mark.slow
def test_two_hundred_agents_spread_their_announcements_after_a_broker_restart():
    world = simulation(200)
    announced_at: dict[str, float] = {}
    pass_on = world.broker.on_message

    def record_announcement(topic: str, payload: bytes) -> None:
        route = topics.parse(topic)
        if route.kind == topics.CONTROL and isinstance(messages.decode(payload), Announce):
            announced_at.setdefault(route.sender, world.kernel.now)
        pass_on(topic, payload)

    world.broker.on_message = record_announcement
    world.kernel.run(10.0)
    assert len(announced_at) == 201
    announced_at.clear()
    world.inject(Schedule([Fault(0.0, "restart_broker", "", 3.0)]))
    world.kernel.run(40.0)
    assert all(node["state"] == "online" for node in world.coordinator.request("node.list").body["nodes"])
    busiest = max(Counter(int(at / 0.25) for at in announced_at.values()).values())
    assert busiest <= 50, "more than a quarter of the fleet in a quarter of a second"
    assert max(announced_at.values()) < 25.0


def limit_memory(world: Simulation, **megabytes: int) -> None:
    """Give nodes so little memory, before they come up. node_1 is node-1."""
    for name, size in megabytes.items():
        node = world.nodes[name.replace("_", "-")]
        node.profile = replace(node.profile, memory_bytes=size * 1_000_000, memory_free_bytes=size * 1_000_000)


def test_a_job_that_fits_nowhere_says_what_it_needs_and_what_there_is():
    world = simulation(3)
    limit_memory(world, node_1=512, node_2=256, node_3=128, cloud_1=400)
    job = world.submit({**chaos.JOB, "resources": {"memory_mb": 900}})
    world.kernel.run(60.0)
    status = world.status(job)
    assert status["state"] == "waiting_nodes"
    assert "needs 900 MB, largest free is 512 MB on node-1" in status["line"]
    assert status["waits"][0]["since_s"] > 50
    reply = world.coordinator.request("job.cancel", job=job)
    assert reply.body["state"] == "cancelled"


def test_jobs_that_want_the_same_nodes_queue_in_order_and_show_why():
    world = simulation(2)
    first, second, third = (world.submit({**chaos.JOB, "name": name}) for name in ("one", "two", "three"))
    world.kernel.run(world.kernel.now + 2.0)
    assert world.status(first)["state"] == "running"
    waiting = world.status(second)
    assert (waiting["state"], waiting["line"]) == ("queued", "queued: node-1, node-2, cloud-1 busy with one")
    assert waiting["waits"][0]["since"] > 0
    assert world.run(third, 200.0)["state"] == "finished"
    ended = [world.status(job)["ended_at"] for job in (first, second, third)]
    assert ended == sorted(ended)


def test_a_slow_receiver_does_not_slow_the_others_and_piles_nothing_up():
    def run(slow: bool, **job: Any) -> tuple[float, int, list[int]]:
        world = simulation(3)
        if slow:
            world.nodes["node-3"].port.link = LinkModel(up_bytes_s=300.0, down_bytes_s=300.0, latency_s=1.0)
        name = world.submit({**chaos.JOB, **job})
        blob_bytes = [0]

        def sample_memory() -> None:
            hosts = [
                worker.core.host
                for node in world.nodes.values()
                for worker in node.workers.values()
                if worker.core.host
            ]
            blob_bytes.extend(host.refs.blobs.size_bytes for host in hosts)

        status = world.run(name, 600.0, sample_memory)
        assert status["state"] == "finished"
        assert len(blob_bytes) > 10, "no host was looked at"
        return status["wall_s"], max(blob_bytes), [record["updates"] for record in status["history"]]

    baseline_s, _, _ = run(slow=False)
    took_s, blob_bytes, updates = run(slow=True, stragglers={"quorum": 0.6, "deadline_s": 3.0})
    assert updates.count(2) >= len(updates) - 1, "rounds close without the node that cannot keep up"
    assert took_s < 4 * baseline_s + 8 * 3.0
    assert blob_bytes < chaos.MAX_HOST_BYTES
