"""The training rows that a job with side heads leaves out.

A row's own values decide, so that every node, and an export long after the job, finds the same rows: whatever the seed, the limits and the order
are, and also after the files have grown. Equal rows are on one side. Windows overlap, so the latest of them are left out.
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
    """bool (rows,): true for about this fraction of different rows."""
    checksums = np.fromiter(
        (zlib.crc32(np.ascontiguousarray(row, "<f8").data) for block in iter_row_blocks(rows) for row in block),
        np.uint64,
        len(rows),
    )
    return np.asarray(checksums * _HASH_MULTIPLIER % 2**32 < fraction * 2**32)


def split_exit_holdout(dataset: Dataset, fraction: float) -> tuple[np.ndarray[Any, Any], np.ndarray[Any, Any]]:
    """Sorted (rows that train, rows that are left out)."""
    if dataset.train_spans is not None:
        return split_by_time(dataset.train_spans, dataset.train_y, fraction)
    held_out = is_held_out(dataset.train_x, fraction)
    return np.flatnonzero(~held_out), np.flatnonzero(held_out)
