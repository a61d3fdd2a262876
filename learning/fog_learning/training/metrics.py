"""Validates the metrics that a Learner returns, and renames them for the server.

The renamed ones are the metrics of an op, the computation (`train` or `evaluate`) that the Learner was called for. This
module imports only numpy and the standard library.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from fog_learning.core.evaluation.class_counts import (
    COUNT_PREFIX,
    MAX_CLASSES,
    MAX_MATRIX_CLASSES,
    MAX_METRIC_VALUE,
    MAX_METRICS_PER_RESULT,
    METRIC_NAME_PATTERN,
    RESERVED,
    TRAIN_PREFIX,
    are_counts_consistent,
    confusion_matrix_or_class_totals,
    is_class_count,
    with_count_prefix,
)
from fog_learning.job.metric_names import normalise_metric_name


class Count(float):
    """A metric that is summed over the nodes, where a plain number is averaged.

    Adding a number to it gives a Count again.
    """

    def __add__(self, other: Any) -> Count:
        return Count(float(self) + float(other))

    __radd__ = __add__

    def __repr__(self) -> str:
        return f"Count({float(self)!r})"


def class_counts(labels: Any, predictions: Any) -> dict[str, float]:
    """Count a classifier's results.

    From the counts, the job derives `accuracy`, `macro_f1` and each class's recall over the data of all nodes.

    Args:
        labels: The true class of each example, a whole number from 0 to 299, in a list, array or tensor of any shape.
        predictions: The predicted classes, in the same shape.

    Returns:
        Metrics for `Learner.evaluate` to return. With classes up to 29 they are the confusion matrix; with more, three
            totals for each class. Those of several batches can be added with `collections.Counter.update`.

    Raises:
        ValueError: The shapes differ, or a value is no such class.
    """
    true_classes, predicted = _as_array(labels, "labels"), _as_array(predictions, "predictions")
    if true_classes.shape != predicted.shape:
        hint = "; pass classes, not scores: scores.argmax(1)" if predicted.ndim > true_classes.ndim else ""
        raise ValueError(
            f"class_counts: labels have the shape {true_classes.shape}, predictions {predicted.shape}{hint}"
        )
    if not true_classes.size:
        return {}
    true_classes, predicted = _as_classes(true_classes, "labels"), _as_classes(predicted, "predictions")
    classes = int(max(true_classes.max(), predicted.max())) + 1
    if classes <= MAX_MATRIX_CLASSES:
        cells = np.bincount(true_classes * classes + predicted).tolist()
        return {
            f"confusion/{cell // classes}/{cell % classes}": Count(count) for cell, count in enumerate(cells) if count
        }
    totals = {"hits": true_classes[true_classes == predicted], "labels": true_classes, "predictions": predicted}
    return {
        f"{kind}/{k}": Count(count)
        for kind, values in totals.items()
        for k, count in enumerate(np.bincount(values).tolist())
        if count
    }


def _as_array(values: Any, argument_name: str) -> np.ndarray[Any, Any]:
    try:
        return np.asarray(values.detach().cpu() if hasattr(values, "detach") else values)
    except (TypeError, ValueError, RuntimeError) as error:
        raise ValueError(
            f"class_counts: {argument_name} are not one array of classes; concatenate the batches first ({error})"
        ) from None


def _as_classes(values: np.ndarray[Any, Any], argument_name: str) -> np.ndarray[Any, Any]:
    values = values.ravel()
    if values.dtype.kind not in "biuf":
        raise ValueError(f"class_counts: {argument_name} hold {str(values[0])[:40]!r}; number the classes from 0")
    if values.dtype.kind == "f":
        non_integers = values[~np.isfinite(values) | (values != np.floor(values))]
        if non_integers.size:
            raise ValueError(
                f"class_counts: {argument_name} hold {non_integers[0]:g}; pass classes, not scores or probabilities"
            )
    if (min_class := int(values.min())) < 0:
        raise ValueError(
            f"class_counts: {argument_name} hold {min_class}; "
            "number the classes from 0, and leave out the examples that you ignore"
        )
    if (max_class := int(values.max())) >= MAX_CLASSES:
        raise ValueError(
            f"class_counts: {argument_name} hold class {max_class}, and the limit is {MAX_CLASSES} classes; "
            "return accuracy as a plain metric"
        )
    return values.astype(np.int64)


def to_op_metrics(metrics: object, training: bool) -> dict[str, float]:
    """Check what a Learner returned as metrics, and give them the names under which they are sent.

    Args:
        metrics: What `train` or `evaluate` returned as its second value.
        training: True if the metrics come from `train`.

    Returns:
        The metrics under their new names. Punctuation becomes `_`, so `val/acc` is `val_acc`. In training, `loss` keeps
            its name and the others become `train_NAME`. In evaluation, a Count becomes `count/NAME`. A mean that is
            None or not finite is NaN, but the `loss` of training must be finite.

    Raises:
        ValueError: The metrics are invalid. The text is written to follow "train returned".
    """
    if not isinstance(metrics, Mapping):
        raise ValueError(f"a {type(metrics).__name__} as metrics; return a dict of numbers")
    op_metrics: dict[str, float] = {}
    class_metrics: dict[str, float] = {}
    for name, value in metrics.items():
        if isinstance(name, str) and is_class_count(name):
            if training:
                raise ValueError("class_counts as metrics; only evaluate can return them")
            class_metrics[name] = _as_number(name, value)
            continue
        key = _metric_key(name, value, training)
        if key in op_metrics:
            raise ValueError(f"two metrics that would both be shown as {key!r}; rename one")
        may_be_undefined = not isinstance(value, Count) and not (training and key == "loss")
        op_metrics[key] = math.nan if may_be_undefined and _is_undefined(value) else _as_number(name, value)
        if len(op_metrics) > MAX_METRICS_PER_RESULT:
            raise ValueError(
                f"more than {MAX_METRICS_PER_RESULT} metrics; return fewer (those of class_counts are not counted)"
            )
    if not are_counts_consistent(class_metrics):
        raise ValueError(
            "class counts that no labels and predictions could produce; "
            "return those of class_counts as they are, or their sums"
        )
    return op_metrics | with_count_prefix(confusion_matrix_or_class_totals(class_metrics))


def _is_undefined(value: Any) -> bool:
    scalar = value.item() if getattr(value, "shape", None) == () else value
    return scalar is None or (isinstance(scalar, float) and not math.isfinite(scalar))


def _metric_key(raw_name: object, value: object, training: bool) -> str:
    if not isinstance(raw_name, str) or not METRIC_NAME_PATTERN.fullmatch(name := normalise_metric_name(raw_name)):
        raise ValueError(
            f"a metric named {repr(raw_name)[:60]}; a name begins with a letter, and has at most 40 characters of ASCII"
        )
    if training:
        if isinstance(value, Count):
            raise ValueError(
                f"a Count as the metric {name!r}; metrics of training are averaged, and only evaluate can return counts"
            )
        return name if name == "loss" else TRAIN_PREFIX + name.removeprefix(TRAIN_PREFIX)
    if name in RESERVED or name.startswith(TRAIN_PREFIX):
        raise ValueError(f"a metric named {name!r}, which means something else in a job's history; rename it")
    if name == "loss" and isinstance(value, Count):
        raise ValueError("a Count as the metric 'loss'; return the mean over the examples as a plain number")
    return COUNT_PREFIX + name if isinstance(value, Count) else name


def _as_number(name: str, value: Any) -> float:
    if shape := tuple(getattr(value, "shape", ())):
        raise ValueError(f"an array of shape {shape} as the metric {name!r}; a metric is one finite number")
    try:
        scalar = value.item() if hasattr(value, "item") else value
        number = math.nan if isinstance(scalar, str | bytes | bytearray | memoryview) else float(scalar)
    except (TypeError, ValueError):
        number = math.nan
    except OverflowError:
        raise ValueError(f"a number beyond {MAX_METRIC_VALUE:g} as the metric {name!r}") from None
    if not abs(number) <= MAX_METRIC_VALUE:  # unlike `>`, this also catches NaN
        value_text = repr(value[:40]) if isinstance(value, str) else str(value)[:40]
        limit_text = f" up to {MAX_METRIC_VALUE:g}" if math.isfinite(number) else ""
        raise ValueError(f"{value_text} as the metric {name!r}; a metric is one finite number{limit_text}")
    return number
