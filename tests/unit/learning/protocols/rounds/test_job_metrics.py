"""Tests of the metrics that a job names: validation, pooling over nodes, formulas, and what the round log keeps."""

from __future__ import annotations

import re

import msgspec
import numpy as np
import pytest
from sklearn.metrics import accuracy_score, f1_score, recall_score

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Handle, Metrics, ReportMetric, RoundRecord
from fog_learning.core.evaluation.evaluation_sums import evaluation_metrics, federated_metrics, sanitise_evaluation
from fog_learning.core.evaluation.metric_formula import evaluate_formula, formula_variables
from fog_learning.core.evaluation.report_counts import without_report_counts
from fog_learning.core.method import round_log_of
from fog_learning.core.registry import METHODS
from fog_learning.features.metrics import missing_metrics
from fog_learning.training.metrics import Count, class_counts, to_op_metrics
from fog_learning.validation.job_reader import job_from


def learner_job(metrics, /, **evaluation):
    learner = {"import": "mine:Mine", "metrics": metrics}
    return job_from(
        {
            "name": "mine",
            "method": {"name": "fedavg"},
            "learner": learner,
            "train": {"rounds": 3},
            "evaluation": evaluation,
        }
    )


def built_in_job(metrics, **changes):
    evaluation = {"metrics": metrics, **changes.pop("evaluation", {})}
    return job_from(
        {"name": "mine", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "evaluation": evaluation, **changes}
    )


def part(examples, **metrics):
    return {"examples": float(examples), **to_op_metrics(metrics, training=False)}


def classified(labels, predictions):
    return part(len(labels), **class_counts(labels, predictions))


def recorded(job, *parts):
    metrics = round_log_of(job).metrics
    return metrics.for_round_record(without_report_counts(federated_metrics(dict(enumerate(parts)), metrics)))


@pytest.mark.parametrize("classes", [6, 45])
def test_pooled_metrics_are_those_of_scikit_learn_on_all_rows(classes):
    random = np.random.default_rng(0)
    labels = [random.integers(0, top, rows) for top, rows in ((2, 200), (4, 50), (classes - 1, 400))]
    predictions = [
        np.where(
            random.random(len(node_labels)) < 0.7,
            node_labels,
            random.integers(0, node_labels.max() + 2, len(node_labels)),
        )
        for node_labels in labels
    ]
    true, predicted = np.concatenate(labels), np.concatenate(predictions)
    numbers = recorded(learner_job({"macro_f1": "max", "recall_3": "max"}), *map(classified, labels, predictions))
    each = [f1_score(*rows, average="macro") for rows in zip(labels, predictions, strict=True)]
    commonest = np.bincount(true).argmax()
    assert numbers == pytest.approx(
        {
            "macro_f1": f1_score(true, predicted, average="macro"),
            f"baseline/macro_f1/commonest_class/{commonest}": f1_score(
                true, np.full_like(true, commonest), average="macro"
            ),
            "accuracy": accuracy_score(true, predicted),
            "recall_3": recall_score(true, predicted, labels=[3], average="macro"),
            **{f"own/{slot}": value for slot, value in enumerate(each)},
        },
        abs=1e-12,
    )
    assert abs(np.average(each, weights=[200, 50, 400]) - numbers["macro_f1"]) > 0.01


def test_means_are_weighted_and_counts_summed_although_the_nodes_name_different_ones():
    job = learner_job(
        {"iou": {"goal": "max", "formula": "tp / (tp + fp)"}, "rmse": {"goal": "min", "formula": "mse ** 0.5"}}
    )
    numbers = recorded(
        job, part(10, tp=Count(1), fp=Count(5), mse=1, accuracy=80), part(30, tp=Count(2), mse=5, auc=-0.5), {}, part(0)
    )
    assert numbers == {
        "iou": 3 / 8,
        "rmse": 2.0,
        "tp": 3,
        "fp": 5,
        "mse": 4.0,
        "accuracy": 80,
        "auc": -0.5,
        "own/0": 1 / 6,
    }


def test_a_formula_reads_examples_the_loss_and_the_totals_of_classes():
    formulas = {
        "share": "labels_1 / examples",
        "iou": "hits_0 / (labels_0 + predictions_0 - hits_0 + hits_7)",
        "twice": "2 * loss",
    }
    job = learner_job({name: {"goal": "max", "formula": formula} for name, formula in formulas.items()})
    numbers = recorded(job, classified([0, 0, 0, 1], [0, 0, 1, 0]) | {"loss": 3.0})
    assert (numbers["share"], numbers["iou"], numbers["twice"]) == (0.25, 0.5, 6.0) and "loss" not in numbers


@pytest.mark.parametrize(
    "formula", ["a / zero", "a + absent", "(-a) ** 0.5", "9 ** 9 ** 9 ** a", "1e308 * 10 * a", "9" * 400 + " * a"]
)
def test_an_undefined_formula_has_no_value(formula):
    assert evaluate_formula(formula, {"a": 2.0, "zero": 0.0}) is None


@pytest.mark.parametrize(
    "formula",
    [
        "abs(a)",
        "a.real",
        "a if a else a",
        "a // 2",
        "a ^ 2",
        "'a'",
        "True + a",
        "1j * a",
        "a +",
        "\0",
        "-" * 999 + "a",
        "a+" * 500 + "a",
    ],
)
def test_a_formula_is_plain_arithmetic(formula):
    with pytest.raises(ValueError, match=r"a formula has names|limit is 1000|nests more than"):
        formula_variables(formula)


@pytest.mark.parametrize(
    "lie",
    [
        {"examples": 0.0},
        {"examples": float("nan")},
        {"f1": float("inf")},
        {"count/tp": 1e31},
        {"count/confusion/0/0": -1.0},
        {"count/confusion/0/0": float("nan")},
        {"count/confusion/0/99": 1.0},
        {"count/hits/0": 5.0},
        {f"m{k}": 1.0 for k in range(65)},
    ],
)
def test_an_impossible_partial_evaluation_is_left_out(lie):
    job, honest = learner_job({"f1": "max"}), classified([0, 1], [0, 0]) | {"f1": 0.5}
    assert sanitise_evaluation(honest, round_log_of(job).metrics) == honest
    assert sanitise_evaluation(honest | lie, round_log_of(job).metrics) == {}
    assert recorded(job, honest, honest | lie) == recorded(job, honest)


def test_unexpected_metric_names_are_dropped():
    honest = classified([0, 1], [0, 0]) | {"accuracy": 0.5, "loss": 1.0}
    odd = {"own/3": 1.0, "train_acc": 1.0, "rated_loss": 9.0, "count/examples": 9.0, "=cmd()": 1.0}
    assert sanitise_evaluation(honest | odd | {"variance/0": 1.0}, round_log_of(learner_job({})).metrics) == honest
    assert (
        sanitise_evaluation(honest | odd | {"macro_f1": 1.0}, round_log_of(built_in_job(["macro_f1"])).metrics)
        == honest
    )
    assert sanitise_evaluation(honest | {"accuracy": 50.0}, round_log_of(built_in_job(["macro_f1"])).metrics) == {}
    assert without_report_counts(federated_metrics({0: honest})) == {"accuracy": 0.5, "rated_loss": 1.0, "own/0": 0.5}


def test_a_round_stays_small_however_many_names_the_nodes_return():
    parts = [part(1, **{f"z{slot}_{k}": Count(1) for k in range(64)}) for slot in range(30)]
    numbers = recorded(learner_job({"z9_9": "max"}), *parts)
    assert len(numbers) < 70 and numbers["z9_9"] == 1


def test_the_round_log_keeps_the_best_model_and_only_the_newest_confusion_matrix():
    round_log = round_log_of(learner_job({"loss": "min"}, keep_best=True))
    for number, loss in enumerate((2.0, 1.0, 3.0), 1):
        round_log.close(
            RoundRecord(round_log.open(), 0.0, numbers={"loss": -loss}), rate=True, weights=Handle(f"w{number}")
        )
        labels, predictions = np.divmod(np.arange(900 * number) % 900, 30)
        close, *measured = round_log.record_evaluation(
            number, evaluation_metrics(classified(labels, predictions) | {"loss": loss, "flops": 1.0})
        )
        assert close.record.numbers.keys() == {
            "loss",
            "rated_loss",
            "flops",
            "accuracy",
            "macro_f1",
            "baseline/macro_f1/commonest_class/0",
        }
        assert measured == [ReportMetric("evaluated_round", number)]
    assert round_log.kept == {2: Handle("w2")}
    round_log.newest.numbers.update({f"train_m{k}": 1.0 for k in range(200)})
    (finish,) = round_log.finish(Handle("w3"))
    numbers = msgspec.convert(finish.numbers, Metrics)
    assert (numbers["counted/round"], numbers["count/confusion/29/29"], numbers["rated_loss"]) == (3, 3, 3)


def test_the_named_metrics_are_the_primary_metrics():
    def primary_metrics(job):
        return [(metric.name, metric.better, metric.most) for metric in METHODS["fedavg"].headline_of(job)]

    named = {"accuracy": "max", "loss": "min", "train_loss": "min", "train_acc": "max"}
    assert primary_metrics(learner_job(named)) == [
        ("accuracy", "more", None),
        ("rated_loss", "less", None),
        ("loss", "less", None),
        ("train_acc", "more", None),
    ]
    assert primary_metrics(built_in_job(["recall_2", "loss"])) == [
        ("recall_2", "more", 1.0),
        ("rated_loss", "less", None),
        ("loss", "less", None),
    ]


@pytest.mark.parametrize(
    ("metrics", "evaluation", "text"),
    [
        ({"state": "max"}, {}, "learner.metrics.state: this name means something else"),
        ({"rated_loss": "min"}, {}, "means something else"),
        ({"f1": {"goal": "max", "formula": "max(a)"}}, {}, "learner.metrics.f1.formula: it is not plain arithmetic"),
        ({"f1": {"goal": "max", "formula": "1 + 1"}}, {}, "it reads no count"),
        ({"a": {"goal": "max", "formula": "b"}, "b": {"goal": "max", "formula": "c"}}, {}, "b is a formula itself"),
        ({"a": {"goal": "max", "formula": "train_a"}}, {}, "is a metric of train"),
        ({"train_a": {"goal": "max", "formula": "a"}}, {}, "formulas read those of evaluate"),
        ({"f1": "max"}, {"where": "none"}, "is named train_f1"),
        ({}, {"keep_best": True}, "evaluation.keep_best: list the metric"),
        ({"train_acc": "max"}, {"keep_best": True}, "evaluation.keep_best: list the metric"),
        ({}, {"metrics": ["macro_f1"]}, "learner.metrics"),
    ],
)
def test_validate_refuses_metrics_of_a_learner_that_cannot_work(metrics, evaluation, text):
    with pytest.raises(ConfigError, match=re.escape(text)):
        learner_job(metrics, **evaluation)


@pytest.mark.parametrize(
    ("metrics", "changes", "text"),
    [
        (["macro_f1"], {"loss": "mse"}, "classification metrics"),
        (["macro_f1"], {"evaluation": {"where": "none"}}, "nothing is evaluated"),
        (["macro_f1"], {"evaluation": {"where": "federated"}, "adaptation": {}}, "adaptation is measured by accuracy"),
        (["loss", "loss"], {}, "listed twice"),
        (["macro_f1"], {"model": {"name": "mlp", "classes": 301}}, "at most 300"),
        (["recall_10"], {"model": {"name": "mlp", "classes": 10}}, "from 0 to 9"),
    ],
)
def test_validate_refuses_metrics_of_the_built_in_loop_that_cannot_work(metrics, changes, text):
    with pytest.raises(ConfigError, match=f"evaluation.metrics: .*{text}"):
        built_in_job(metrics, **changes)


def test_a_dry_run_names_the_metrics_that_evaluate_does_not_return():
    job = learner_job(
        {
            "f1": "max",
            "macro_f1": "max",
            "recall_5": "max",
            "iou": {"goal": "max", "formula": "tp / (tp + fp)"},
            "train_a": "max",
        }
    )
    assert (
        missing_metrics(job, part(2, f1=0.5, tp=Count(1), **class_counts([0], [0])))
        == missing_metrics(job, part(0))
        == []
    )
    f1, macro_f1, _, iou = missing_metrics(job, part(2, F1=0.5, loss=1.0))
    assert f1 == "learner.metrics: the job names f1, but evaluate returns F1, loss; return it, or correct the name"
    assert "foglearn.class_counts" in macro_f1 and "the formula of iou reads fp, tp" in iou


def test_the_built_in_loop_counts_each_example_once():
    metrics, honest = round_log_of(built_in_job(["macro_f1"])).metrics, classified([0, 1], [0, 1])
    assert sanitise_evaluation(honest, metrics) and not sanitise_evaluation(
        honest | {"count/confusion/0/0": 1e12}, metrics
    )
