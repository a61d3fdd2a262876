"""The per-class metrics of a classifier or a detector, as the coordinator reports them in a job's status."""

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


class ObjectClassInfo(Struct, frozen=True, kw_only=True):
    """How well a detector finds one class. A box is right if its intersection over union with an object is 0.5 or more."""

    label: int
    """Number of the class."""
    name: str
    objects: int
    """The labelled objects of this class in the held-out photos."""
    ap50: float | None
    """The average precision over all scores. Null if there is no object, and the class then does not count in mAP."""
    boxes: int
    """The boxes with at least the `min_score`."""
    hits: int
    """The right ones among them."""
    precision: float | None
    """`hits` as a share of `boxes`. Null if there is no box."""
    recall: float | None
    """`hits` as a share of `objects`. Null if there is no object."""


class DetectionMetrics(Struct, frozen=True, kw_only=True):
    """A detector's last evaluation, over the held-out photos of all nodes."""

    round: int
    min_score: float
    """The score from which the served model reports a box by default."""
    classes: tuple[ObjectClassInfo, ...]
