"""Evaluates a detector on one node: matches its boxes with the labelled objects as COCO does. Needs only numpy."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np

from fog_common.runtime.machine import Metrics
from fog_learning.array_type import Array
from fog_learning.core.evaluation.box_histograms import (
    MAX_BOXES_PER_CLASS,
    OVERLAP_LEVELS,
    Bin,
    ClassHistogram,
    add_histograms,
    pack_histograms,
)
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES
from fog_learning.models.boxes import Detections, overlaps

EVALUATION_MIN_SCORE: Final = 0.01
"""An evaluation collects the boxes from this score on. It is low, because average precision covers every threshold."""
_MIN_OVERLAPS: Final = np.linspace(0.5, 0.95, OVERLAP_LEVELS)


def boxes_partial_result(found: Iterable[Detections], labels: Sequence[Array], class_count: int) -> Metrics:
    """Return the evaluation of some photos, in the form that can be pooled with those of other nodes.

    Args:
        found: The detections in each photo, with scores from 0 to 1. Their boxes have the unit of the labels.
        labels: For each photo an array (objects, 5), with the edges of each object's box and its class.
        class_count: The number of the job's classes, which is at most MAX_BOX_CLASSES.
    """
    if len(labels) == 0:
        return {EXAMPLES: 0.0}
    objects = np.zeros(class_count, np.int64)
    bins: list[list[Bin]] = [[] for _ in range(class_count)]
    for detections, photo_labels in zip(found, labels, strict=True):
        label_classes = photo_labels[:, 4].astype(np.int64)
        objects += np.bincount(label_classes, minlength=class_count)
        ranked = detections.select(np.argsort(-detections.scores, kind="stable"))
        ranked = ranked.select(np.isfinite(ranked.scores))
        for number in np.unique(ranked.classes).tolist():
            of_class = ranked.select(np.flatnonzero(ranked.classes == number)[:MAX_BOXES_PER_CLASS])
            keys = np.abs(of_class.scores.clip(0, 1)).astype(np.float32).view(np.int32)  # abs, because of -0.0
            hits = _hits(of_class.boxes, photo_labels[label_classes == number, :4])
            bins[number] += (Bin(key, 1, tuple(row)) for key, row in zip(keys.tolist(), hits.tolist(), strict=True))
    unsorted = list(map(ClassHistogram, objects.tolist(), bins))
    return {**pack_histograms(add_histograms([unsorted])), EXAMPLES: float(len(labels))}


def _hits(boxes: Array, objects: Array) -> Array:
    """Return 1 for each box and level of overlap at which the box finds an object, and otherwise 0.

    The boxes choose in turn. Each takes the free object that it overlaps most, and of equal ones the last.
    """
    hits = np.zeros((len(boxes), OVERLAP_LEVELS), np.int64)
    if len(objects) == 0:
        return hits
    overlap = overlaps(boxes.astype(np.float64), objects[::-1].astype(np.float64))
    is_free = np.ones((OVERLAP_LEVELS, len(objects)), bool)
    for index in np.flatnonzero(overlap.max(1) >= _MIN_OVERLAPS[0]):
        free_overlap = overlap[index] * is_free
        is_hit = free_overlap.max(1) >= _MIN_OVERLAPS
        is_free[is_hit, free_overlap.argmax(1)[is_hit]] = False
        hits[index] = is_hit
    return hits
