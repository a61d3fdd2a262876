"""Evaluation on a data node for a root without torch: placement, equal metrics, and an evaluator that is lost, silent
or hostile.
"""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Command, Delivered, Event, Send
from fog_learning.protocols.evaluator.descriptor import Evaluator
from fog_learning.protocols.evaluator.remote import EvaluationResult
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import OpenBackend, torch_backend
from fog_sim.faults import Fault, FaultKind, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from support.shares import shares_backend

ON_DATA_NODE = {"by": "data_node"}


def spec_of(method: str = "fedavg", rounds: int = 3, **evaluation: Any) -> dict[str, Any]:
    common = {"name": "j", "model": {"name": "mlp", "hidden": [4]}, "data": {"name": "digits"}}
    return {
        **common,
        "method": {"name": method, "local_steps": 1},
        "train": {"rounds": rounds},
        "evaluation": evaluation,
    }


def fleet(
    backend: OpenBackend = shares_backend, without_torch: tuple[str, ...] = ("cloud-1",), **facts: Any
) -> Simulation:
    world = Simulation(3, chaos.SLOW, backend, seed=1)
    for name in without_torch:
        node = world.nodes[name]
        node.profile = replace(node.profile, torch=False, **facts)
    return world


def places(world: Simulation) -> dict[str, str]:
    return {assignment.task: assignment.node for assignment in world.coordinator.core.job_table["j"].job.assignments}


def accuracies(world: Simulation, spec: dict[str, Any], *faults: Fault) -> list[float | None]:
    job = world.submit(spec)
    world.inject(Schedule(list(faults)))
    status = world.run(job, 600.0)
    assert (status["state"], len(status["history"])) == ("finished", spec["train"]["rounds"]), status["line"]
    return [record.get("accuracy") for record in status["history"]]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fedavg", "fog", "gossip"])
def test_a_data_node_evaluates_as_the_root_would(method: str):
    here, there = fleet(torch_backend, ()), fleet(torch_backend)
    default, remote = accuracies(here, spec_of(method)), accuracies(there, spec_of(method, **ON_DATA_NODE))
    assert None not in remote
    assert remote[-1] == default[-1] and (
        method == "gossip" or remote == default
    )  # a peer hands out the model that it has when it is asked
    assert here.coordinator.results == there.coordinator.results
    assert places(there) == {**places(here), "rater": "node-1"}


def test_a_node_without_torch_neither_trains_nor_evaluates():
    world = fleet(without_torch=("cloud-1", "node-1"))
    accuracies(world, spec_of())
    assert set(places(world).values()) == {"node-2", "node-3"}
    world = fleet(without_torch=("node-1", "node-2", "node-3"))
    assert "has no torch, which trainer needs" in world.run(world.submit(spec_of()), 5.0)["line"]


def test_a_light_server_fits_where_torch_would_not():
    world = fleet(memory_bytes=100_000_000, memory_free_bytes=100_000_000)
    accuracies(
        world, {**spec_of(**ON_DATA_NODE), "placement": {"tier": ["cloud"], "roles": {"rater": {"names": ["node-3"]}}}}
    )
    assert (places(world)["server"], places(world)["rater"]) == ("cloud-1", "node-3")


@pytest.mark.parametrize(
    ("kind", "node"),
    [("kill_agent", "node-1"), ("leave", "node-1"), ("kill_worker", "node-1"), ("kill_worker", "cloud-1")],
)
def test_evaluations_survive_failures_of_the_evaluator_and_the_root(kind: FaultKind, node: str):
    spec = {**spec_of(rounds=12, **ON_DATA_NODE), "stragglers": {"quorum": 0.5}}
    assert None not in accuracies(fleet(), spec, Fault(8.0, kind, node, 1e4))


@pytest.mark.parametrize(
    "answer",
    [
        {"request_id": (0, 0), "metrics": {"accuracy": 1.0}},
        {"metrics": {"accuracy": 7.0}},
        {"metrics": {"error/0": -1.0}},
        {"reason": "no"},
    ],
)
def test_a_hostile_evaluator_costs_only_the_evaluations(answer: dict[str, Any], monkeypatch: pytest.MonkeyPatch):
    def step(evaluator: Evaluator, event: Event, now: float) -> list[Command]:
        return (
            [Send(event.sender, EvaluationResult(**{"request_id": event.message.request_id, **answer}))]
            if isinstance(event, Delivered)
            else []
        )

    monkeypatch.setattr(Evaluator, "step", step)
    assert set(accuracies(fleet(), spec_of(rounds=12, wait_s=30, **ON_DATA_NODE))) == {None}


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"method": {"name": "fcddt", "cut": 1}}, "evaluates only at its root"),
        ({"data": {"name": "digits", "local": True}}, "its own data only"),
        ({"evaluation": {"where": "none", **ON_DATA_NODE}}, "only where: central"),
    ],
)
def test_jobs_that_cannot_have_a_remote_evaluator_are_refused(changes: dict[str, Any], reason: str):
    with pytest.raises(ConfigError, match=reason):
        job_from({**spec_of(**ON_DATA_NODE), **changes})


@pytest.mark.slow
def test_the_fault_campaign_finds_no_violation_with_a_remote_evaluator():
    scenarios = tuple(
        replace(each, job={**each.job, "evaluation": ON_DATA_NODE})
        for each in (chaos.STAR, chaos.LATE, chaos.UPWARDS, chaos.RING_GOSSIP)
    )
    assert [
        (outcome.seed, outcome.violations)
        for outcome in chaos.campaign(0, 60, scenarios=scenarios)
        if outcome.violations
    ] == []


@pytest.mark.parametrize("method", ["fedavg", "fog", "gossip"])
def test_a_stopped_job_shows_the_rounds_whose_evaluation_is_still_pending(method: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Evaluator, "step", lambda *_: [])
    world, saved = fleet(torch_backend), {0}
    world.on_checkpoint = lambda node, record, replica: saved.add(
        record.label if node == "cloud-1" and not replica else 0
    )
    job = world.submit(spec_of(method, rounds=100, wait_s=100, **ON_DATA_NODE))
    world.kernel.run(100.0, lambda: 4 in saved)
    world.coordinator.request("job.stop", job=job)
    assert [record["round"] for record in world.run(job, 600.0)["history"]][:4] == [1, 2, 3, 4]
