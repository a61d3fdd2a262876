"""A node with a read-only disk in a simulated fleet."""

from __future__ import annotations

from support.rollouts import RolloutWorld, on_all_nodes


def test_it_keeps_its_version_across_a_crash_holds_no_rollout_up_and_catches_up_later():
    world = RolloutWorld("node-1")
    agent = world.nodes["node-3"].core
    agent.on_read_only_disk("it is read-only", world.kernel.now)
    world.wait(10.0)
    assert world.roll_out().wait_until_settled().phase == "done"
    world.inject_fault("kill_worker", "node-3", 0.0)
    world.wait(900.0)
    assert world.answering_versions() == {**on_all_nodes(2), "node-3": 1}
    agent.on_read_only_disk(None, world.kernel.now)
    world.wait_until(lambda: world.answering_versions() == on_all_nodes(2))
