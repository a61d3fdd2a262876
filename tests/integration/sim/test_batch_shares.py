"""A node that `train.batch_shares` names takes the same steps on smaller batches, and its update counts in full."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace
from torch import nn

from fog_common.errors import ConfigError
from fog_coordinator.planning import planner
from fog_coordinator.planning.training_cost import compute_s
from fog_learning.features.batch_shares import min_batch_share
from fog_learning.job.batch_rows import batch_rows, calm_lr
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import Train
from fog_learning.training.backends.batch_order import BatchOrder
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.local import run_local
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation
from support.backends import JOB, backend_for, initial_weights_of
from support.learner_jobs import learner_spec

NODES = [NodeSpec("fast", "edge", "site-1"), NodeSpec("slow", "thing", "site-1")]
SHARES = {"batch_shares": {"slow": 0.25}}
FEDERATED = {"evaluation": {"where": "federated"}}


def spec(method: str = "fedavg", train: dict[str, Any] | None = None, **sections: Any) -> dict[str, Any]:
    return {
        "name": "a",
        "method": {"name": method},
        "model": {"name": "mlp", "hidden": [8]},
        "data": {"train_limit": 200},
        "nodes": {"select": {"names": ["fast", "slow"]}},
        "train": {"rounds": 2, **(train or {})},
        **sections,
    }


@pytest.fixture
def batches(monkeypatch: pytest.MonkeyPatch) -> dict[int, list[list[int]]]:
    """The rows of every batch that each slot has drawn."""
    drawn: dict[int, list[list[int]]] = {}
    indices = BatchOrder.indices

    def record(order: BatchOrder, slot: int, *arguments: Any) -> Any:
        rows = indices(order, slot, *arguments)
        drawn.setdefault(slot, []).append(rows.tolist())
        return rows

    monkeypatch.setattr(BatchOrder, "indices", record)
    return drawn


@pytest.mark.parametrize(
    ("method", "sections"),
    [
        ("fedavg", {}),
        ("fedavg", {"rounds": {"mode": "async", "buffer": 2}}),
        ("fog", {}),
        ("gossip", {}),
        ("fedper", FEDERATED),
        ("ditto", FEDERATED),
        ("per_fedavg", FEDERATED),
    ],
)
def test_only_the_named_node_trains_on_smaller_batches(method, sections, batches):
    run_local(job_from(spec(method, SHARES, **sections)), NODES)
    fast, slow = (Counter(map(len, batches[slot])) for slot in (0, 1))
    assert fast[8] == 0 and fast[32] >= 20
    assert slow[8] >= 20 and slow[8] + slow[32] == fast[32]  # per_fedavg adapts on full batches to evaluate


@pytest.mark.parametrize("method", ["fedavg", "fog", "gossip"])
def test_the_last_tenth_of_the_rounds_has_full_batches(method, batches):
    run_local(job_from(spec(train={"rounds": 10, **SHARES}) | {"method": {"name": method, "local_steps": 1}}), NODES)
    assert [len(batch) for batch in batches[1][-10:]] == [8] * 9 + [32]


def test_epochs_give_the_same_steps_and_weight_and_the_batches_come_to_all_rows(batches):
    backend = backend_for(replace(JOB, train=Train(local_epochs=1)))
    inputs = {"weights": initial_weights_of(backend)}
    full = backend.run("train", "t0", inputs, {"round": 1, "steps": 1})[1]
    batches.clear()
    for number in (1, 2, 3, 4):
        metrics = backend.run("train", "t0", inputs, {"round": number, "steps": 1, "batch_share": 0.25})[1]
        assert (metrics["steps"], metrics["examples"]) == (full["steps"], full["examples"])
    assert {row for batch in batches[0] for row in batch} == set(range(int(full["examples"])))


@pytest.mark.parametrize(
    ("size", "layer", "rows"), [(32, nn.ReLU(), 1), (32, nn.BatchNorm1d(2), 8), (4, nn.BatchNorm2d(2), 4)]
)
def test_batch_norm_keeps_enough_rows(size, layer, rows):
    assert batch_rows(size, 0.01, nn.Sequential(layer)) == rows


@pytest.mark.parametrize(("lr", "momentum", "expected"), [(0.1, 0.0, 0.1), (0.3, 0.0, 0.2), (0.1, 0.9, 0.05)])
def test_small_batches_lower_only_a_high_learning_rate(lr, momentum, expected):
    assert calm_lr(lr, momentum, 0.25) == pytest.approx(expected)


def test_the_plan_and_the_simulator_keep_the_fixed_cost_of_a_step():
    job = job_from(spec(train=SHARES))
    phase = planner.requirement_options(job, 2)[0].cycle[0]
    costs = torch_backend(job, {"t0": 0, "t1": 1}, 2)[1]
    planned = compute_s(phase, NodeProfile("slow", None)) / compute_s(phase, NodeProfile("fast", None))
    simulated = costs.flops("train", {"steps": 10, "batch_share": 0.25}) / costs.flops("train", {"steps": 10})
    assert 0.25 < simulated < 0.3
    assert simulated <= planned < 1


def test_a_share_shortens_the_simulated_rounds():
    def seconds(shares: dict[str, float]) -> float:
        world = Simulation(NODES, PRESETS["lan"], torch_backend)
        status = world.run(world.submit(spec(train={"batch_size": 2**19, "batch_shares": shares})), 3600.0)
        return status["history"][-1]["wall_s"]

    assert seconds({"slow": 0.25, "fast": 0.25}) < seconds({}) / 2


@pytest.mark.parametrize(
    "job",
    [
        spec("centralized", privacy={"share_samples": True}),
        spec("fmtl", {"rounds": 30}, **FEDERATED),
        spec(model={"name": "ridge"}) | {"train": {}},
        spec(privacy={"dp": {"epsilon": 4}}),
        spec("network_aware", privacy={"share_samples": True}, data={"arrive": {"intervals": 20}}),
    ],
)
def test_a_job_that_cannot_use_shares_gets_none_and_may_name_none(job):
    assert min_batch_share(job_from(job)) == 1
    with pytest.raises(ConfigError, match=r"train\.batch_shares: .*remove"):
        job_from(job | {"train": job["train"] | SHARES})


def test_a_learner_is_told_its_share():
    job = learner_spec("linear:Told", train={"rounds": 1, **SHARES}, nodes=spec()["nodes"])
    assert run_local(job_from(job), NODES).weights["bias"] == pytest.approx((200 * 1 + 250 * 0.25) / 450)
