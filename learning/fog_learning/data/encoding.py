"""From the raw columns of a table to the numbers that a model scales. The exported graph does the same."""

from __future__ import annotations

from collections.abc import Sequence
from math import tau
from typing import TYPE_CHECKING, Any

from fog_common.wire.inputs import PERIODS_S, InputColumn
from fog_learning.tables.table import Column

if TYPE_CHECKING:
    import numpy as np

    Array = np.ndarray[Any, Any]


def encoded(inputs: Sequence[InputColumn], columns: Sequence[Column]) -> Array:
    """Encode one column for each of `inputs`, of its kind, as float64 (rows, sum of the widths). A missing number without a `fill` stays NaN."""
    import numpy as np

    return np.concatenate([_encoded(wanted, column) for wanted, column in zip(inputs, columns, strict=True)], axis=1)


def _encoded(wanted: InputColumn, column: Column) -> Array:
    import numpy as np

    if wanted.kind == "word":
        known = {word: at for at, word in enumerate(wanted.words)}
        places = np.array([*(known.get(word, -1) for word in column.words), -1])[column.values]
        return (places[:, None] == np.arange(wanted.width)).astype(np.float64)
    values = column.values[:, None] if wanted.fill is None else np.where(column.missing, wanted.fill, column.values)[:, None]
    if wanted.kind != "time":
        return values
    return np.concatenate([wave(values % period * (tau / period)) for period in PERIODS_S for wave in (np.sin, np.cos)], axis=1)


def encoded_rows(inputs: Sequence[InputColumn], own: Sequence[InputColumn], x: Array) -> Array:
    """As `encoded`, of the raw rows x of a data set whose `Dataset.columns` are `own`; with () all its columns are numbers."""
    import numpy as np

    def column(at: int) -> Column:
        if own and own[at].kind == "word":
            return Column("word", np.nan_to_num(x[:, at], nan=-1).astype(np.int32), own[at].words)
        return Column(inputs[at].kind, x[:, at].astype(np.float64))

    return encoded(inputs, [column(at) for at in range(len(inputs))])
