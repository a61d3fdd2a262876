"""The metrics that a Learner returns, and their form as the numbers of an op. Imports only numpy and the standard library."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np


class Count(float):
    """A metric that is summed over the nodes, where a plain number is averaged."""


def class_counts(labels: Any, predictions: Any) -> dict[str, float]:
    """Count the confusion matrix of a classifier, from which the job derives `accuracy`, `macro_f1` and each class's recall over all nodes.

    Args:
        labels: The true class of each example, a whole number from 0.
        predictions: The predicted class of each example.
    """
    pairs, counts = np.unique(np.stack([np.asarray(labels), np.asarray(predictions)], axis=1), axis=0, return_counts=True)
    return {f"confusion/{true}/{predicted}": Count(count) for (true, predicted), count in zip(pairs, counts, strict=True)}


def as_numbers(metrics: object, training: bool) -> dict[str, float]:
    """Check what a Learner returned as metrics, and name it for the protocols.

    Of training, `loss` keeps its name and the others become `train_NAME`. Of evaluation, a Count becomes `count/NAME`.

    Raises:
        ValueError: These are no metrics. The text goes on after "train returned".
    """
    if not isinstance(metrics, Mapping):
        raise ValueError(f"a {type(metrics).__name__} as metrics; return a dict of numbers")
    numbers = {}
    for name, value in metrics.items():
        if isinstance(value, str | bytes) or not hasattr(value, "__float__") or not math.isfinite(float(value)):
            raise ValueError(f"{str(value)[:40]!r} as the metric {name!r}; a metric is one finite number")
        prefix = ("" if name == "loss" else "train_") if training else "count/" if isinstance(value, Count) else ""
        numbers[f"{prefix}{name}"] = float(value)
    return numbers
