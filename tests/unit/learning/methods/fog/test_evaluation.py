"""fog with federated evaluation: the sums that travel up a tree give the metrics of a star."""

from __future__ import annotations

from typing import Any, Final

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import OpError
from fog_common.runtime.machine import Metrics, Peer
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation.anomaly_scores import scores_partial_result
from fog_learning.core.evaluation.evaluation_sums import PER_SLOT_PREFIX, federated_metrics, regression_partial_result
from fog_learning.core.evaluation.job_metrics import JobMetrics
from fog_learning.core.evaluation.source_contributions import metrics_by_slot
from fog_learning.job.sections import Evaluation, JobFile
from fog_learning.protocols.tree.evaluation import EvaluationSums
from fog_testkit.standins.shares_ops import OPS, expected_accuracy, expected_fedavg_parameter, training_increment
from support.few import tiered_cases
from support.fog_runs import job, run, weights_of
from support.schedules import FaultRates, RandomSchedule
from support.trees import star, tree

PRECISE_D2D: Final = {"mode": "d2d", "consensus": {"shrink": 1e-10, "stall_s": 500.0}}


def federated(every: int = 1, **method: Any) -> JobFile:
    return replace(job(**method), evaluation=Evaluation(where="federated", every=every))


@pytest.mark.parametrize(
    ("peers", "method"),
    [(star(5), {"mode": "vertical"}), (tree(2, 1, 2, between=2), {"mode": "vertical"}), (tree(2, 3), PRECISE_D2D)],
    ids=["star", "three layers", "d2d"],
)
def test_all_trainers_evaluate_the_weights_of_each_round(peers: tuple[Peer, ...], method: dict[str, Any]):
    schedule, finish, _ = run(peers, federated(**method), tolerance=1e-6)
    history = schedule.hosts["root"].history
    assert [record.numbers["rated_loss"] for record in history] == pytest.approx(
        [expected_fedavg_parameter(number, 5) for number in (1, 2, 3)], abs=1e-6
    )
    assert [record.numbers["accuracy"] for record in history] == pytest.approx(
        [expected_accuracy(range(5))] * 3, abs=1e-12
    )
    assert metrics_by_slot(finish.numbers, PER_SLOT_PREFIX) == {
        slot: abs(training_increment(slot)) for slot in range(5)
    }


def test_rounds_within_a_cluster_evaluate_only_the_weights_of_the_root():
    schedule, _, watch = run(tree(2, 1, 2, between=2), federated(2, mode="vertical", period=[2, 3]), tolerance=0.0)
    losses = [record.numbers.get("rated_loss") for record in schedule.hosts["root"].history]
    assert losses == [None, pytest.approx(watch.rounds[2][0]), pytest.approx(watch.rounds[3][0])]


def test_the_result_is_evaluated_also_by_clusters_that_did_not_train():
    schedule, _, _ = run(tree(1, 1, 1, 1, between=2), federated(clusters=0.5))
    assert [len(metrics_by_slot(record.numbers, PER_SLOT_PREFIX)) for record in schedule.hosts["root"].history] == [
        1,
        1,
        4,
    ]


@pytest.mark.parametrize("seed", tiered_cases(range(200), 4, 20))
def test_no_evaluation_counts_twice_or_for_other_weights_whatever_crashes(seed: int):
    spec = federated(
        **[{"mode": "vertical"}, PRECISE_D2D, {"mode": "vertical", "period": 2}, {**PRECISE_D2D, "period": [2]}][
            seed % 4
        ]
    )
    schedule, finish, watch = run(
        tree(2, 1, 2, between=seed % 3), spec, seed, FaultRates(duplicate=0.2, lost_timer=0.1, crashes=8), tolerance=0.0
    )
    assert finish.numbers["rated_loss"] == pytest.approx(weights_of(schedule, finish)[0])
    for record in schedule.hosts["root"].history:
        assert record.numbers["rated_loss"] == pytest.approx(watch.rounds[record.round][0])
        assert record.numbers["accuracy"] == pytest.approx(
            expected_accuracy(metrics_by_slot(record.numbers, PER_SLOT_PREFIX))
        )


def test_a_failed_evaluation_leaves_out_only_that_trainer():
    def evaluate(task: str, inputs: dict[str, Any], numbers: dict[str, Any]) -> Any:
        if task == "t1":
            raise OpError("no rows")
        return OPS["evaluate_local"](task, inputs, numbers)

    finish = RandomSchedule(
        federated(mode="vertical"), 0, {**OPS, "evaluate_local": evaluate}, 0, FaultRates(), lambda *_: None, tree(2, 2)
    ).run()
    assert finish.numbers["accuracy"] == pytest.approx(expected_accuracy([0, 2, 3]))


def confusion(hits: float, misses: float) -> Metrics:
    return {"examples": hits + misses, "loss": misses, "count/confusion/0/0": hits, "count/confusion/1/0": misses}


PARTS: Final[dict[str, tuple[Any, list[Metrics]]]] = {
    "regression": (
        UNSET,
        [
            {"examples": 3.0 + i, "loss": 1.0, **regression_partial_result([i / 4], [i * i], [1.0 + i])}
            for i in range(4)
        ],
    ),
    "anomalies": (
        UNSET,
        [
            {"examples": 1.0 + i, "loss": 1.0, **scores_partial_result([0.1 * k + 0.1 for k in range(1 + i)])}
            for i in range(4)
        ],
    ),
    "classes": (
        JobMetrics({"macro_f1": ""}, False),
        [confusion(5, 1), {"examples": 4.0, "loss": 0.5}, confusion(2, 7), confusion(1, 1)],
    ),
    "learner": (
        JobMetrics({}, True),
        [
            {"examples": 2.0, "loss": 3.0},
            {"examples": 9.0, "accuracy": 0.1, "loss": 1.0},
            {"examples": 5.0, "accuracy": 0.9, "count/n": 2.0},
            {},
        ],
    ),
}


@pytest.mark.parametrize("kind", PARTS)
def test_evaluation_sums_added_through_heads_equal_the_flat_sums(kind: str):
    metrics, parts = PARTS[kind]
    trainers = [(Slots.of(slot), EvaluationSums((part,))) for slot, part in enumerate(parts)]
    heads = [(Slots.of(at, at + 1), EvaluationSums.add_up(trainers[at : at + 2], metrics)) for at in (0, 2)]
    flat = federated_metrics(dict(enumerate(parts)), metrics)
    expected = {name: value for name, value in flat.items() if not name.startswith("own/examples/")}  # heads drop these
    assert EvaluationSums.add_up(heads, metrics).round_metrics(metrics) == pytest.approx(expected, rel=1e-12)


def test_a_member_reports_metrics_only_for_its_slots():
    part = {"examples": 1.0, "accuracy": 1.0}
    answers = [
        (Slots.of(0), EvaluationSums((part,) * 9, {0: 0.3, 5: 0.3})),
        (Slots.of(1, 2), EvaluationSums(({"examples": 3.0, "accuracy": 0.0},), {1: 0.0, 7: 0.3})),
        (Slots.of(3), EvaluationSums(({"examples": 1.0, "accuracy": 7.0},))),
    ]
    assert EvaluationSums.add_up(answers, UNSET).round_metrics(UNSET) == {
        "accuracy": 0.25,
        "own/0": 1.0,
        "own/1": 0.0,
        "report/examples": 4.0,
    }


def test_a_head_reports_only_possible_metrics_of_its_own_slots():
    sums = EvaluationSums(metric_by_slot={0: 0.5, 1: float("nan"), 2: -1.0, 3: float("inf"), 9: 0.5})
    assert EvaluationSums.add_up([(Slots.of(0, 1, 2, 3), sums)], UNSET).metric_by_slot == {0: 0.5}
