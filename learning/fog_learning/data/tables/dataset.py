"""Data sets from tables: columns are known by their names. Only models of format version 1 know them by their places.

The steps: `table_files` finds the files of each part, `choose` says what their columns are for, `read_chosen` reads those, and `labelled` makes
rows of them. The columns of the features become x in `feature_matrix`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np
from msgspec.structs import replace as changed

from fog_common.disclosure import Problem, problem_of
from fog_common.wire.data.inputs import ColumnKind, InputColumn
from fog_learning.data.arrays import MOST, exact_dtype, holds, unusable
from fog_learning.data.base import Columns, DataError, Dataset, Unclear
from fog_learning.data.ids import found_ids
from fog_learning.data.labels import Labels, word
from fog_learning.data.tables.column_roles import LABEL_COLUMNS, Choice, all_places, choose, listed, named_places
from fog_learning.data.tables.files import table_files
from fog_learning.data.tables.reader import Column, Table, TableFiles, open_table
from fog_learning.data.tables.reader.field_values import MARKS
from fog_learning.data.train_test import LabelledRows, assembled
from fog_learning.job.table_format import TableFormat

Array = np.ndarray[Any, Any]


def check_complete(table: Table, at: int, name: str) -> None:
    """Raise `Unclear` with the line of the first value that a column lacks."""
    if (missing := table.columns[at].missing).any():
        ways = "drop (nothing can stand in for a time)" if table.columns[at].kind == "time" else "drop, mean or a number"
        raise Unclear(
            f"{table.where(int(missing.argmax()))}, column {name}: the value is missing; correct or remove the row, set data.missing to {ways}, "
            "or leave the column out with data.ignore",
            f"in column {name}, a value is missing; correct or remove the row, set data.missing, or leave the column out with data.ignore",
        )


def complete_rows(file: object, table: Table, places: Collection[int]) -> Table:
    """Drop the rows that lack a value in one of these columns, with a note. DataError if none is left."""
    lacking = np.logical_or.reduce([table.columns[at].missing for at in places])
    if not lacking.any():
        return table
    kept, where = np.flatnonzero(~lacking), table.where
    if not len(kept):
        raise DataError(
            f"{file}: every row lacks a value, so data.missing: drop leaves none; leave empty columns out with data.ignore",
            "every row lacks a value, so data.missing: drop leaves none; leave empty columns out with data.ignore",
        )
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
        raise DataError(
            f"{table.where(row)}, column {name}: {value:g} is {unusable(value)}; correct or remove the row",
            f"in column {name}, a number is infinite or too large; correct or remove the row",
        )
    present = column.values[~column.missing, None]
    return exact_dtype(present) if len(present) else "float32"


_VERSION_1: Final = TableFormat(not_missing=tuple(sorted(MARKS)))
"""Format version 1 took every label for a class."""


def load_csv(name: str, place: Path, columns: Columns) -> Dataset | None:
    """A data set from a table with a header and a label column, or a folder of such files; None without tables. DataError for other contents."""
    files = table_files(place, columns)
    if files is None:
        return None
    source, doubt = _with_header(files.train, columns)
    choice = _chosen(source, columns)
    if unknown := [column for column, _ in columns.kinds if column not in choice.features]:
        raise DataError(
            f"{files.train[0]} has no feature {listed(unknown)}, which data.kinds names (features: {listed(choice.features)})",
            f"the table has no feature {listed(unknown)}, which data.kinds names",
        )
    (train, read), test = _part(source, choice, columns), None
    notes = [*files.notes, *doubt, *read, *kinds_note(train.columns), *choice.notes]
    if files.test:
        source, _ = _with_header(files.test, columns)
        other = _chosen(source, columns)
        if list(other.features) != list(choice.features):
            ours, theirs = listed(choice.features), listed(other.features)
            raise DataError(
                f"{files.test[0]} has the features {theirs}, but {files.train[0].name} {ours}; set data.features or data.ignore",
                "the test file has other features than the training file; set data.features or data.ignore",
            )
        kinds = tuple((column.name, column.kind) for column in train.columns or map(InputColumn, choice.features))
        test, read = _part(source, other, replace(columns, kinds=kinds), train)
        notes += read
    return assembled(name, place, train, test, features=tuple(choice.features), notes=tuple(notes), holds_out=columns.holds_out)


def _with_header(files: Sequence[Path], columns: Columns) -> tuple[TableFiles, tuple[str, ...]]:
    """(the files of a part, notes). Training needs names, so a first line such as `400,410,y` is the header even where y also stands for yes."""
    source = opened(files, columns)
    if not source.has_header and columns.format.header is None:
        with suppress(DataError):  # the lack of a header is the better message
            named = opened(files, replace(columns, format=changed(columns.format, header=True)))
            if "y" in map(str.lower, named.names):
                return named, (f"{files[0]}: the first row is taken as the header, though it may be one of values; if it is, put names above it",)
    return source, ()


def _part(source: TableFiles, choice: Choice, columns: Columns, train: LabelledRows | None = None) -> tuple[LabelledRows, tuple[str, ...]]:
    """(rows, notes) of the training part, or of the test part that goes with `train`."""
    table = read_chosen(source, choice, columns)
    if columns.missing == "drop":
        table = complete_rows(source.files[0], table, [at for at in (*choice.features.values(), choice.label) if at is not None])
    own = own_columns(table, choice.features, columns, train.columns if train else ())
    return labelled(source, table, choice, columns, train.x.dtype.name if train else "", own), table.notes


def opened(files: Sequence[Path], columns: Columns) -> TableFiles:
    """Find the columns of the files of one part."""
    source = open_table(files, columns.format, (*columns.features, *filter(None, (columns.label, columns.id))))
    if columns.private and source.has_header and not source.names_certain and (columns.as_written or not columns.features):
        remedy = "put the names of the columns above the rows and call the label's column `label`, or list the names in data.features"
        raise DataError(
            f"{files[0]}: the header ({listed(source.names)!r}) may be a row, which must not leave the node as names; {remedy}",
            f"the header may be a row, which must not leave the node as names; {remedy}",
        )
    return source


def _chosen(source: TableFiles, columns: Columns) -> Choice:
    """As `choose`, whose errors list the names of the columns. Names that may be values travel only sealed."""
    try:
        return choose(source.files[0], source.names, columns)
    except DataError as error:
        if source.names_certain or not source.has_header:
            raise
        raise type(error)(Problem(str(error), problem_of(error).public)) from None


def read_chosen(source: TableFiles, choice: Choice, columns: Columns) -> Table:
    """Read the features as the kinds that their values have, ids as words, and the label as words or numbers. DataError without rows."""
    named = dict(columns.kinds)
    kinds: dict[int, ColumnKind | None] = {at: named.get(name) for name, at in choice.features.items()}
    if choice.id is not None:
        kinds[choice.id] = "word"
    if choice.label is not None:
        kinds[choice.label] = "number" if columns.numbers else "word"
    table = source.read(kinds)
    if not table.rows:
        raise DataError(f"{source.files[0]} has no rows", "the table has no rows")
    return table


def labelled(source: TableFiles, table: Table, choice: Choice, columns: Columns, dtype: str = "", own: tuple[InputColumn, ...] = ()) -> LabelledRows:
    """Make rows of what `read_chosen` gave. It takes the features out of `table`. dtype: as for `feature_matrix`. own: as `Dataset.columns`."""
    where = source.files[0] if len(source.files) == 1 else source.files[0].parent
    y = None if choice.label is None else labels_of(table, choice.label, source.names[choice.label])
    no_ids: str | None
    ids, no_ids = None, f"{where} has no column id; set data.id if it has another name"
    if choice.id is not None:
        ids, no_ids = found_ids(where, texts_of(table.columns[choice.id]), named=columns.id is not None)
    x = raw_matrix(table, choice.features, own, columns, dtype) if own else feature_matrix(table, choice.features, dtype)
    return LabelledRows(where, x, y, ids=ids, no_ids=no_ids, columns=own)


def feature_matrix(table: Table, features: dict[str, int], dtype: str = "") -> Array:
    """Make x (rows, features). Each column is taken out of `table` as it is copied, so that its memory is freed.

    Args:
        table: Holds the features.
        features: Name -> place, in the model's order.
        dtype: Of x; '' = the smallest that keeps what can be learned from the columns.
    """
    for name, at in features.items():
        if (kind := table.columns[at].kind) in ("word", "time"):
            raise Unclear(
                f"{table.where(0)}, column {name}: it holds {kind}s, not numbers; leave the column out with data.ignore",
                f"column {name} holds {kind}s, not numbers; leave it out with data.ignore",
            )
        check_complete(table, at, name)
        check_column(table, at, name)
    dtype = dtype or max(exact_dtype(table.columns[at].values[:, None]) for at in features.values())
    x = np.empty((table.rows, len(features)), dtype)
    for to, at in enumerate(features.values()):
        x[:, to] = table.columns.pop(at).values
    return x


def check_column(table: Table, at: int, name: str, remedy: str = "correct or remove the row, or leave the column out with data.ignore") -> None:
    """DataError with the line of the first number of a column that is missing, or that a model cannot hold."""
    values = table.columns[at].values
    if not holds(values):
        row = int((abs(values) <= MOST).argmin())
        why = "the value is missing" if values[row] != values[row] else f"{values[row]:g} is {unusable(values[row])}"
        raise DataError(
            f"{table.where(row)}, column {name}: {why}; {remedy}", f"in column {name}, a number is missing, infinite or too large; {remedy}"
        )


def labels_of(table: Table, at: int, name: str) -> Labels | Array:
    """The classes in a column of words, or the numbers to be learned in another. DataError with the line of a label that is missing."""
    column = table.columns[at]
    words = tuple(map(word, column.words))
    missing = np.array([*(not each for each in words), True])[column.values] if column.kind == "word" else column.missing
    if missing.any():
        more = f" ({missing.sum()} rows have no label)" if missing.sum() > 1 else ""
        keep = f"; if {column.marks[0]!r} is a class, add it to data.format.not_missing" if column.marks else ""
        raise DataError(
            f"{table.where(int(missing.argmax()))}: the label is empty or marked as missing; complete or remove the row{more}{keep}",
            "a label is empty or marked as missing; complete or remove the row",
        )
    if column.kind == "word":
        return Labels(column.values.astype(np.int64), words)
    check_column(table, at, name, "correct or remove the row")
    return column.values


def texts_of(column: Column) -> tuple[str, ...]:
    """The word of each row; '' for a missing one."""
    return tuple(map((*column.words, "").__getitem__, column.values.tolist()))


def table_by_place(file: Path) -> tuple[LabelledRows, tuple[str, ...], tuple[str, ...]]:
    """Read all columns but the label in the order of the file, as format version 1 did.

    Returns:
        The rows, the names of their columns, and each row's label as it is written (() without a label column).
    """
    source = open_table([file], _VERSION_1)
    named_places(file, source.names)
    label = next((at for name in LABEL_COLUMNS for at, column in enumerate(source.names) if column.lower() == name), None)
    choice = Choice(label, {column: at for column, at in all_places(source.names).items() if at != label})
    if not choice.features:
        raise DataError(f"{file} has no feature columns beside the label")
    table = read_chosen(source, choice, Columns())
    return labelled(source, table, choice, Columns(), "float64"), tuple(choice.features), () if label is None else texts_of(table.columns[label])
