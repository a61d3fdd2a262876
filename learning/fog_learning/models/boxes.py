"""Geometry of boxes, and non-maximum suppression. Training, evaluation and serving share it. Needs only numpy.

A box is its left, top, right and bottom edge. The functions work in any unit.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from fog_common.wire.data.boxes import MAX_BOXES
from fog_learning.array_type import Array

MAX_CANDIDATES: Final = 3000
"""Only this many of the best candidates enter the suppression, which bounds its time."""
_BLOCK_SIZE: Final = 128
_SMALLEST_AREA: Final = np.finfo(np.float32).tiny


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
    return _paired_overlaps(first.T[:, :, None], second.T[:, None, :])


def best_detections(boxes: Array, class_scores: Array, min_score: float, max_overlap: float) -> Detections:
    """Give each candidate its best class, and keep those that no better box of that class overlaps.

    `boxes` is (candidates, 4), and `class_scores` is (candidates, classes).
    """
    scores = class_scores.max(1)
    order = best_first(scores, min_score)
    return suppress_overlaps(Detections(boxes[order], scores[order], class_scores[order].argmax(1)), max_overlap)


def best_first(scores: Array, min_score: float) -> Array:
    """Return the positions of the best MAX_CANDIDATES scores that reach `min_score`. NaN reaches none."""
    positions = np.flatnonzero(scores >= min_score)
    if len(positions) > MAX_CANDIDATES:
        reached = scores[positions]
        positions = positions[reached >= np.partition(reached, -MAX_CANDIDATES)[-MAX_CANDIDATES]]
    return np.asarray(positions[np.argsort(-scores[positions], kind="stable")[:MAX_CANDIDATES]])


def suppress_overlaps(candidates: Detections, max_overlap: float) -> Detections:
    """Keep the first MAX_BOXES candidates that no kept box of their class overlaps. They come best first."""
    if max_overlap >= 1:
        return candidates.select(np.arange(min(len(candidates.scores), MAX_BOXES)))
    edges = np.ascontiguousarray(candidates.boxes.T)
    classes = candidates.classes.astype(np.int32)

    def clashes(first: Array, second: Array) -> tuple[Array, Array]:
        """Return the pairs of positions in `first` and `second` whose boxes have one class and overlap too much."""
        some, others = edges.take(first, axis=1), edges.take(second, axis=1)
        # Few pairs touch at all, and comparisons find them sooner than the overlap of every pair would.
        touches = classes[first, None] == classes[second]
        for axis in (0, 1):
            touches &= (some[axis, :, None] < others[axis + 2]) & (some[axis + 2, :, None] > others[axis])
        rows, columns = np.divmod(np.flatnonzero(touches), len(second))
        is_near = _paired_overlaps(some.take(rows, axis=1), others.take(columns, axis=1)) > max_overlap
        return rows[is_near], columns[is_near]

    # A call of numpy for each box would take most of the time. So a block of candidates is compared at once with the
    # boxes that were kept before it, and what is left of the block with itself.
    kept = np.empty(0, np.int64)
    for start in range(0, len(classes), _BLOCK_SIZE):
        block = np.arange(start, min(start + _BLOCK_SIZE, len(classes)))
        if len(kept):
            block = np.delete(block, clashes(kept, block)[1])
        if len(block) > 1:
            block = np.delete(block, _suppressed(*clashes(block, block)))
        kept = np.concatenate([kept, block])
        if len(kept) >= MAX_BOXES:
            break
    return candidates.select(kept[:MAX_BOXES])


def _suppressed(rows: Array, columns: Array) -> list[int]:
    """Return the positions that clash with an earlier one that is not suppressed itself. `rows` must be sorted."""
    suppressed: set[int] = set()
    is_ordered = rows < columns
    for better, worse in zip(rows[is_ordered].tolist(), columns[is_ordered].tolist(), strict=True):
        if better not in suppressed:
            suppressed.add(worse)
    return list(suppressed)


def _paired_overlaps(first: Array, second: Array) -> Array:
    """Return the intersection over union of boxes whose four edges lie along the first axis."""
    shared = _area(np.maximum(first[:2], second[:2]), np.minimum(first[2:], second[2:]))
    union = _area(first[:2], first[2:]) + _area(second[:2], second[2:]) - shared
    return np.asarray(shared / np.maximum(union, _SMALLEST_AREA))


def _area(start: Array, end: Array) -> Array:
    width, height = np.maximum(end - start, 0)
    return np.asarray(width * height)
