"""Notice that values without names were sent in another order than that of the model's columns.

A job sorts its columns by name, so the order of the user's own file is rarely the model's. The signs of such a mix-up
are that several values lie far from what their columns held in training, and that another order makes them all fit.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from math import isnan
from typing import Any, Final

import numpy as np

from fog_common.wire.data.inputs import InputColumn, Inputs, Scale

Array = np.ndarray[Any, Any]

FAR: Final = 8.0
FITS: Final = 4.0
"""A value is far from a column beyond FAR standard deviations from its mean, and fits it within FITS."""
PAIR_FITS: Final = 3.0
"""One or two far values may well be a real anomaly, so they must fit more closely."""
MAX_ROTATED_COLUMNS: Final = 4
"""With more columns, only a direct exchange of two far values counts. Some longer chain would often fit by chance."""
SAMPLED_ROWS: Final = 9
USUAL_TIME: Final = (2e9, 3e8)
"""Stands in for the mean and the deviation of a time in seconds since 1970, which training does not measure."""


class ColumnRanges:
    """The usual values of a model's numeric columns, from their means and standard deviations in training."""

    def __init__(self, scale: Scale) -> None:
        self._means = np.array(scale.shift, np.float64)
        self._deviations = np.abs(np.array(scale.divide, np.float64))
        self._limits = list(zip(self._bounds(-FAR), self._bounds(FAR), strict=True))

    def looks_mixed_up(self, rows: Array, missing_numbers: Sequence[float] = ()) -> bool:
        """Whether the rows fit the columns only in another order. `rows` is (rows, columns) or (rows, columns, times).

        Most requests are cleared by their first row. Otherwise the median of a few rows decides, so that an anomaly in
        some of them does not count. NaN and `missing_numbers` are missing values, which fit any column.
        """
        if rows.ndim not in (2, 3) or rows.shape[1] != len(self._limits) or not rows.size:
            return False
        if rows.ndim == 3:
            rows = rows[:, :, -1]
        if not self._far_positions(rows[0].tolist()):
            return False
        sampled_rows = rows[:: -(-len(rows) // SAMPLED_ROWS)]
        values = [_median(column, missing_numbers) for column in sampled_rows.T.tolist()]
        far = self._far_positions(values)
        if len(far) > 2:
            # Among many columns, a few always lie in the tail of their distribution.
            return self._count_misfits(values, range(len(values)), FITS) <= len(far) // 4
        if len(values) > MAX_ROTATED_COLUMNS:
            return len(far) == 2 and self._count_misfits(values, far, PAIR_FITS) == 0
        misplaced = np.count_nonzero(np.abs(values - self._means) > FITS * self._deviations)
        if not far or misplaced < 2:
            return False
        return self._count_misfits(values, range(len(values)), PAIR_FITS) == 0

    def _bounds(self, deviations: float) -> list[float]:
        with np.errstate(all="ignore"):
            bounds: list[float] = (self._means + deviations * self._deviations).tolist()
        return bounds

    def _far_positions(self, values: list[float]) -> list[int]:
        return [
            position
            for position, (low, high) in enumerate(self._limits)
            if values[position] < low or values[position] > high
        ]

    def _count_misfits(self, values: list[float], positions: Sequence[int], deviations: float) -> int:
        """Give each value at these positions one of their columns, and count the values for which none is left.

        Going through the values in ascending order, each takes the fitting range that ends first. That is optimal.
        """
        lows, highs = self._bounds(-deviations), self._bounds(deviations)
        ranges = sorted(((lows[position], highs[position]) for position in positions), reverse=True)
        open_ends: list[float] = []
        misfits = 0
        for value in sorted(values[position] for position in positions if not isnan(values[position])):
            while ranges and ranges[-1][0] <= value:
                heapq.heappush(open_ends, ranges.pop()[1])
            while open_ends and open_ends[0] < value:
                heapq.heappop(open_ends)
            if open_ends:
                heapq.heappop(open_ends)
            else:
                misfits += 1
        return misfits


def _median(values: list[float], missing_numbers: Sequence[float]) -> float:
    present = sorted(value for value in values if not isnan(value) and value not in missing_numbers)
    return present[len(present) // 2] if present else float("nan")


def numeric_column_scale(inputs: Inputs) -> Scale | None:
    """Return the mean and deviation of each column that is not one of words, or None if there is no order to check.

    The scale of `inputs` must have been measured on the training data.
    """
    columns = inputs.columns or tuple(map(InputColumn, inputs.features))
    if not len(inputs.shift) == len(inputs.divide) == sum(column.width for column in columns):
        return None
    pairs = []
    position = 0
    for column in columns:
        if column.kind == "time":
            pairs.append(USUAL_TIME)
        elif column.kind != "word":
            pairs.append((inputs.shift[position], inputs.divide[position]))
        position += column.width
    return Scale(*zip(*pairs, strict=True)) if len(pairs) > 1 else None
