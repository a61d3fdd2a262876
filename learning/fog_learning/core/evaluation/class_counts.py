"""The counts of a classifier's evaluation, which add up over batches and nodes, and the limits on a job's metrics.

The counts have one of two forms. The confusion matrix is `confusion/TRUE/PREDICTED`. Where that would not fit into a
message, each class K has `hits/K`, `labels/K` and `predictions/K`. A count that is absent is 0. This module imports
only the standard library.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Final, NamedTuple

COUNT_PREFIX: Final = "count/"
"""The prefix of the values of an evaluation that are summed over the nodes instead of averaged."""
MAX_MATRIX_CLASSES: Final = 30
MAX_CLASSES: Final = 300
"""With these two limits, either form has at most 900 values, of the 1000 that a message can hold."""
MAX_METRICS_PER_RESULT: Final = 64
"""The most metrics that one training or evaluation may return, besides the class counts."""
MAX_METRIC_VALUE: Final = 1e30
METRIC_NAME_PATTERN: Final = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,39}")
RESERVED: Final = frozenset(
    {
        "round",
        "wall_s",
        "updates",
        "examples",
        "bytes",
        "joules",
        "round_bytes",
        "round_joules",
        "counted",
        "absent",
        "order",
        "numbers",
    }
    | {"cumulative_seconds", "cumulative_bytes", "cumulative_joules", "energy_source"}
    | {"rated_loss", "consensus_error", "lost_norm", "slots", "mean_staleness", "most_staleness"}
)
"""The built-in columns of a job's history (its table of rounds), whose names a user's metric may not take."""
TRAIN_PREFIX: Final = "train_"
"""Prefix of the metrics of training, other than `loss`, in a job's history."""

_CLASS_PATTERN = r"(0|[1-9][0-9]{0,2})"
_CELL_PATTERN: Final = re.compile(f"confusion/{_CLASS_PATTERN}/{_CLASS_PATTERN}")
_TOTAL_PATTERN: Final = re.compile(f"(hits|labels|predictions)/{_CLASS_PATTERN}")


class ClassTotals(NamedTuple):
    """For one class, the examples that have it (`labels`), that were predicted as it, and both (`hits`)."""

    hits: float = 0.0
    labels: float = 0.0
    predictions: float = 0.0

    @property
    def recall(self) -> float | None:
        return self.hits / self.labels if self.labels else None

    @property
    def precision(self) -> float | None:
        return self.hits / self.predictions if self.predictions else None

    @property
    def f1(self) -> float:
        return 2 * self.hits / (self.labels + self.predictions) if self.hits else 0.0


def is_class_count(name: str) -> bool:
    """Whether this is the name of a class count in either form, with class numbers within the limits."""
    if cell := _CELL_PATTERN.fullmatch(name):
        return max(int(cell[1]), int(cell[2])) < MAX_MATRIX_CLASSES
    total = _TOTAL_PATTERN.fullmatch(name)
    return total is not None and int(total[2]) < MAX_CLASSES


def are_counts_consistent(counts: Mapping[str, float]) -> bool:
    """Whether some labels and predictions could have produced these class counts."""
    if not all(is_class_count(name) and 0 <= value <= 2**53 and value == int(value) for name, value in counts.items()):
        return False
    totals = class_totals(counts).values()
    label_count = math.fsum(class_total.labels for class_total in totals)
    prediction_count = math.fsum(class_total.predictions for class_total in totals)
    return label_count == prediction_count and all(
        class_total.hits <= min(class_total.labels, class_total.predictions) for class_total in totals
    )


def confusion_matrix(counts: Mapping[str, float]) -> dict[tuple[int, int], float]:
    """Return the count of each pair (true class, predicted class) that the counts name."""
    return {
        (int(cell[1]), int(cell[2])): value for name, value in counts.items() if (cell := _CELL_PATTERN.fullmatch(name))
    }


def class_totals(counts: Mapping[str, float]) -> dict[int, ClassTotals]:
    """Return the totals of each class that occurs as a label or a prediction, in order.

    The counts may mix both forms, and other names are ignored.
    """
    sums: dict[int, dict[str, float]] = defaultdict(lambda: dict.fromkeys(ClassTotals._fields, 0.0))
    for (true, predicted), value in confusion_matrix(counts).items():
        sums[true]["labels"] += value
        sums[predicted]["predictions"] += value
        sums[true]["hits"] += value if true == predicted else 0.0
    for name, value in counts.items():
        if total := _TOTAL_PATTERN.fullmatch(name):
            kind, class_number = total.groups()
            sums[int(class_number)][kind] += value
    return {
        class_index: ClassTotals(**sums[class_index]) for class_index in sorted(sums) if any(sums[class_index].values())
    }


def confusion_matrix_or_class_totals(counts: Mapping[str, float]) -> dict[str, float]:
    """Return the class counts in one form: the confusion matrix if all are in it, and otherwise the totals."""
    if not any(map(_TOTAL_PATTERN.fullmatch, counts)):
        return {name: value for name, value in counts.items() if _CELL_PATTERN.fullmatch(name) and value}
    return {
        f"{kind}/{class_index}": value
        for class_index, class_total in class_totals(counts).items()
        for kind, value in class_total._asdict().items()
        if value
    }


def extract_counts(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the counts among the values of an evaluation, without their prefix."""
    return {name.removeprefix(COUNT_PREFIX): value for name, value in metrics.items() if name.startswith(COUNT_PREFIX)}


def with_count_prefix(counts: Mapping[str, float]) -> dict[str, float]:
    """Return the counts under the names that they have in an evaluation. This reverses `extract_counts`."""
    return {COUNT_PREFIX + name: value for name, value in counts.items()}
