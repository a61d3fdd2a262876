"""Geometry of boxes, and non-maximum suppression. Training, evaluation and serving share it. Needs only numpy.

A box is its left, top, right and bottom edge. The functions work in any unit.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np

from fog_common.wire.data.boxes import MAX_BOXES

Array = np.ndarray[Any, Any]
MAX_CANDIDATES: Final = 3000
"""Only this many of the best candidates enter the suppression, which bounds its time."""


class Detections(NamedTuple):
    """The objects that were found in one photo, the best first."""

    boxes: Array
    """Floats of shape (n, 4)."""
    scores: Array
    classes: Array
    """The number of each box's class."""

    def select(self, index: Array) -> Detections:
        return Detections(self.boxes[index], self.scores[index], self.classes[index])


def overlaps(first: Array, second: Array) -> Array:
    """Return the intersection over union of each of the `first` boxes with each of the `second`."""
    sides = np.minimum(first[:, None, 2:], second[:, 2:]) - np.maximum(first[:, None, :2], second[:, :2])
    shared = sides.clip(0).prod(2)
    union = _areas(first)[:, None] + _areas(second) - shared
    return np.asarray(shared / np.maximum(union, np.finfo(np.float32).tiny))


def best_detections(boxes: Array, class_scores: Array, min_score: float, max_overlap: float) -> Detections:
    """Give each candidate its best class, and keep those that no better box of that class overlaps.

    `boxes` is (candidates, 4), and `class_scores` is (candidates, classes).
    """
    scores = class_scores.max(1)
    order = np.flatnonzero(scores >= min_score)
    order = order[np.argsort(-scores[order], kind="stable")[:MAX_CANDIDATES]]
    candidates = Detections(boxes[order], scores[order], class_scores[order].argmax(1))
    is_open = np.ones(len(order), bool)
    kept: list[int] = []
    while is_open.any() and len(kept) < MAX_BOXES:
        best = int(is_open.argmax())
        kept.append(best)
        is_near = overlaps(candidates.boxes[best : best + 1], candidates.boxes)[0] > max_overlap
        is_open &= ~(is_near & (candidates.classes == candidates.classes[best]))
        is_open[best] = False
    return candidates.select(np.array(kept, np.int64))


def _areas(boxes: Array) -> Array:
    return np.asarray((boxes[:, 2:] - boxes[:, :2]).clip(0).prod(1))
