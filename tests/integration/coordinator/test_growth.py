"""The coordinator's work for a node does not grow with the fleet. Work is counted in lines of Python that run."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import pytest
from bench.scale.agents import JOB, make_stand_in_agents
from bench.scale.virtual_fleet import VirtualTimeFleet

from fog_common.bus.base import Connected
from fog_common.wire.control.messages import Heartbeat
from support.serving import ServingWorld

FEW, MANY = 20, 100
BUDGETS = {"bytes": 10**12, "node_bytes": 10**12, "node_cpu_s": 1e6, "node_joules": 1e9}


class LineCount:
    """A meter of VirtualTimeFleet: it counts from each odd call to the next call."""

    def __init__(self) -> None:
        self._lines, self._counting, self._previous_tracer = 0, False, sys.gettrace()

    def __call__(self) -> float:
        self._counting = not self._counting
        sys.settrace(self._count if self._counting else self._previous_tracer)
        return self._lines

    def _count(self, *event: Any) -> Any:
        self._lines += 1
        return self._count


def lifecycle_costs(nodes: int, method: str) -> dict[str, float]:
    """Costs that should be the same at any size."""
    fleet = VirtualTimeFleet(nodes, LineCount())

    def work(act: Callable[[], object]) -> float:
        before = fleet.coordinator_work
        act()
        return fleet.coordinator_work - before

    costs = {
        "gathering": fleet.coordinator_work / nodes,
        "submit": work(lambda: fleet.submit(method, budgets=BUDGETS)) / nodes,
        "start": work(fleet.run_until_training) / nodes,
        "sweep": work(lambda: fleet.run(1.0)),  # all have just sent a heartbeat
        "announcement": work(lambda: (fleet.deliver_to_agent("node-00007", Connected()), fleet.run(2.5))),
        "heartbeats": work(lambda: fleet.run(2.5)) / nodes,
        "nodes": work(lambda: fleet.ask("node.list")) / nodes,
        "status": work(lambda: fleet.ask("job.status", job=JOB)) / nodes,
        "move": work(
            lambda: (
                fleet.ask("node.drain", node=fleet.core.job_table[JOB].job.assignment_of("server").node),
                fleet.run(0.2),
            )
        )
        / nodes,
        "end": work(fleet.finish) / nodes,
        "journal": fleet.counts["journal"] / nodes,
    }
    assert fleet.core.validate_state() == []
    return costs


@pytest.mark.parametrize("method", ["fedavg", "fog"])
def test_a_node_costs_the_same_in_a_job_of_any_size(method: str, monkeypatch: pytest.MonkeyPatch):
    VirtualTimeFleet(2).submit(method)  # imports it
    costs = []
    for nodes in (FEW, MANY):
        monkeypatch.setattr("bench.scale.agents.SITE_NODES", nodes // 2)
        costs.append(lifecycle_costs(nodes, method))
    few, many = costs
    assert {name: (few[name], many[name]) for name in few if many[name] > 1.1 * few[name]} == {}


def test_nodes_that_connect_together_join_in_one_view():
    fleet = VirtualTimeFleet(4)
    fleet.submit("fedavg", data={"name": "digits", "local": True})
    fleet.run_until_training()
    job = fleet.core.job_table[JOB].job
    view = job.view
    for agent in make_stand_in_agents(30, fleet.now)[5:]:
        fleet.agents[agent.core.node] = agent
        fleet.deliver_to_agent(agent.core.node, Connected())
    fleet.run_until_training()
    assert (len(job.roster), job.view) == (30, view + 2), "one view with their assignments, one in which they are live"
    assert fleet.core.validate_state() == []


def test_a_node_costs_the_same_in_a_rollout_of_any_size():
    costs = []
    for nodes in (4, 16):
        world, meter = ServingWorld(nodes).serve(), LineCount()
        world.request("rollout.start", job="s", model=world.add_model(b"second"), policy={"canary": 0.5})
        world.wait(8.0)
        core, now = world.coordinator.core, world.kernel.now
        node = core.node_table.get(core.job_table["s"].job.roster[0])
        meter()
        core.on_heartbeat(now, Heartbeat(node.node, node.nonce, node.desired_number, tuple(node.workers.values())))
        heartbeat = meter()
        meter()
        core.rollout_controller.sweep(now + 1.0)
        costs.append((heartbeat, (meter() - heartbeat) / nodes))
    assert all(10 < many <= 1.1 * few for few, many in zip(*costs, strict=True)), costs


def test_the_benchmarks_count_the_empty_heartbeats_of_idle_nodes_too():
    fleet = VirtualTimeFleet(FEW, lambda: 0.0)
    before = fleet.counts["heartbeats"]
    fleet.run(100.0)
    assert (fleet.counts["heartbeats"] - before) / len(fleet.agents) == pytest.approx(100 / 5, rel=0.1)
