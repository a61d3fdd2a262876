"""What a Learner may return as metrics."""

from __future__ import annotations

import re
from collections import Counter

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from fog_common.wire.api.jobs import RoundInfo
from fog_common.wire.api.json_form import OVERRIDABLE_ROUND_FIELDS, round_to_json
from fog_common.wire.api.slots import EvaluatedPeer
from fog_common.wire.types import MAX_ITEMS
from fog_learning.core.evaluation.class_counts import MAX_CLASSES, MAX_MATRIX_CLASSES, MAX_METRICS_PER_RESULT, RESERVED
from fog_learning.training.metrics import Count, class_counts, to_op_metrics
from fog_learning.validation.job_reader import job_from
from fogctl.show.history import COST_COLUMNS, REMARK_COLUMNS
from support.learner_jobs import learner_spec


@pytest.mark.parametrize(
    "kind",
    [list, np.array, torch.tensor, lambda values: np.array(values, "f4"), lambda values: np.reshape(values, (2, 2))],
)
def test_class_counts_takes_lists_arrays_and_tensors(kind):
    assert class_counts(kind([0, 2, 2, 2]), kind([0, 0, 2, 2])) == {
        "confusion/0/0": 1,
        "confusion/2/0": 1,
        "confusion/2/2": 2,
    }


def test_class_counts_takes_booleans_small_integers_and_nothing():
    assert class_counts([True, False], torch.tensor([True, True])) == {"confusion/0/1": 1, "confusion/1/1": 1}
    assert class_counts(np.array([29], "u1"), np.array([29], "u1")) == {"confusion/29/29": 1}
    assert class_counts([], []) == {}


@pytest.mark.parametrize(
    ("labels", "predictions", "text"),
    [
        ([0, 1], [[0.2, 0.8], [0.6, 0.4]], "scores.argmax(1)"),
        ([0, 1], [0], "shape (2,), predictions (1,)"),
        ([0, 1], [0.2, 0.8], "predictions hold 0.2; pass classes"),
        ([0, 1], [0, np.nan], "predictions hold nan"),
        (["cat"], ["cat"], "labels hold 'cat'; number the classes"),
        ([-100], [0], "labels hold -100"),
        ([0], [300], "the limit is 300 classes"),
        ([[0, 1], [2]], [0, 1, 2], "concatenate the batches"),
        (None, None, "labels hold 'None'"),
    ],
)
def test_class_counts_refuses_values_that_are_not_classes(labels, predictions, text):
    with pytest.raises(ValueError, match=re.escape(text)):
        class_counts(labels, predictions)


@pytest.mark.parametrize("classes", [MAX_MATRIX_CLASSES, MAX_MATRIX_CLASSES + 1, MAX_CLASSES])
def test_the_largest_evaluation_fits_into_a_message(classes):
    labels, predictions = np.divmod(np.arange(classes**2), classes)
    numbers = to_op_metrics(
        {**class_counts(labels, predictions), **{f"m{k}": 0.5 for k in range(MAX_METRICS_PER_RESULT)}}, training=False
    )
    assert len(numbers) < MAX_ITEMS and ("count/confusion/0/0" in numbers) == (classes == MAX_MATRIX_CLASSES)


def test_counts_of_batches_add_up_although_their_forms_differ():
    total: Counter[str] = Counter()
    for labels, predictions in (([0, 1], [0, 0]), ([40, 0], [40, 0])):
        total.update({**class_counts(labels, predictions), "seen": Count(2)})
    whole = {**class_counts([0, 1, 40, 0], [0, 0, 40, 0]), "seen": Count(4)}
    assert to_op_metrics(total, training=False) == to_op_metrics(whole, training=False)


def test_training_metrics_and_counts_get_their_prefixes():
    values = {
        "loss": torch.tensor(0.5, requires_grad=True),
        "acc": np.float32(0.25),
        "train_lr": np.array(2),
        "ok": True,
    }
    assert to_op_metrics(values, training=True) == {"loss": 0.5, "train_acc": 0.25, "train_lr": 2.0, "train_ok": 1.0}
    assert to_op_metrics({"loss": 1, "tp": 1 + Count(torch.tensor(2))}, training=False) == {
        "loss": 1.0,
        "count/tp": 3.0,
    }


@pytest.mark.parametrize(
    ("metrics", "training", "text"),
    [
        (0.5, False, "a float as metrics"),
        ({"tp": Count("nan")}, False, "as the metric 'tp'"),
        ({"loss": torch.tensor(float("inf"))}, True, "as the metric 'loss'"),
        ({"f1": "0.5"}, False, "'0.5' as the metric 'f1'"),
        ({"f1": np.array("0.5")}, False, "as the metric 'f1'"),
        ({"loss": None}, True, "None as the metric"),
        ({"f1": 1j}, False, "1j as the metric"),
        ({"f1": [0.5]}, False, "[0.5] as the metric"),
        ({"f1": np.ones(1)}, False, "an array of shape (1,)"),
        ({"f1": 1e31}, False, "up to 1e+30"),
        ({"f1": 10**5000}, False, "beyond 1e+30"),
        ({3: 0.5}, False, "a metric named 3"),
        ({"1st": 0.5}, True, "a metric named '1st'"),
        ({"val/acc": 0.5, "val acc": 0.5}, False, "both be shown as 'val_acc'"),
        ({"examples": 5}, False, "means something else"),
        ({"train_acc": 5}, False, "means something else"),
        ({"acc": 1, "train_acc": 1}, True, "both be shown as 'train_acc'"),
        ({"tp": Count(1)}, True, "only evaluate can return counts"),
        ({"loss": Count(1)}, False, "return the mean"),
        (class_counts([0], [0]), True, "only evaluate"),
        ({"confusion/0/0": 0.5}, False, "no labels and predictions could produce"),
        ({f"m{k}": 0.5 for k in range(65)}, False, "more than 64 metrics"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_metrics_are_refused_with_the_reason(metrics, training, text):
    with pytest.raises(ValueError, match=re.escape(text)):
        to_op_metrics(metrics, training)


def test_punctuation_in_a_metric_name_becomes_underscores():
    assert [*to_op_metrics({"val/acc": 1, "mAP@0.5": 1, "top-1 (%)": 1, "a__b_": 1}, False)] == [
        "val_acc",
        "mAP_0_5",
        "top_1",
        "a__b_",
    ]


@pytest.mark.parametrize("value", [None, float("inf"), np.float32("nan"), torch.tensor(0) / 0], ids=repr)
def test_a_mean_without_a_value_is_nan(value):
    assert np.isnan(to_op_metrics({"auc": value}, False)["auc"])


def test_names_of_history_columns_are_reserved():
    assert {*RoundInfo.__struct_fields__, *COST_COLUMNS, *REMARK_COLUMNS} - OVERRIDABLE_ROUND_FIELDS <= RESERVED


def test_a_learner_metric_takes_precedence_over_an_overridable_history_column():
    assert to_op_metrics({"evaluated_peer": 0.5}, False) == {"evaluated_peer": 0.5}
    spec = learner_spec()
    job_from({**spec, "learner": {**spec["learner"], "metrics": {"evaluated_peer": "max"}}})
    entry = RoundInfo(
        round=1, wall_s=1.0, updates=1, examples=1, bytes=1, evaluated_peer=EvaluatedPeer(slot=0, node="pi-1", round=1)
    )
    assert round_to_json(entry)["evaluated_peer"]["node"] == "pi-1"
    assert round_to_json(replace(entry, numbers={"evaluated_peer": 0.5}))["evaluated_peer"] == 0.5
