"""The metrics that a Learner returns, and their form as the numbers of an op. Imports only numpy and the standard library."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from fog_learning.core.class_counts import (
    COUNT,
    LARGEST,
    MATRIX_CLASSES,
    MOST_CLASSES,
    MOST_PER_CALL,
    NAME,
    RESERVED,
    TRAIN,
    as_counts,
    consistent,
    in_one_form,
    is_class_count,
)
from fog_learning.job.metric_names import plain_name


class Count(float):
    """A metric that is summed over the nodes, where a plain number is averaged. Adding a number to it gives a Count again."""

    def __add__(self, other: Any) -> Count:
        return Count(float(self) + float(other))

    __radd__ = __add__

    def __repr__(self) -> str:
        return f"Count({float(self)!r})"


def class_counts(labels: Any, predictions: Any) -> dict[str, float]:
    """Count a classifier's results, from which the job derives `accuracy`, `macro_f1` and each class's recall over the data of all nodes.

    Args:
        labels: The true class of each example, a whole number from 0 to 299, in a list, array or tensor of any shape.
        predictions: The predicted classes, in the same shape.

    Returns:
        Metrics for `Learner.evaluate` to return. With classes up to 29 they are the confusion matrix; with more, three totals for each class.
        Those of several batches can be added with `collections.Counter.update`.

    Raises:
        ValueError: The shapes differ, or a value is no such class.
    """
    true, predicted = _as_array(labels, "labels"), _as_array(predictions, "predictions")
    if true.shape != predicted.shape:
        hint = "; pass classes, not scores: scores.argmax(1)" if predicted.ndim > true.ndim else ""
        raise ValueError(f"class_counts: labels have the shape {true.shape}, predictions {predicted.shape}{hint}")
    if not true.size:
        return {}
    true, predicted = _as_classes(true, "labels"), _as_classes(predicted, "predictions")
    classes = int(max(true.max(), predicted.max())) + 1
    if classes <= MATRIX_CLASSES:
        cells = np.bincount(true * classes + predicted).tolist()
        return {f"confusion/{cell // classes}/{cell % classes}": Count(count) for cell, count in enumerate(cells) if count}
    totals = {"hits": true[true == predicted], "labels": true, "predictions": predicted}
    return {f"{kind}/{k}": Count(count) for kind, values in totals.items() for k, count in enumerate(np.bincount(values).tolist()) if count}


def _as_array(values: Any, what: str) -> np.ndarray[Any, Any]:
    try:
        return np.asarray(values.detach().cpu() if hasattr(values, "detach") else values)
    except (TypeError, ValueError, RuntimeError) as error:
        raise ValueError(f"class_counts: {what} are not one array of classes; concatenate the batches first ({error})") from None


def _as_classes(values: np.ndarray[Any, Any], what: str) -> np.ndarray[Any, Any]:
    values = values.ravel()
    if values.dtype.kind not in "biuf":
        raise ValueError(f"class_counts: {what} hold {str(values[0])[:40]!r}; number the classes from 0")
    if values.dtype.kind == "f" and (broken := values[~np.isfinite(values) | (values != np.floor(values))]).size:
        raise ValueError(f"class_counts: {what} hold {broken[0]:g}; pass classes, not scores or probabilities")
    if (least := int(values.min())) < 0:
        raise ValueError(f"class_counts: {what} hold {least}; number the classes from 0, and leave out the examples that you ignore")
    if (most := int(values.max())) >= MOST_CLASSES:
        raise ValueError(f"class_counts: {what} hold class {most}, and the limit is {MOST_CLASSES} classes; return accuracy as a plain metric")
    return values.astype(np.int64)


def as_numbers(metrics: object, training: bool) -> dict[str, float]:
    """Check what a Learner returned as metrics, and name it for the protocols.

    Args:
        metrics: What `train` or `evaluate` returned as its second value.
        training: They are those of `train`.

    Returns:
        A name's signs become `_`, so `val/acc` is `val_acc`. Of training, `loss` keeps its name and the others become `train_NAME`.
        Of evaluation, a Count becomes `count/NAME`. A mean that is None or not finite is NaN, but the `loss` of training must be finite.

    Raises:
        ValueError: These are no metrics. The text goes on after "train returned".
    """
    if not isinstance(metrics, Mapping):
        raise ValueError(f"a {type(metrics).__name__} as metrics; return a dict of numbers")
    numbers: dict[str, float] = {}
    classes: dict[str, float] = {}
    for name, value in metrics.items():
        if isinstance(name, str) and is_class_count(name):
            if training:
                raise ValueError("class_counts as metrics; only evaluate can return them")
            classes[name] = _as_number(name, value)
            continue
        if (key := _key(name, value, training)) in numbers:
            raise ValueError(f"two metrics that would both be shown as {key!r}; rename one")
        optional = not isinstance(value, Count) and not (training and key == "loss")
        numbers[key] = math.nan if optional and _is_undefined(value) else _as_number(name, value)
        if len(numbers) > MOST_PER_CALL:
            raise ValueError(f"more than {MOST_PER_CALL} metrics; return fewer (those of class_counts are not counted)")
    if not consistent(classes):
        raise ValueError("class counts that no labels and predictions could produce; return those of class_counts as they are, or their sums")
    return numbers | as_counts(in_one_form(classes))


def _is_undefined(value: Any) -> bool:
    plain = value.item() if getattr(value, "shape", None) == () else value
    return plain is None or (isinstance(plain, float) and not math.isfinite(plain))


def _key(given: object, value: object, training: bool) -> str:
    if not isinstance(given, str) or not NAME.fullmatch(name := plain_name(given)):
        raise ValueError(f"a metric named {repr(given)[:60]}; a name begins with a letter, and has at most 40 characters of ASCII")
    if training:
        if isinstance(value, Count):
            raise ValueError(f"a Count as the metric {name!r}; metrics of training are averaged, and only evaluate can return counts")
        return name if name == "loss" else TRAIN + name.removeprefix(TRAIN)
    if name in RESERVED or name.startswith(TRAIN):
        raise ValueError(f"a metric named {name!r}, which means something else in a job's history; rename it")
    if name == "loss" and isinstance(value, Count):
        raise ValueError("a Count as the metric 'loss'; return the mean over the examples as a plain number")
    return COUNT + name if isinstance(value, Count) else name


def _as_number(name: str, value: Any) -> float:
    if shape := tuple(getattr(value, "shape", ())):
        raise ValueError(f"an array of shape {shape} as the metric {name!r}; a metric is one finite number")
    try:
        plain = value.item() if hasattr(value, "item") else value
        number = math.nan if isinstance(plain, str | bytes | bytearray | memoryview) else float(plain)
    except (TypeError, ValueError):
        number = math.nan
    except OverflowError:
        raise ValueError(f"a number beyond {LARGEST:g} as the metric {name!r}") from None
    if not abs(number) <= LARGEST:
        shown = repr(value[:40]) if isinstance(value, str) else str(value)[:40]
        raise ValueError(f"{shown} as the metric {name!r}; a metric is one finite number{f' up to {LARGEST:g}' if math.isfinite(number) else ''}")
    return number
