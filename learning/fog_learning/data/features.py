"""The feature columns of a table as a data set holds them: their kinds, their words, and rows that lack a value."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from fog_common.wire.inputs import InputColumn
from fog_learning.data.arrays import MOST, exact_dtype, unusable
from fog_learning.data.base import Columns, DataError, Unclear
from fog_learning.data.table_reader import Table

if TYPE_CHECKING:
    import numpy as np

    Array = np.ndarray[Any, Any]


def check_complete(table: Table, at: int, name: str) -> None:
    """Raise `Unclear` with the line of the first value that a column lacks."""
    if (missing := table.columns[at].missing).any():
        ways = "drop (nothing can stand in for a time)" if table.columns[at].kind == "time" else "drop, mean or a number"
        raise Unclear(
            f"{table.where(int(missing.argmax()))}, column {name}: the value is missing; correct or remove the row, set data.missing to {ways}, "
            "or leave the column out with data.ignore"
        )


def complete_rows(file: object, table: Table, places: Collection[int]) -> Table:
    """Drop the rows that lack a value in one of these columns, with a note. DataError if none is left."""
    import numpy as np

    lacking = np.logical_or.reduce([table.columns[at].missing for at in places])
    if not lacking.any():
        return table
    kept, where = np.flatnonzero(~lacking), table.where
    if not len(kept):
        raise DataError(f"{file}: every row lacks a value, so data.missing: drop leaves none; leave empty columns out with data.ignore")
    note = f"{table.rows - len(kept)} of {table.rows} rows lack a value and are dropped (data.missing); the first is {where(int(lacking.argmax()))}"
    columns = {at: replace(column, values=column.values[kept]) for at, column in table.columns.items()}
    return replace(table, rows=len(kept), columns=columns, where=lambda row: where(int(kept[row])), notes=(note, *table.notes))


def own_columns(table: Table, features: dict[str, int], columns: Columns, earlier: Sequence[InputColumn] = ()) -> tuple[InputColumn, ...]:
    """Make `Dataset.columns`. earlier: those of the training part, whose words keep their places if `table` is the test part."""
    if columns.missing != "keep" and all(table.columns[at].kind == "number" for at in features.values()):
        return ()
    known = {column.name: column.words for column in earlier}
    read = {name: table.columns[at] for name, at in features.items()}
    return tuple(InputColumn(name, column.kind, tuple(dict.fromkeys((*known.get(name, ()), *column.words)))) for name, column in read.items())


def raw_matrix(table: Table, features: dict[str, int], own: Sequence[InputColumn], columns: Columns, dtype: str = "") -> Array:
    """As `feature_matrix`, with the raw values of `Dataset.columns`. DataError with the line of a value that is missing and may not be."""
    import numpy as np

    dtypes = [_checked_dtype(table, at, name, columns.missing == "keep") for name, at in features.items()]
    x = np.empty((table.rows, len(own)), dtype or max(dtypes))
    for to, (at, wanted) in enumerate(zip(features.values(), own, strict=True)):
        column, places = table.columns.pop(at), {word: place for place, word in enumerate(wanted.words)}
        x[:, to] = np.array([*map(places.__getitem__, column.words), np.nan])[column.values] if column.kind == "word" else column.values
    return x


def kinds_note(own: Sequence[InputColumn]) -> list[str]:
    """A sentence about the columns that are not numbers, if there are any."""
    named = [f"{column.name} ({column.kind}s)" for column in own if column.kind != "number"]
    return [f"features other than numbers: {', '.join(named)}; data.kinds and data.ignore change that"] if named else []


def _checked_dtype(table: Table, at: int, name: str, keeps_gaps: bool) -> str:
    """The smallest dtype for a column."""
    column = table.columns[at]
    if column.kind == "time" or not keeps_gaps:
        check_complete(table, at, name)
    if column.kind != "number":
        return "float64" if column.kind == "time" or len(column.words) > 1 << 23 else "float32"
    if (beyond := abs(column.values) > MOST).any():
        value = column.values[row := int(beyond.argmax())]
        raise DataError(f"{table.where(row)}, column {name}: {value:g} is {unusable(value)}; correct or remove the row")
    present = column.values[~column.missing, None]
    return exact_dtype(present) if len(present) else "float32"
