"""Holds a node's rows (examples) as numpy arrays, and scales them batch by batch. Needs no torch."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import prod
from typing import Any, Final

import numpy as np

from fog_common.wire.data.inputs import Scale
from fog_learning.data.lazy import LazyRows
from fog_learning.training.backends.file_rows import FileRows

Array = np.ndarray[Any, Any]
BATCH_VALUES: Final = 1 << 18
"""The number of input values that are scaled at a time."""


@dataclass(slots=True)
class ArrayExamples:
    """Rows in their stored form, either in memory or read lazily, together with their scaling."""

    x: Array | LazyRows
    y: Array
    scale: Scale
    target_scale: Scale
    raw_rows: Array | None = None

    def __len__(self) -> int:
        return len(self.y)

    def stored(self) -> tuple[Array | LazyRows, Array]:
        return self.x, self.y

    def batch_indices(self, rows: Array | None = None) -> Iterator[Array]:
        """Divide these row numbers, or all, into batches that take little memory."""
        rows = np.arange(len(self)) if rows is None else rows
        size = max(1, BATCH_VALUES // prod(self.x.shape[1:]))
        return (rows[start : start + size] for start in range(0, len(rows), size))

    def scaled_inputs(self, rows: Array) -> Array:
        per_channel = (-1, *(1,) * (self.x.ndim - 2))
        x = np.asarray(self.x[rows], np.float64)
        return np.asarray((x - np.reshape(self.scale.shift, per_channel)) / np.reshape(self.scale.divide, per_channel))

    def scaled_targets(self, rows: Array) -> Array:
        """Return class numbers as they are, and a regression's targets standardised, as (rows, outputs)."""
        if self.y.dtype.kind != "f":
            return np.asarray(self.y[rows])
        return np.asarray((self.y[rows].reshape(len(rows), -1) - self.target_scale.shift) / self.target_scale.divide)


class ArrayRows(FileRows[ArrayExamples]):
    """The rows of this node's files as numpy arrays."""

    def _attach_scale(self, x: Array | LazyRows, y: Array, slot: int) -> ArrayExamples:
        return ArrayExamples(x, y, *self._scales_in_use())
