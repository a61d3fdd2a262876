"""The counts of a classifier's evaluation, which add up over batches and nodes. Pure; imports only the standard library.

They have one of two forms. The confusion matrix is `confusion/TRUE/PREDICTED`. Where that would not fit into a message, each class K has
`hits/K`, `labels/K` and `predictions/K`. A count that is absent is 0.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Final, NamedTuple

COUNT: Final = "count/"
"""Prefix of the numbers of an evaluation that are summed over the nodes."""
MATRIX_CLASSES: Final = 30
MOST_CLASSES: Final = 300
"""Either form then has at most 900 numbers, of the 1000 that a message holds."""
MOST_PER_CALL: Final = 64
"""Metrics of one training or evaluation, besides the counts of classes."""
LARGEST: Final = 1e30
"""Of a metric."""
NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,39}")
"""Of a metric."""
RESERVED: Final = frozenset(
    {"round", "wall_s", "updates", "examples", "bytes", "joules", "round_bytes", "round_joules", "counted", "absent", "order", "numbers"}
    | {"cumulative_seconds", "cumulative_bytes", "cumulative_joules", "energy_source"}
    | {"rated_loss", "consensus_error", "lost_norm", "slots", "mean_staleness", "most_staleness"}
)
"""Columns of a job's history, beside which the metrics of an evaluation stand."""
TRAIN: Final = "train_"
"""Prefix of the metrics of training, other than `loss`, in a job's history."""

_CLASS = r"(0|[1-9][0-9]{0,2})"
_CELL: Final = re.compile(f"confusion/{_CLASS}/{_CLASS}")
_TOTAL: Final = re.compile(f"(hits|labels|predictions)/{_CLASS}")


class ClassTotals(NamedTuple):
    """The examples that have a class, that were predicted as it, and both."""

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
    """Tell whether a name is that of a count of classes, within the limits."""
    if cell := _CELL.fullmatch(name):
        return max(int(cell[1]), int(cell[2])) < MATRIX_CLASSES
    return (total := _TOTAL.fullmatch(name)) is not None and int(total[2]) < MOST_CLASSES


def consistent(counts: Mapping[str, float]) -> bool:
    """Tell whether some labels and predictions could have given these counts of classes."""
    if not all(is_class_count(name) and 0 <= value <= 2**53 and value == int(value) for name, value in counts.items()):
        return False
    totals = class_totals(counts).values()
    balanced = math.fsum(each.labels for each in totals) == math.fsum(each.predictions for each in totals)
    return balanced and all(each.hits <= min(each.labels, each.predictions) for each in totals)


def confusion(counts: Mapping[str, float]) -> dict[tuple[int, int], float]:
    """Return the count of each pair (true class, predicted class) that the counts name."""
    return {(int(cell[1]), int(cell[2])): value for name, value in counts.items() if (cell := _CELL.fullmatch(name))}


def class_totals(counts: Mapping[str, float]) -> dict[int, ClassTotals]:
    """Return the totals of each class that occurs as a label or a prediction, in order. The counts may mix both forms, and other names."""
    sums: dict[int, dict[str, float]] = defaultdict(lambda: dict.fromkeys(ClassTotals._fields, 0.0))
    for (true, predicted), value in confusion(counts).items():
        sums[true]["labels"] += value
        sums[predicted]["predictions"] += value
        sums[true]["hits"] += value if true == predicted else 0.0
    for name, value in counts.items():
        if total := _TOTAL.fullmatch(name):
            sums[int(total[2])][total[1]] += value
    return {number: ClassTotals(**sums[number]) for number in sorted(sums) if any(sums[number].values())}


def in_one_form(counts: Mapping[str, float]) -> dict[str, float]:
    """Return only the counts of classes: the confusion matrix if all have that form, otherwise the totals of each class."""
    if not any(map(_TOTAL.fullmatch, counts)):
        return {name: value for name, value in counts.items() if _CELL.fullmatch(name) and value}
    return {f"{kind}/{number}": value for number, each in class_totals(counts).items() for kind, value in each._asdict().items() if value}


def counts_of(numbers: Mapping[str, float]) -> dict[str, float]:
    """Return the counts among the numbers of an evaluation, without their prefix."""
    return {name.removeprefix(COUNT): value for name, value in numbers.items() if name.startswith(COUNT)}


def as_counts(counts: Mapping[str, float]) -> dict[str, float]:
    """Return counts as numbers of an evaluation; the reverse of `counts_of`."""
    return {COUNT + name: value for name, value in counts.items()}
