"""fog with compression: schedules of all its machines, with the real ops on a tiny model."""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from typing import Any, Final

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Blob, Command, Delivered, Event, Peer
from fog_common.wire.facts import NodeLink
from fog_learning.compression.codecs.coding import decode, encode
from fog_learning.core.arrays import Array, Arrays
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.protocols.tree.messages import Call, CodedClusterCall, MemberUpdate, ModelCatchUpReply
from fog_learning.validation.job_reader import resolve_method
from fog_testkit.campaigns.oracles.compressed_tree import CodedTreeOracle
from fog_testkit.campaigns.oracles.vectors import BUFFER_NAME, TOLERANCE, VectorOracle
from fog_testkit.standins.shares_ops import examples
from support import coded_schedules
from support.coded_schedules import CodedSchedule, arrays_of, value_of
from support.few import tiered_cases
from support.schedules import FaultRates, RandomSchedule, TaskHost
from support.trees import star, tree

SPARSE: Final = {"up": {"ternary": 0.1}}
QUORUM: Final = {"quorum": 0.5, "grace_s": 0.1}
NO_FAULTS: Final = FaultRates(duplicate=0.0)


def job(
    compression: dict[str, Any] | None, rounds: int = 4, method: dict[str, Any] | None = None, **sections: Any
) -> JobFile:
    return coded_schedules.job(compression, rounds, {"name": "fog", **(method or {})}, **sections)  # type: ignore[arg-type]


class CompletedRun:
    """One finished schedule. `deliveries` holds (receiver, message) of every delivered message."""

    def __init__(
        self,
        spec: JobFile,
        peers: tuple[Peer, ...],
        seed: int = 0,
        faults: FaultRates = NO_FAULTS,
        oracle: type[VectorOracle] = CodedTreeOracle,
    ) -> None:
        self.oracle: Any = oracle(spec, {}, 0)
        self.deliveries: list[tuple[str, Any]] = []
        ops = {row.name: partial(self._run, row.name) for row in self.oracle.method.ops}
        self.schedule = CodedSchedule(spec, 0, ops, seed, faults, self._watch, peers)
        finish = self.schedule.run(30_000)
        assert finish.why == ""
        self.root: Any = self.schedule.hosts["root"].machine
        self.weights = arrays_of(self.schedule.value(self.schedule.hosts["root"], finish.refs["weights"]))

    def _run(
        self, op: str, task: str, inputs: dict[str, Any], numbers: dict[str, Any]
    ) -> tuple[dict[str, Any], dict[str, float]]:
        outputs, metrics = self.oracle.run(
            op, task, {name: arrays_of(value) for name, value in inputs.items()}, numbers
        )
        return {name: value_of(value) for name, value in outputs.items()}, metrics

    def _watch(self, schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        if isinstance(event, Delivered):
            self.deliveries.append((host.peer.task, event.message))

    def receivers(self, kind: type) -> set[str]:
        return {task for task, message in self.deliveries if isinstance(message, kind)}


def test_the_weights_are_those_of_error_feedback_at_every_node():
    completed = CompletedRun(
        job({**SPARSE, "down": {"topk": 0.2}}, train={"rounds": 5, "dtype": "float64"}), tree(2, 1, 3, between=2)
    )
    oracle, residuals = completed.oracle, defaultdict[Any, Any](float)

    def coded(vector: Array, scheme: str) -> Array:
        return decode(encode(vector, oracle.form.shapes, Scheme.parse(scheme)), oracle.form.shapes, np.dtype(float))

    def mean(members: tuple[Any, ...], number: int) -> tuple[Array, int]:
        updates = [sent(member, number) for member in members]
        n = sum(n for _, n in updates)
        return sum(update * n for update, n in updates) / n, n

    def sent(node: Any, number: int) -> tuple[Array, int]:
        if isinstance(node, int):
            change, n = (
                oracle.form.flatten(oracle.train_step(oracle.form.unflatten(reference, {}), node, number)) - reference,
                examples(node),
            )
        else:
            change, n = mean(node, number)
        update = coded(change + residuals[node], "ternary 0.1")
        residuals[node] = change + residuals[node] - update
        return update, n

    weights = reference = oracle.form.flatten(oracle.form.template)
    for number in range(1, 6):
        weights = weights + mean((((0, 1), (2,)), ((3, 4, 5),)), number)[0]
        reference = reference + coded(weights - reference, "topk 0.2")
    assert oracle.form.flatten(completed.weights) == pytest.approx(weights, abs=1e-8)  # codecs round to float32


def test_a_tree_with_lossless_codecs_equals_federated_averaging_including_buffers():
    exact = CompletedRun(job({"up": "none"}), tree(2, 3), oracle=VectorOracle)
    plain = CompletedRun(job(None, method={"mode": "vertical"}), star(5), oracle=VectorOracle)
    for name, tensor in plain.weights.items():
        assert exact.weights[name] == pytest.approx(tensor, abs=1e-6)
    assert plain.weights[BUFFER_NAME].min() > 1.0


def test_heads_forward_the_roots_changes_unaltered_and_send_no_full_model():
    completed = CompletedRun(job(SPARSE), tree(2, 2, between=2))
    changes: dict[str, list[Blob]] = defaultdict(list)
    for task, message in completed.deliveries:
        if isinstance(message, CodedClusterCall):
            assert message.model.full_model is None
            changes[task] += [coded for _, coded in message.model.changes]
    assert len(changes) == 7 and len(changes["g0"]) == 3
    assert all(each == changes["g0"] for each in changes.values())
    assert not completed.receivers(ModelCatchUpReply) and not completed.receivers(Call)


@pytest.mark.parametrize(("compressed", "compressed_tasks"), [("upper", {"g0", "a0", "a1"}), ("root", {"g0"})])
def test_below_the_compressed_layers_clusters_average_as_the_job_says(compressed: str, compressed_tasks: set[str]):
    method = {"mode": "d2d", "period": [2]}
    exact = CompletedRun(
        job({"up": "none"}, 2, {**method, "compressed": compressed}), tree(2, 2, between=2), oracle=VectorOracle
    )
    plain = CompletedRun(job(None, 2, method), tree(2, 2, between=2), oracle=VectorOracle)
    assert exact.receivers(CodedClusterCall) == compressed_tasks and not exact.receivers(Call) & compressed_tasks
    assert exact.schedule.sent["ConsensusShare"] == plain.schedule.sent["ConsensusShare"] > 0
    assert exact.oracle.form.flatten(exact.weights) == pytest.approx(plain.oracle.form.flatten(plain.weights), abs=1e-6)


JOBS: Final[list[dict[str, Any]]] = [
    {"compression": SPARSE, "stragglers": QUORUM},
    {"compression": {"up": {"quantize": 2}, "down": "none"}, "method": {"clusters": 0.5}},
    {"compression": SPARSE, "participation": {"count": 2}},
    {"compression": {"up": {"tcs": 0.2}, "down": "union"}, "stragglers": QUORUM},
    {"compression": SPARSE, "method": {"compressed": "upper", "period": [2]}, "stragglers": QUORUM},
]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", tiered_cases(range(1000), 1, 3))
def test_no_update_is_lost_or_counted_twice_through_crashes_lost_disks_and_rollbacks(seed: int):
    faults = FaultRates(crashes=seed // len(JOBS) % 4 * 3 + 4, leaves=seed % 7 == 6)
    completed = CompletedRun(job(rounds=8, **JOBS[seed % len(JOBS)]), tree(2, 1, 2, between=seed % 2 * 2), seed, faults)
    assert [record.round for record in completed.schedule.hosts["root"].history] == list(range(1, 9))
    balance, receipts = (
        completed.oracle.balance(completed.oracle.encode(completed.weights)),
        completed.root.compressed.receipts,
    )
    assert balance.error <= TOLERANCE
    assert receipts.lost_norm == pytest.approx(sum(balance.lost_norms), abs=TOLERANCE)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", tiered_cases(range(40), 1, 1))
def test_auto_accounts_for_every_update_while_codecs_differ_between_subtrees(seed: int):
    slow = {"a0": NodeLink(bandwidth_bytes_s=1.0), "g0": NodeLink(bandwidth_bytes_s=1.0)}
    peers = tuple(
        replace(peer, link=slow.get(peer.task, NodeLink(bandwidth_bytes_s=1e9)))
        for peer in tree(2, 1, 2, between=seed % 2 * 2)
    )
    spec = job({"up": "auto", "down": {"quantize": 8}}, 6, stragglers=QUORUM if seed % 3 else {})
    completed = CompletedRun(spec, peers, seed, FaultRates(crashes=seed % 4 * 3))
    assert completed.oracle.balance(completed.oracle.encode(completed.weights)).error <= TOLERANCE
    asked = {
        (task, message.round_number): message.up_scheme
        for task, message in completed.deliveries
        if isinstance(message, CodedClusterCall)
    }
    assert None not in asked.values()
    if not seed:
        assert all(
            asked[trainer, number] == asked[head, number]
            for trainer, head in (("t1", "a0"), ("t4", "a2"))
            for number in range(1, 7)
        )


def test_updates_in_an_aggregate_that_came_late_reach_the_model_later():
    completed = CompletedRun(job(SPARSE, 8, stragglers=QUORUM), tree(1, 1, 1), 1)
    balance = completed.oracle.balance(completed.oracle.encode(completed.weights))
    assert balance.returned and not balance.lost_norms and balance.error <= TOLERANCE


class TruncatingOracle(VectorOracle):
    """The first trainer's updates reach its head cut short."""

    spoiled: tuple[bytes, ...] = ()

    def run(self, op: str, task: str, inputs: Any, params: Any) -> Any:
        if op in ("accumulate_coded", "expand_update") and self.encode(inputs["add"]) in self.spoiled:
            inputs = {**inputs, "add": Arrays({name: tensor[:-1] for name, tensor in inputs["add"].items()})}
        outputs, metrics = super().run(op, task, inputs, params)
        if (op, task) == ("code_update", "t0"):
            self.spoiled = (*self.spoiled, self.encode(outputs["coded"]))
        return outputs, metrics


def test_a_trainer_whose_updates_keep_returning_stops_adding_to_its_residual():
    completed = CompletedRun(
        job({"up": {"quantize": 8}}, 5, aggregation={"strikes": 100}), tree(2), oracle=TruncatingOracle
    )
    assert {slot: sorted(number for each, number in completed.oracle.trainings if each == slot) for slot in (0, 1)} == {
        0: [1, 2],
        1: [1, 2, 3, 4, 5],
    }


@pytest.mark.parametrize("rule", ["mean", "median"])
def test_an_update_that_cannot_be_decoded_costs_only_its_sender(rule: str):
    completed = CompletedRun(
        job({"up": {"quantize": 8}}, 1, aggregation={"rule": rule}), tree(4), oracle=TruncatingOracle
    )
    (record,) = completed.schedule.hosts["root"].history
    (aggregate,) = [
        message for task, message in completed.deliveries if task == "root" and isinstance(message, MemberUpdate)
    ]
    assert record.numbers["slots"] == 3 and set(aggregate.update_ids or ()) == {"1", "2", "3", "a0"}


def test_a_member_with_different_initial_weights_gets_the_full_model():
    class DifferentInitialWeights(CodedTreeOracle):
        def run(self, op: str, task: str, inputs: Any, params: Any) -> Any:
            outputs, metrics = super().run(op, task, inputs, params)
            if (op, task) == ("first_reference", "t1"):
                return {"reference": self.train_step(outputs["reference"], 1, 0)}, {**metrics, "digest": 7.0}
            return outputs, metrics

    completed = CompletedRun(job(SPARSE), tree(2, 1), oracle=DifferentInitialWeights)
    assert [
        task for task, message in completed.deliveries if isinstance(message, ModelCatchUpReply) and message.is_catch_up
    ] == ["t1"]
    assert completed.oracle.encode(completed.weights) == completed.oracle.encode(
        CompletedRun(job(SPARSE), tree(2, 1)).weights
    )


@pytest.mark.parametrize(
    ("compression", "method", "error_text"),
    [
        (None, {"compressed": "root"}, "method.compressed: this job has no section"),
        ({"up": "sign"}, {}, "compression.up: a majority"),
        ({"up": "auto", "feedback": False}, {}, "compression.feedback: up: auto"),
        ({"up": "float16", "down": "union"}, {}, "compression.down: union"),
        (SPARSE, {"mode": "d2d"}, "method.compressed: all leaves no cluster"),
        (SPARSE, {"period": 2}, r"method.period: .* set compressed: upper with period: \[2\], or compressed: root"),
        (SPARSE, {"period": [1, 2], "compressed": "upper"}, "method.period: .* set compressed: root"),
        (SPARSE, {"deep": ["fc1"]}, "method.deep: compression"),
        (SPARSE, {"movement": "optimal"}, "method.movement: moved examples"),
    ],
)
def test_keys_that_do_not_work_with_compression_are_refused_by_name(
    compression: Any, method: dict[str, Any], error_text: str
):
    with pytest.raises(ConfigError, match=error_text):
        resolve_method(job(compression, method=method))
