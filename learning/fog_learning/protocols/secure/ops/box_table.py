"""Converts a detector's histograms of scores to and from a table of fixed size, which secure aggregation can sum.

Masked counts add up only if all members use the same bins, and all bins are sent, since the empty ones would tell about
a node's data. The bins are equally wide in the logit of the score. To keep the table small, it counts hits only at the
first level of overlap, so it gives `map50` and not `map50_95`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import numpy as np

from fog_common.wire.data.boxes import DEFAULT_MIN_SCORE
from fog_learning.core.arrays import Array
from fog_learning.core.evaluation.box_histograms import BOXES_PREFIX, MAX_BOX_CLASSES, Bin, ClassHistogram

CLASS_COUNT_BY_TABLE: Final = {f"{BOXES_PREFIX}{count}": count for count in range(1, MAX_BOX_CLASSES + 1)}
_MAX_BINS_PER_CLASS, _MAX_BINS = 1024, 16_384
_LOWEST_LOGIT, _HIGHEST_LOGIT = -5.0, 16.0
"""From just below the lowest score that is evaluated, to about the highest float32 below 1."""
_CELL: Final = np.dtype(">u4")


def table_name(class_count: int) -> str:
    return f"{BOXES_PREFIX}{class_count}"


def table_bits(class_count: int) -> int:
    """Return the size of the table. Each class has a row: its objects, the boxes of each bin, and their hits."""
    return 8 * _CELL.itemsize * class_count * (1 + 2 * len(_lower_edges(class_count)))


def table_from_histograms(histograms: Sequence[ClassHistogram]) -> int:
    """Return the table as one big integer, so that the sum of such integers is the sum of the tables."""
    edges = _lower_edges(len(histograms))
    rows = []
    for histogram in histograms:
        indices = np.searchsorted(edges, [entry.key for entry in histogram.bins], side="right") - 1
        boxes = np.bincount(indices, [entry.boxes for entry in histogram.bins], len(edges))
        hits = np.bincount(indices, [entry.hits[0] for entry in histogram.bins], len(edges))
        rows.append(np.concatenate([[histogram.objects], boxes, hits]))
    return int.from_bytes(np.array(rows).astype(_CELL).tobytes(), "big")


def histograms_from_table(table: int, class_count: int) -> list[ClassHistogram]:
    edges = _lower_edges(class_count).tolist()
    bits = table_bits(class_count)
    cells = np.frombuffer((table % (1 << bits)).to_bytes(bits // 8, "big"), _CELL)
    histograms = []
    for objects, *counts in cells.reshape(class_count, -1).tolist():
        columns = zip(edges, counts[: len(edges)], counts[len(edges) :], strict=True)
        bins = [Bin(key, boxes, (hits,)) for key, boxes, hits in columns if boxes]
        histograms.append(ClassHistogram(objects, bins[::-1], levels=1))
    return histograms


def _lower_edges(class_count: int) -> Array:
    """Return the `score_key` at which each bin begins, in rising order. One begins at DEFAULT_MIN_SCORE."""
    bin_count = min(_MAX_BINS_PER_CLASS, _MAX_BINS // class_count)
    width = (_HIGHEST_LOGIT - _LOWEST_LOGIT) / bin_count
    served_logit = math.log(DEFAULT_MIN_SCORE / (1 - DEFAULT_MIN_SCORE))
    served_bin = round((served_logit - _LOWEST_LOGIT) / width)
    scores = 1 / (1 + np.exp(-served_logit - width * (np.arange(bin_count) - served_bin)))
    scores[0], scores[served_bin] = 0.0, DEFAULT_MIN_SCORE
    return np.asarray(scores.astype(np.float32).view(np.int32))
