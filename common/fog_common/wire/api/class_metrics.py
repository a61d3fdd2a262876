"""The per-class metrics of a classifier, as the coordinator reports them in a job's status."""

from __future__ import annotations

from msgspec import Struct


class ClassInfo(Struct, frozen=True, kw_only=True):
    label: int
    """Number of the class."""
    name: str
    """The class's name in the data, or else its number."""
    examples: int
    """Evaluated examples that have this class."""
    recall: float | None
    """Null if no example has it."""
    precision: float | None
    """Null if no example was predicted as it."""
    f1: float


class ClassMetrics(Struct, frozen=True, kw_only=True):
    """A classifier's last evaluation, over the examples of all nodes."""

    round: int
    classes: tuple[ClassInfo, ...]
    """The classes that occur as a label or a prediction, in order."""
    confusion: tuple[tuple[int, ...], ...] = ()
    """The confusion matrix, with a row for each true class and a column for each predicted class, in the order of
    `classes`. It is empty with more than 30 classes.
    """
