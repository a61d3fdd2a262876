"""Describes how the outputs of an object detector become named boxes, and names the tensors of such an answer."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.wire.types import Names, Ratio

MAX_BOXES: Final = 300
"""The most boxes for one photo. Those with the lowest scores are cut off."""
DEFAULT_MIN_SCORE: Final = 0.25
BOXES_OUTPUT, SCORES_OUTPUT, CLASSES_OUTPUT, COUNT_OUTPUT = "boxes", "scores", "classes", "count"
"""The tensors that answer photos. For each photo, the first `count` entries of the others are in use, best first.

`boxes` is FP32 (photos, n, 4), with the left, top, right and bottom edge in pixels of the upright photo. `scores` is
FP32 (photos, n), `classes` is BYTES (photos, n) with the names, and `count` is INT64 (photos).
"""


class Detector(Struct, frozen=True):
    """Says what the outputs of a detector's graph mean."""

    form: str
    """How the outputs are laid out. `yolo` is one output (photos, 4 + classes, candidates), with the centre, width and
    height of each candidate in pixels of the input, and then the probability of each class.
    """
    classes: Names
    min_score: Ratio = DEFAULT_MIN_SCORE
    """Boxes with a lower score are left out."""
    max_overlap: Ratio = 0.5
    """Of two candidates of one class whose intersection over union is larger, only the better one is kept."""
