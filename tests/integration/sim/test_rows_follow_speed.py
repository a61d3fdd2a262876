"""The plan for the rows follows the speed of the nodes: the slow node changes in the middle of a job."""

from __future__ import annotations

from typing import Any, Final

from fog_learning.protocols.offload.movement.costs import flows_by_pair
from fog_sim.costs import torch_backend
from fog_sim.links import Fleet, LinkModel, NodeModel
from fog_sim.world import Simulation

NODES: Final = 4
CHANGE, ROUNDS = 10, 20
WINDOWS: Final = 5
"""Rounds after which the flows have followed; there is a plan in each."""
FLEET = Fleet(
    link=LinkModel(up_bytes_s=1e7, down_bytes_s=1e7, latency_s=0.005), node=NodeModel(flops=2e5, op_overhead_s=1e-3)
)
SPEC: Final[dict[str, Any]] = {
    "name": "rows",
    "method": {"name": "network_aware", "local_steps": 3},
    "model": {"name": "mlp", "hidden": [8]},
    "data": {"name": "digits", "arrive": {"intervals": 3 * ROUNDS, "rate": "steady"}},
    "train": {"rounds": ROUNDS},
    "evaluation": {"where": "none"},
    "privacy": {"share_samples": True},
}


def test_rows_leave_the_node_that_is_slow_now():
    world = Simulation(NODES, FLEET, torch_backend, seed=1)
    world.nodes["node-1"].slowness = 4.0
    name, changed = world.submit(SPEC), 0

    def look() -> None:
        nonlocal changed
        newest = world.coordinator.core.job_table[name].history.newest_round
        if not changed and newest >= CHANGE:
            changed = newest
            world.nodes["node-1"].slowness, world.nodes["node-2"].slowness = 1.0, 4.0

    status = world.run(name, 900.0, look)
    assert status["state"] == "finished", status["line"]
    rounds = world.coordinator.core.job_table[name].history.rounds

    def sent(first: int, last: int) -> list[float]:
        """Rows by the slot of their sender, in these rounds."""
        flows = [
            flow for number in range(first, last + 1) for flow in flows_by_pair(rounds[number].record.numbers).items()
        ]
        return [sum(rows for (sender, _), rows in flows if sender == slot) for slot in range(NODES)]

    arrived = sum(rounds[number].record.examples for number in range(3, changed + 1)) / NODES
    assert sent(3, changed)[0] > 0.8 * arrived and not any(sent(3, changed)[1:])
    followed = changed + WINDOWS
    assert followed < ROUNDS - 2
    arrived = sum(rounds[number].record.examples for number in range(followed, ROUNDS)) / NODES
    assert sent(followed, ROUNDS - 1)[1] > 0.8 * arrived
    assert not any(rows for slot, rows in enumerate(sent(followed, ROUNDS - 1)) if slot != 1)
