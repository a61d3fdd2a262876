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
    left, top, right, bottom = np.ascontiguousarray(second.T)
    widths = np.minimum(first[:, 2:3], right) - np.maximum(first[:, 0:1], left)
    heights = np.minimum(first[:, 3:4], bottom) - np.maximum(first[:, 1:2], top)
    shared = np.maximum(widths, 0) * np.maximum(heights, 0)
    union = _areas(first)[:, None] + _areas(second) - shared
    return np.asarray(shared / np.maximum(union, _SMALLEST_AREA))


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

    def clashes(first: Array, second: Array) -> Array:
        is_near = overlaps(candidates.boxes[first], candidates.boxes[second]) > max_overlap
        return np.asarray(is_near & (candidates.classes[first, None] == candidates.classes[second]))

    # A call of numpy for each box would take most of the time. So a block of candidates is compared at once with the
    # boxes that were kept before it, and what is left of the block with itself.
    kept = np.empty(0, np.int64)
    for start in range(0, len(candidates.scores), _BLOCK_SIZE):
        block = np.arange(start, min(start + _BLOCK_SIZE, len(candidates.scores)))
        if len(kept):
            block = block[~clashes(kept, block).any(0)]
        if len(block) > 1:
            block = block[_unsuppressed(clashes(block, block))]
        kept = np.concatenate([kept, block])
        if len(kept) >= MAX_BOXES:
            break
    return candidates.select(kept[:MAX_BOXES])


def _unsuppressed(clashes: Array) -> list[int]:
    """Return the rows of a symmetric matrix that clash with no earlier row that is returned."""
    kept = []
    suppressed_bits = 0
    for index, row in enumerate(np.packbits(clashes, axis=1, bitorder="little")):
        if not suppressed_bits >> index & 1:
            kept.append(index)
            suppressed_bits |= int.from_bytes(row.tobytes(), "little")
    return kept


def _areas(boxes: Array) -> Array:
    sides = np.maximum(boxes[:, 2:] - boxes[:, :2], 0)
    return np.asarray(sides[:, 0] * sides[:, 1])
