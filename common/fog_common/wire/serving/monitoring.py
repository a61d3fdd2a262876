"""What a serving node tells of drift, captured rows and labels: figures only, never a row or a histogram (ADR 70)."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct, field

from fog_common.wire.types import NonNegativeInt, Ratio, ShortStr

MAX_COMPARED_ROWS: Final = 500
"""Held-out rows that one node gives to the gate on labels, which bounds its say in the decision."""
MAX_ACCURACY_ROWS: Final = 200
"""A node's accuracy is that of so many of its newest labelled rows."""


class DriftState(Struct, frozen=True):
    """Of the version that answers."""

    state: Literal["learning", "steady", "drifting"] = "learning"
    """learning: no window has been compared with the reference yet."""
    windows: NonNegativeInt = 0
    """Closed so far, with those of the reference."""
    distance: Ratio = 0.0
    """Total variation between the last window and the reference, in `feature`."""
    feature: ShortStr = ""
    """The one that differs most."""


class CaptureState(Struct, frozen=True):
    """The node's store for the model."""

    rows: NonNegativeInt = 0
    size_bytes: NonNegativeInt = 0
    labelled: NonNegativeInt = 0
    held_out: NonNegativeInt = 0
    """Of the labelled rows, those that never train."""
    labels_total: NonNegativeInt = 0
    """Since the store began, also of rows that have left it."""
    judged: Annotated[int, Meta(ge=0, le=MAX_ACCURACY_ROWS)] = 0
    """Labelled rows that were drawn at random, and that the present version has answered."""
    accuracy: Ratio | None = None
    """On these; null without any."""
    problem: Annotated[str, Meta(max_length=500)] = ""
    """Why nothing is captured now."""


class LabelCounts(Struct, frozen=True):
    """Labelled, held-out rows that both versions of a rollout have answered."""

    rows: NonNegativeInt = 0
    both: NonNegativeInt = 0
    only_old: NonNegativeInt = 0
    only_new: NonNegativeInt = 0
    """Which of the versions were right."""
    pending: NonNegativeInt = 0
    """Further rows, which they have yet to answer."""


class MonitorState(Struct, frozen=True):
    drift: DriftState | None = None
    """None: it is not measured, or withheld."""
    capture: CaptureState | None = None
    """None: the node's policy does not allow it."""
    label_counts: LabelCounts | None = field(default=None, name="compared")
    """In the attempt of its ServingState; None: the comparison has not begun."""
