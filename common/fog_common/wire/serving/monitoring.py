"""What a serving node tells of drift, captured rows and labels: figures only, never a row or a histogram (ADR 70)."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.wire.types import Ratio, Whole, Word

MOST_COMPARED: Final = 500
"""Held-out rows that one node gives to the gate on labels, which bounds its say in the decision."""
MOST_JUDGED: Final = 200
"""A node's accuracy is that of so many of its newest labelled rows."""


class DriftState(Struct, frozen=True):
    """Of the version that answers."""

    state: Literal["learning", "steady", "drifting"] = "learning"
    """learning: no window has been compared with the reference yet."""
    windows: Whole = 0
    """Closed so far, with those of the reference."""
    distance: Ratio = 0.0
    """Total variation between the last window and the reference, in `feature`."""
    feature: Word = ""
    """The one that differs most."""


class CaptureState(Struct, frozen=True):
    """The node's store for the model."""

    rows: Whole = 0
    size_bytes: Whole = 0
    labelled: Whole = 0
    held_out: Whole = 0
    """Of the labelled rows, those that never train."""
    labels_total: Whole = 0
    """Since the store began, also of rows that have left it."""
    judged: Annotated[int, Meta(ge=0, le=MOST_JUDGED)] = 0
    """Labelled rows that were drawn at random, and that the present version has answered."""
    accuracy: Ratio | None = None
    """On these; null without any."""
    problem: Annotated[str, Meta(max_length=500)] = ""
    """Why nothing is captured now."""


class LabelCounts(Struct, frozen=True):
    """Labelled, held-out rows that both versions of a rollout have answered."""

    rows: Whole = 0
    both: Whole = 0
    only_old: Whole = 0
    only_new: Whole = 0
    """Which of the versions were right."""
    pending: Whole = 0
    """Further rows, which they have yet to answer."""


class MonitorState(Struct, frozen=True):
    drift: DriftState | None = None
    """None: it is not measured, or withheld."""
    capture: CaptureState | None = None
    """None: the node's policy does not allow it."""
    compared: LabelCounts | None = None
    """In the attempt of its ServingState; None: the comparison has not begun."""
