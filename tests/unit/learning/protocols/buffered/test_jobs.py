"""Jobs with asynchronous rounds: what is refused, the update rule, the replay of the order, the plan."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from fog_common.errors import ConfigError, OpError
from fog_common.runtime.checkpoints.closed_rounds import ROUNDS_PER_PAGE, ClosedRounds
from fog_common.runtime.machine import RoundRecord
from fog_common.runtime.replicas.deltas import replica_of
from fog_common.transfer.blobs import MemoryBlobs
from fog_coordinator.planning.training_cost import buffer_period, sampled_period
from fog_learning.compression.error_feedback import Residual
from fog_learning.core.arrays import Arrays
from fog_learning.core.registry import plan_of
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.protocols.buffered.costs import traffic
from fog_learning.protocols.buffered.ops import advance, difference
from fog_learning.validation.job_reader import job_from
from fog_sim.replay import replay
from fog_testkit.campaigns.oracles.buffered import MODEL_SIZE, BufferedOracle, CodedBufferedOracle, counting_violations
from support.backends import backend_for, initial_weights_of
from support.few import tiered_cases
from support.inline import InlineRun

PLAIN = {
    "name": "a",
    "method": {"name": "fedavg", "local_steps": 2},
    "model": {"name": "mlp", "hidden": [8]},
    "evaluation": {"where": "none"},
}
TWO = {"mode": "async", "buffer": 2}


def job(**sections: Any) -> JobFile:
    return job_from({**PLAIN, "rounds": TWO, **sections})


@pytest.mark.parametrize(
    ("sections", "text"),
    [
        ({"method": {"name": "gossip"}}, "rounds: method gossip"),
        ({"rounds": {**TWO, "buffer": 1}}, "rounds.server_lr: with buffer: 1"),
        ({"rounds": 30}, "rounds: "),
        ({"nodes": {"count": 1}}, "rounds.buffer: 2 updates of different nodes"),
        ({"aggregation": "median"}, "rounds.buffer: median compares at least 3"),
        (
            {
                "method": {"name": "fedavg", "server_optimizer": "momentum", "server_lr": 1.0},
                "rounds": {**TWO, "buffer": 1},
            },
            "rounds.server_lr: with buffer: 1",
        ),
        ({"method": {"name": "fedavg", "server_lr": 0.5}}, "method.server_lr: .*only server_optimizer"),
        ({"stragglers": {"late": "accept"}}, "stragglers.late: with `rounds"),
        ({"compression": {"up": "sign"}}, "compression.up: with `rounds"),
        ({"compression": {"up": {"topk": 0.1}}, "aggregation": "krum"}, "compression.up: krum compares"),
        (
            {"participation": {"count": 2, "by": "importance"}},
            "participation.by: importance divides .* depends on the nodes' speeds",
        ),
        ({"data": {"shared": {"part": 0.1}}}, "data.shared: with `rounds"),
    ],
)
def test_keys_that_do_not_work_with_asynchronous_rounds_are_refused_by_name(sections: dict[str, Any], text: str):
    with pytest.raises(ConfigError, match=text):
        job(**sections)


def test_only_an_asynchronous_job_has_a_rounds_section_in_its_spec():
    assert "rounds" not in job_spec(job_from(PLAIN)) and job_from(job_spec(job())) == job()


def test_the_model_is_that_of_the_formula_and_of_the_replay_bit_for_bit():
    spec = job(rounds={**TWO, "server_lr": 0.7}, train={"rounds": 10}, data={"partition": {"kind": "dirichlet"}})
    backend = backend_for(spec)
    run = InlineRun(spec, backend, 4)
    run.order_rng = Random(1)
    run.run()
    orders = [run.closed_rounds[number].order for number in range(1, 11)]
    models = [initial_weights_of(backend)]
    for version, order in enumerate(orders):
        total, rows = dict.fromkeys(models[0], 0.0), 0.0
        for slot, local_round, base in order:
            trained, measured = backend.run(
                "train", "", {"weights": models[base]}, {"slot": slot, "round": local_round, "steps": 2}
            )
            share, rows = measured["examples"] / (1 + version - base) ** 0.5, rows + measured["examples"]
            total = {
                name: value + share * (trained["weights"][name] - models[base][name]) for name, value in total.items()
            }
        models.append(type(models[0])({name: models[-1][name] + 0.7 * value / rows for name, value in total.items()}))
    assert max(record.numbers["most_staleness"] for record in run.closed_rounds.values()) > 1
    assert all(torch.allclose(run.weights()[name], tensor, atol=1e-5) for name, tensor in models[-1].items())
    assert backend.encode(replay(spec, backend, orders)) == backend.encode(run.weights())


@pytest.mark.thorough
@pytest.mark.parametrize("seed", tiered_cases(range(5), 1, 3))
@pytest.mark.parametrize(
    "compression",
    [None, {"up": {"ternary": 0.1}}, {"up": {"topk": 0.1}, "down": "union"}, {"up": {"quantize": 2}, "down": "none"}],
)
def test_in_any_order_and_with_restarts_an_update_counts_once_or_is_refused(
    compression: dict[str, Any] | None, seed: int
):
    assert violations(compression, seed) == []


@pytest.mark.thorough
@pytest.mark.parametrize("seed", tiered_cases(range(6), 1, 2))
@pytest.mark.parametrize("compression", [None, {"up": {"ternary": 0.1}}])
def test_with_sampling_and_restarts_the_nodes_evaluate_the_model_of_each_round(
    compression: dict[str, Any] | None, seed: int
):
    participation = {"count": 1 + seed % 3, "by": ("random", "fair", "fast")[seed // 2]}
    assert (
        violations(compression, seed, participation=participation, evaluation={"where": "federated", "every": 2}) == []
    )


@pytest.mark.thorough
@pytest.mark.parametrize("compression", [None, {"up": {"ternary": 0.3}}])
def test_a_federated_evaluation_is_that_of_all_held_out_rows(compression: dict[str, Any] | None):
    spec = job(
        train={"rounds": 4}, evaluation={"where": "federated", "every": 2, "keep_every": 2}, compression=compression
    )
    backend = backend_for(spec)
    run = InlineRun(spec, backend, 4)
    run.run()
    kept = run.values["server", run.machines["server"].kept_models()[2].name]  # type: ignore[union-attr]
    for number, weights in ((2, kept), (4, run.weights())):
        parts = [backend.run("evaluate_local", "", {"weights": weights}, {"slot": slot})[1] for slot in range(4)]
        loss = np.average([part["loss"] for part in parts], weights=[part["examples"] for part in parts])
        assert run.closed_rounds[number].numbers["rated_loss"] == pytest.approx(loss, rel=1e-12)
    assert "accuracy" not in run.closed_rounds[3].numbers


@pytest.mark.thorough
@pytest.mark.parametrize("compression", [None, {"up": {"ternary": 0.05}}])
@pytest.mark.parametrize(
    "more",
    [
        {},
        {"method": {"name": "fedper", "head": ["fc1"], "local_steps": 2}, "adaptation": {"held_out": 1, "steps": [0]}},
    ],
)
def test_the_formula_gives_the_bytes_of_a_job_that_samples_and_evaluates(
    compression: dict[str, Any] | None, more: dict[str, Any]
):
    sections = {
        "evaluation": {"where": "federated", "every": 2},
        "participation": {"count": 3},
        "compression": compression,
    }
    spec = job(model={"name": "mlp", "hidden": [128]}, train={"rounds": 8}, **sections, **more)
    backend = backend_for(spec)
    run = InlineRun(spec, backend, 4)
    run.run()
    count = traffic(spec, plan_of(spec)[1], backend.models.spec, list(run.closed_rounds.values()), None)
    assert count is not None and count.formula_bytes == pytest.approx(sum(run.sent_bytes.values()), rel=0.1)


@pytest.mark.parametrize("optimizer", ["momentum", "adam", "yogi"])
def test_a_server_optimiser_takes_the_damped_mean_as_its_gradient_through_restarts(optimizer: str):
    method = {"name": "fedavg", "server_optimizer": optimizer, "server_lr": 0.3, "beta1": 0.5}
    spec = job(method=method, rounds={**TWO, "server_lr": 0.7}, train={"rounds": 6})
    oracle = BufferedOracle(spec, {}, 4)
    run = InlineRun(spec, oracle, 4)
    while 3 not in run.closed_rounds:
        run.step()
    run.rejoin("server")
    run.run()
    models, m, v = [np.zeros(MODEL_SIZE)], 0.0, 1e-6
    for version in range(6):
        order = run.closed_rounds[version + 1].order
        goals = [
            np.random.default_rng([slot, local_round]).standard_normal(MODEL_SIZE, np.float32)
            for slot, local_round, _ in order
        ]
        damped = [
            (goal - models[base]) / 16 / (1 + version - base) ** 0.5
            for goal, (_, _, base) in zip(goals, order, strict=True)
        ]
        delta = 0.7 * np.average(damped, axis=0, weights=[oracle.count_rows(slot) for slot, _, _ in order])
        m = 0.5 * m + (delta if optimizer == "momentum" else 0.5 * delta)
        v = 0.99 * v + 0.01 * delta**2 if optimizer == "adam" else v - 0.01 * delta**2 * np.sign(v - delta**2)
        models.append(models[-1] + 0.3 * (m if optimizer == "momentum" else m / (np.sqrt(v) + 1e-3)))
    np.testing.assert_allclose(run.weights()["w"], models[-1], atol=1e-4)
    assert oracle.encode(
        replay(spec, oracle, [run.closed_rounds[number].order for number in range(1, 7)])
    ) == oracle.encode(run.weights())


def test_the_oracle_finds_a_refused_update_that_does_not_return_to_the_residual(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Residual, "apply_receipt", lambda self, receipt: None)
    assert "differ from what was computed" in violations({"up": {"ternary": 0.1}}, 0)[0]


def violations(compression: dict[str, Any] | None, seed: int, **sections: Any) -> list[str]:
    """Return the violations in a job whose messages overtake each other, whose tasks restart, and whose server rolls
    back.
    """
    spec = job(rounds={**TWO, "max_staleness": 1 + seed % 4}, train={"rounds": 12}, compression=compression, **sections)
    oracle, rng = (CodedBufferedOracle if compression else BufferedOracle)(spec, {}, 5), Random(seed)
    run = InlineRun(spec, oracle, 5)
    run.order_rng = rng
    while run.finished is None:
        run.step()
        if "server" in run.records and run.finished is None and rng.random() < 0.02:
            labels = sorted(run.checkpoints["server"])
            if len(labels) > 1 and rng.random() < 0.5:  # the replica lacks the newest checkpoint
                del run.checkpoints["server"][labels.pop()]
                run.records["server"] = replica_of(run.checkpoints["server"][labels[-1]])
            run.rejoin("server")
        elif run.records and run.finished is None and rng.random() < 0.02:
            run.rejoin(rng.choice(sorted(run.records)))
    history = [
        {"order": run.closed_rounds[number].order, **run.closed_rounds[number].numbers} for number in range(1, 13)
    ]
    return oracle.verify({"history": history}, bytes(oracle.encode(run.weights())), ()).violations


@pytest.mark.parametrize(
    ("orders", "text"),
    [
        ([[(0, 1, 0)], [(0, 1, 1)]], "counts after turn 1"),
        ([[(0, 1, 0)], [(0, 3, 1)]], "has lost an update"),
        ([[(0, 1, 0)], [(0, 2, 1)], [(1, 1, 0)]], "is of version 0"),
    ],
)
def test_the_oracle_finds_a_miscounted_update(orders: list[list[tuple[int, int, int]]], text: str):
    settings = job(rounds={**TWO, "max_staleness": 1}).rounds
    assert settings is not None
    (violation,) = counting_violations(settings, orders)
    assert text in violation


@pytest.mark.thorough
def test_a_job_that_compresses_learns_with_a_tenth_of_the_bytes():
    sent, accuracy = [], []
    for compression in (None, {"up": {"ternary": 0.05}}):
        method = {"name": "fedavg", "local_steps": 10}
        spec = job(
            method=method,
            model={"name": "mlp", "hidden": [32]},
            train={"rounds": 30},
            evaluation={"every": 30},
            compression=compression,
        )
        run = InlineRun(spec, backend_for(spec), 4)
        accuracy.append(run.run().numbers["accuracy"])
        sent.append(sum(run.sent_bytes.values()))
    assert sent[1] < sent[0] / 10 and accuracy[1] > accuracy[0] - 0.05 > 0.85


def test_running_statistics_are_averaged_and_a_robust_rule_leaves_an_outlier_out():
    backend: Any = SimpleNamespace(untrained_tensors=frozenset({"variance"}))

    def model(weight: float, variance: float) -> Arrays:
        return Arrays({"w": np.full(3, weight, np.float32), "variance": np.full(3, variance, np.float32)})

    changes = [
        difference(backend, "", {"trained": model(1 + change_size, 0.5), "base": model(1, 9)}, {})[0]["change"]
        for change_size in (2, 4, 3e38)
    ]
    inputs = {"weights": model(10, 0.1), **{f"add{i}": change for i, change in enumerate(changes)}}
    numbers: dict[str, Any] = {
        "byzantine": 0,
        "clip": 0.0,
        "n0": 1,
        "n1": 3,
        "n2": 90,
        "factor0": 1.0,
        "factor1": 0.25,
        "factor2": 2.0,
    }
    assert (
        advance(backend, "", inputs, {**numbers, "rule": "mean", "updates": 2})[0]["weights"].encode()
        == model(11.25, 0.5).encode()
    )
    with np.errstate(all="ignore"):
        assert (
            advance(backend, "", inputs, {**numbers, "rule": "median", "updates": 3, "factor2": 1.0})[0][
                "weights"
            ].encode()
            == model(12, 0.5).encode()
        )
        with pytest.raises(OpError, match=r"w is not finite .* lower rounds\.server_lr"):
            advance(backend, "", inputs, {**numbers, "rule": "mean", "updates": 3})


def test_the_order_of_updates_survives_paging_of_the_history():
    records = [
        RoundRecord(number, 1.0, order=((number % 3, number, number - 1),))
        for number in range(1, 2 * ROUNDS_PER_PAGE + 2)
    ]
    blobs = MemoryBlobs()
    closed = ClosedRounds(blobs)
    for record in records:
        closed.add(record)
    assert ClosedRounds(blobs, closed.to_checkpoint()[0]).all_unacknowledged() == tuple(records)


def test_the_planned_round_time_follows_buffer_size_and_sampling():
    assert buffer_period([2.0] * 20, 5) == pytest.approx(0.5, rel=1e-4)
    assert buffer_period([1.0, 1.0, 50.0], 2) == pytest.approx(1.0, rel=1e-4)
    assert buffer_period([1.0, 1.0, 50.0], 3) == 50.0 and buffer_period([0.0], 1) == 0.0
    assert sampled_period([2.0] * 20, 5, 4) == pytest.approx(2.5, rel=1e-4) and sampled_period([2.0] * 20, 5, 20) == 0.0
