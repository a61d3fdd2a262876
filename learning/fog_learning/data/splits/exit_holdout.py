"""Choose the training rows that are held out to calibrate a model's early exits (classifiers on its inner layers).

The choice depends only on a row's values. Every node therefore finds the same rows, and so does the export of the model
to ONNX long after the job, whatever the seed and the number and order of the rows, and even after the files have grown.
Equal rows fall on the same side. The sliding windows of a time series (a data set with `train_spans`) overlap, so the
latest of them are held out instead.
"""

from __future__ import annotations

import zlib
from typing import Any, Final

import numpy as np

from fog_learning.data import Dataset
from fog_learning.data.lazy import iter_row_blocks
from fog_learning.data.series.holdout import split_by_time

_HASH_MULTIPLIER: Final = 0x9E3779B1
"""2^32 over the golden ratio; the product spreads checksums, which are linear in their input."""


def is_held_out(rows: np.ndarray[Any, Any], fraction: float) -> np.ndarray[Any, Any]:
    """Return a boolean mask that selects about `fraction` of the distinct rows."""
    # As little-endian float64, a row has the same bytes whatever its dtype and the machine.
    checksums = np.fromiter(
        (zlib.crc32(np.ascontiguousarray(row, "<f8").data) for block in iter_row_blocks(rows) for row in block),
        np.uint64,
        len(rows),
    )
    return np.asarray(checksums * _HASH_MULTIPLIER % 2**32 < fraction * 2**32)


def split_exit_holdout(dataset: Dataset, fraction: float) -> tuple[np.ndarray[Any, Any], np.ndarray[Any, Any]]:
    """Return the sorted indices of the training rows and of the held-out rows."""
    if dataset.train_spans is not None:
        return split_by_time(dataset.train_spans, dataset.train_y, fraction)
    held_out = is_held_out(dataset.train_x, fraction)
    return np.flatnonzero(~held_out), np.flatnonzero(held_out)
