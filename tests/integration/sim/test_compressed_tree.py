"""A compressed tree on real hosts: checkpoint replicas hold no models, and tasks can still resume from them."""

from __future__ import annotations

from typing import Any

import pytest

from fog_learning.compression.messages import MAX_KEPT_CHANGES
from fog_sim.costs import nominal_costs
from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles.compressed_tree import CodedTreeOracle
from support.few import tiered_cases


@pytest.mark.parametrize(("role", "at"), tiered_cases([("aggregator", 3), ("server", MAX_KEPT_CHANGES + 3)], 1, 1))
def test_a_task_whose_node_is_lost_resumes_from_its_replica_and_reports_its_lost_residual(role: str, at: int):
    oracles: list[CodedTreeOracle] = []

    def backend(job: Any, slots: dict[str, int], roster_size: int) -> Any:
        oracles.append(CodedTreeOracle(job, slots, roster_size))
        return oracles[-1], nominal_costs(job, 256)

    world = Simulation((*chaos.CAMPUS, chaos.CLOUD_2), chaos.SITES, backend, seed=1)
    name = world.submit({**chaos.CODED_TREE_JOB, "train": {"rounds": at + 4}, "stragglers": {}})
    while (status := world.run(name, 1.0))["round"] < at:
        assert world.kernel.now < chaos.LIMIT_S
    world.inject(
        Schedule(
            [Fault(0.0, "power_loss", next(task["node"] for task in status["tasks"] if task["role"] == role), 10_000.0)]
        )
    )
    status = world.run(name, chaos.LIMIT_S)
    assert status["state"] == "finished", status["line"]
    assert oracles[-1].verify(status, world.coordinator.results[name], range(6)) == ([], True, frozenset(), frozenset())
    assert "lost_norm" not in status["history"][at - 2] and status["history"][-1]["lost_norm"] > 0
