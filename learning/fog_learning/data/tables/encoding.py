"""Encodes a table's raw columns as numbers, before they are scaled. A model's exported ONNX graph does the same.

Words are one-hot encoded, times become sines and cosines of their phase in the day and the week, and missing numbers
are filled in. An `InputColumn` has the vocabulary of all nodes, and a `Column` only the words of one file.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import tau
from typing import Any, Final

import numpy as np

from fog_common.wire.data.inputs import TIME_PERIODS_S, InputColumn
from fog_learning.array_type import Array
from fog_learning.data.arrays import check_fits_in_memory
from fog_learning.data.tables.columns import UNSCALED_KINDS
from fog_learning.data.tables.reader.table import Column

BLOCK_VALUES: Final = 1 << 20
"""How many encoded values are made at a time, so that no temporary copy of the entire table is needed."""


def encode_columns(inputs: Sequence[InputColumn], columns: Sequence[Column]) -> Array:
    """Encode one column for each of `inputs`, and concatenate the results as float64 (rows, total width).

    A missing number stays NaN if its column has no `fill`. Raise `DataError` if the result does not fit into memory.
    """
    _check_encoded_rows_fit(inputs, len(columns[0].values), value_bytes=2 * 8)  # the columns, and their concatenation
    return _encode_columns(inputs, columns)


def _check_encoded_rows_fit(inputs: Sequence[InputColumn], rows: int, value_bytes: int) -> None:
    width = sum(input_column.width for input_column in inputs)
    if rows * width > BLOCK_VALUES:
        check_fits_in_memory(
            f"a table of {rows:,} rows and {width:,} inputs (one for each word of a column)",
            rows * width * value_bytes,
            remedy="leave columns with many words out with data.ignore, or use a part of the rows",
        )


def _encode_columns(inputs: Sequence[InputColumn], columns: Sequence[Column]) -> Array:
    return np.concatenate(
        [_encode_column(input_column, column) for input_column, column in zip(inputs, columns, strict=True)], axis=1
    )


def _encode_column(input_column: InputColumn, column: Column) -> Array:
    if input_column.kind == "word":
        code_by_word = {word: index for index, word in enumerate(input_column.words)}
        # Unknown words get -1, and so no 1 in their one-hot row. The last entry does the same for a missing word.
        codes = np.array([*(code_by_word.get(word, -1) for word in column.words), -1])[column.values]
        return (codes[:, None] == np.arange(input_column.width)).astype(np.float64)
    if input_column.fill is None:
        values = column.values[:, None]
    else:
        values = np.where(column.missing, input_column.fill, column.values)[:, None]
    if input_column.kind != "time":
        return values
    return np.concatenate(
        [wave(values % period * (tau / period)) for period in TIME_PERIODS_S for wave in (np.sin, np.cos)], axis=1
    )


def encode_raw_rows(
    inputs: Sequence[InputColumn], raw_columns: Sequence[InputColumn], x: Array, dtype: Any = "float64"
) -> Array:
    """Encode the raw rows `x` of a data set. `raw_columns` is its `Dataset.columns`, or () if all are numeric."""

    def to_column(rows: Array, index: int) -> Column:
        if raw_columns and raw_columns[index].kind == "word":
            return Column("word", np.nan_to_num(rows[:, index], nan=-1).astype(np.int32), raw_columns[index].words)
        return Column(inputs[index].kind, rows[:, index].astype(np.float64))

    _check_encoded_rows_fit(inputs, len(x), np.dtype(dtype).itemsize)
    width = sum(input_column.width for input_column in inputs)
    encoded_values = np.empty((len(x), width), dtype)
    block_rows = max(256, BLOCK_VALUES // max(1, width))
    for first in range(0, len(x), block_rows):
        block = slice(first, first + block_rows)
        encoded_values[block] = _encode_columns(inputs, [to_column(x[block], index) for index in range(len(inputs))])
    return encoded_values


def dry_run_rows(raw_columns: Sequence[InputColumn], x: Array) -> Array:
    """Replace words, times and missing values by zeros, so that a model can be tried on rows that are not encoded.

    A node does this in its check before a job starts, when the nodes have not yet agreed on a vocabulary.
    """
    return np.where(np.isnan(x) | np.array([column.kind in UNSCALED_KINDS for column in raw_columns]), 0, x)
