"""Trivial baselines: what a node measures, how evaluations pool them, and how they compare with the model."""

import math

import numpy as np
import pytest
from msgspec import UNSET
from sklearn.metrics import f1_score

from fog_common.wire.data.inputs import Inputs
from fog_common.wire.data.windows import Windowing
from fog_common.wire.types import MAX_ITEMS
from fog_coordinator.state.jobs.baseline import baseline_of
from fog_learning.core.evaluation.baselines import baselines_of, forecast_lags, without_baselines
from fog_learning.core.evaluation.evaluation_sums import (
    evaluation_metrics,
    federated_metrics,
    pool_into_subtotals,
    regression_partial_result,
    sanitise_evaluation,
)
from fog_learning.core.evaluation.job_metrics import JobMetrics
from fog_learning.protocols.secure.messages import EncodingScale, LocalUpdate, SummedMetrics
from fog_learning.protocols.secure.metric_choice import Contributor, safe_metrics
from fog_learning.protocols.secure.ops.encoding import FixedPointEncoding, add_to_big_int, metric_names
from fog_learning.training.baselines import class_shares, forecast_errors
from fog_learning.training.metrics import class_counts, to_op_metrics
from fog_learning.validation.job_reader import job_from

SPEC = {
    "name": "j",
    "method": {"name": "fedavg"},
    "model": {"name": "mlp"},
    "data": {"name": "digits"},
    "train": {"rounds": 1},
    "evaluation": {"where": "federated"},
}
JOB = job_from(SPEC)
LABELS = [0] * 8 + [1] * 2
PREDICTIONS = [0] * 5 + [1] * 5


def evaluation(labels, accuracy=0.5, class_count=3, job=JOB):
    shares = class_shares(job, np.array(labels), class_count)
    return {"accuracy": accuracy, "loss": 1.0, "examples": float(len(labels)), **shares}


def pooled(*evaluations):
    return federated_metrics(dict(enumerate(evaluations)))


def test_the_commonest_class_is_that_of_all_nodes_together():
    metrics = pooled(evaluation([0] * 3), evaluation([1] * 5), evaluation([2] * 2))
    assert baselines_of(metrics) == {"baseline/accuracy/commonest_class/1": 0.5}


def test_a_tree_pools_baselines_as_a_star_does():
    first, second, third = evaluation([0, 0, 1]), evaluation([1] * 4), evaluation([2, 1])
    subtotals = [*pool_into_subtotals([first, second]), third]
    assert baselines_of(pooled(*subtotals)) == pytest.approx(baselines_of(pooled(first, second, third)))


def test_a_node_without_baselines_still_counts_and_leaves_none():
    evaluations = [evaluation([0] * 3, 1.0), evaluation([1] * 3, 1.0), without_baselines(evaluation([2] * 6, 0.0))]
    metrics = pooled(*evaluations)
    assert (metrics["accuracy"], baselines_of(metrics)) == (0.5, {})


@pytest.mark.parametrize("value", [math.nan, math.inf, -0.1, 1.5])
def test_an_impossible_baseline_is_dropped_without_the_rest_of_the_evaluation(value):
    wrong = evaluation([0], 0.0, class_count=1) | {"baseline/class/0": value, "baseline/other": 1.0}
    assert sanitise_evaluation(wrong) == without_baselines(wrong)
    metrics = pooled(evaluation([0], 1.0, class_count=1), wrong)
    assert (metrics["accuracy"], baselines_of(metrics)) == (0.5, {})


def test_with_many_classes_nodes_name_only_their_commonest_and_must_agree():
    first, second, other = (evaluation(labels, class_count=5000) for labels in ([7, 7, 1], [7], [9]))
    assert baselines_of(pooled(first, second)) == {"baseline/accuracy/commonest_class/7": 0.75}
    assert baselines_of(pooled(first, other)) == {}
    masked_job = job_from(SPEC | {"privacy": {"secure_aggregation": True}})
    assert class_shares(masked_job, np.array([7]), 5000) == {}


def test_the_mean_is_that_of_all_nodes_together():
    parts = [np.array([1.0, 3.0]), np.array([10.0, 12.0, 14.0])]
    metrics = pooled(*(regression_partial_result([1.0], [y.mean()], [y.var()]) | {"examples": len(y)} for y in parts))
    assert baselines_of(metrics) == {"baseline/rmse/mean/0": pytest.approx(np.concatenate(parts).std())}


@pytest.mark.parametrize(
    ("length", "period_s", "lags"),
    [
        (336, 1800.0, [1, 2, 48, 336]),
        (335, 1800.0, [1, 2, 48]),
        (400, 86_400.0, [1, 7, 365]),
        (24, 31 * 86_400.0, [1, 12]),
        (30, 0.0, [1, 4, 7, 12, 24, 30]),
        (10, 0.02, [1, 4, 7, 10]),
        (1, 5e-324, [1]),
    ],
)
def test_seasons_follow_from_the_time_step_or_else_are_the_usual_ones(length, period_s, lags):
    assert forecast_lags(length, period_s) == lags


def forecast_inputs(horizon):
    windows = Windowing(length=7, step=1, forecast=horizon, label="flow", period=86_400.0)
    return Inputs(shape=(2, 7), features=("heat", "flow"), windows=windows)


def test_a_forecast_repeats_the_past_of_its_label_also_beyond_one_season():
    flow = np.tile(np.arange(7.0), 3)
    windows = np.stack([np.full(7, 99.0), flow[:7]])[None]
    errors = forecast_errors(JOB, forecast_inputs(10), windows, flow[None, 7:17])
    assert errors == {"baseline/lag/1": pytest.approx(np.square(flow[7:17] - 6).mean()), "baseline/lag/7": 0.0}


def test_baselines_never_make_an_evaluation_too_long_for_a_message():
    horizon = (MAX_ITEMS - 2) // 3
    assert forecast_errors(JOB, forecast_inputs(horizon), np.zeros((1, 2, 7)), np.zeros((1, horizon))) == {}


def recorded(first_metric, formula="", examples=10.0, **returned):
    counts = to_op_metrics(class_counts(LABELS, PREDICTIONS), training=False)
    job_metrics = JobMetrics({first_metric: formula}, has_learner=True)
    return job_metrics.for_round_record(evaluation_metrics({**counts, **returned, "examples": examples}))


@pytest.mark.parametrize("first_metric", ["macro_f1", "recall_1", "rated_loss"])
def test_a_job_that_is_not_judged_by_accuracy_is_compared_by_macro_f1(first_metric):
    baseline = baseline_of(recorded(first_metric), None)
    assert (baseline.metric, baseline.beaten) == ("macro_f1", True)
    assert baseline.predictions[0].value == pytest.approx(f1_score(LABELS, [0] * 10, average="macro"))


def test_a_job_that_is_judged_by_accuracy_is_compared_by_it():
    baseline = baseline_of(recorded("accuracy", accuracy=0.7), Inputs(shape=(1,), classes=("ok", "worn")))
    assert (baseline.metric, baseline.model_value, baseline.beaten) == ("accuracy", 0.7, False)
    assert [(each.title, each.value) for each in baseline.predictions] == [("the commonest class (ok)", 0.8)]


@pytest.mark.parametrize(
    "changes",
    [{"accuracy": 70.0}, {"formula": "hits_1 / labels_1"}, {"accuracy": 0.7, "examples": 20.0}],
    ids=["in percent", "a formula", "counts of only some nodes"],
)
def test_an_accuracy_that_the_counts_do_not_explain_has_no_baseline(changes):
    assert baseline_of(recorded("accuracy", **changes), None) is UNSET


@pytest.mark.parametrize(("rmse", "beaten"), [(1.9, True), (2 - 1e-14, False), (2.5, False)])
def test_a_model_must_beat_the_best_baseline_by_more_than_rounding(rmse, beaten):
    baseline = baseline_of({"rmse": rmse, "baseline/rmse/mean/0": 3.0, "baseline/rmse/last_season/24": 2.0}, None)
    assert [each.title for each in baseline.predictions] == ["the values 24 rows earlier", "the mean"]
    assert baseline.beaten == beaten


def final_update(metrics):
    return LocalUpdate(1, "", 0, SummedMetrics({}, metrics))


@pytest.mark.parametrize(
    ("classes", "withholding", "is_summed"),
    [([{0, 1}] * 4, 0, True), ([{0}, {0}, {0}, {0, 1}], 0, False), ([{0, 1}] * 3, 1, False)],
    ids=["common classes", "a class on one node", "a node withholds"],
)
def test_masked_class_shares_follow_the_rule_of_class_counts(classes, withholding, is_summed):
    names = frozenset(metric_names(final_update(evaluation([0]))))
    other_names = frozenset(metric_names(final_update(without_baselines(evaluation([0])))))
    group = [Contributor(names, frozenset(held)) for held in classes] + [Contributor(other_names)] * withholding
    assert set(safe_metrics([group])) == (names if is_summed else other_names)


@pytest.mark.parametrize(("second", "expected"), [({"baseline/lag/1": 6.0}, {"baseline/lag/1": 5.0}), ({}, {})])
def test_a_masked_baseline_needs_every_node_that_evaluates(second, expected):
    updates = [final_update({"examples": 1.0, "baseline/lag/1": 2.0}), final_update({"examples": 3.0, **second})]
    encoding = FixedPointEncoding({}, (), EncodingScale(2, 1, metric_names(updates[0])))
    total, addend = (encoding.encode({}, update, np.random.default_rng(0)) for update in updates)
    add_to_big_int(total["metrics"], int.from_bytes(addend["metrics"].tobytes(), "big"))
    assert baselines_of(encoding.decode_metrics(total, 2).evaluation) == expected
