"""From the raw columns of a table to the numbers that a model scales. The exported graph does the same."""

from __future__ import annotations

from collections.abc import Sequence
from math import tau
from typing import Any, Final

import numpy as np

from fog_common.wire.data.inputs import PERIODS_S, InputColumn
from fog_learning.data.tables.columns import UNSCALED
from fog_learning.data.tables.reader.table import Column

Array = np.ndarray[Any, Any]

BLOCK_ROWS: Final = 16_384
"""Rows that are encoded at a time, so that no second copy of all is needed."""


def encoded(inputs: Sequence[InputColumn], columns: Sequence[Column]) -> Array:
    """Encode one column for each of `inputs`, of its kind, as float64 (rows, sum of the widths). A missing number without a `fill` stays NaN."""
    return np.concatenate([_encoded(wanted, column) for wanted, column in zip(inputs, columns, strict=True)], axis=1)


def _encoded(wanted: InputColumn, column: Column) -> Array:
    if wanted.kind == "word":
        known = {word: at for at, word in enumerate(wanted.words)}
        places = np.array([*(known.get(word, -1) for word in column.words), -1])[column.values]
        return (places[:, None] == np.arange(wanted.width)).astype(np.float64)
    values = column.values[:, None] if wanted.fill is None else np.where(column.missing, wanted.fill, column.values)[:, None]
    if wanted.kind != "time":
        return values
    return np.concatenate([wave(values % period * (tau / period)) for period in PERIODS_S for wave in (np.sin, np.cos)], axis=1)


def encoded_rows(inputs: Sequence[InputColumn], own: Sequence[InputColumn], x: Array, dtype: Any = "float64") -> Array:
    """As `encoded`, of the raw rows x of a data set whose `Dataset.columns` are `own`; with () all its columns are numbers."""

    def column(rows: Array, at: int) -> Column:
        if own and own[at].kind == "word":
            return Column("word", np.nan_to_num(rows[:, at], nan=-1).astype(np.int32), own[at].words)
        return Column(inputs[at].kind, rows[:, at].astype(np.float64))

    numbers = np.empty((len(x), sum(wanted.width for wanted in inputs)), dtype)
    for first in range(0, len(x), BLOCK_ROWS):
        numbers[first : first + BLOCK_ROWS] = encoded(inputs, [column(x[first : first + BLOCK_ROWS], at) for at in range(len(inputs))])
    return numbers


def trial_rows(own: Sequence[InputColumn], x: Array) -> Array:
    """Raw rows with zeros for words, times and missing values, on which the preflight tries a model as wide as they are."""
    return np.where(np.isnan(x) | np.array([column.kind in UNSCALED for column in own]), 0, x)
