"""Data sets from tables: columns are known by their names. Only models of format version 1 know them by their places.

The steps: `table_files` finds the files of each part, `choose` says what their columns are for, `read_chosen` reads those, and `labelled` makes
rows of them. The columns of the features become x in `feature_matrix`.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fog_common.wire.inputs import ColumnKind
from fog_learning.data.arrays import MOST, exact_dtype, holds, unusable
from fog_learning.data.base import Columns, DataError, Dataset, Unclear
from fog_learning.data.choice import LABEL_COLUMNS, Choice, all_places, choose, id_column, listed, named_places
from fog_learning.data.ids import found_ids
from fog_learning.data.labels import Labels, word
from fog_learning.data.parts import LabelledRows, assembled
from fog_learning.data.table_files import table_files
from fog_learning.tables import Column, Table, TableFiles, open_table

if TYPE_CHECKING:
    import numpy as np

    Array = np.ndarray[Any, Any]


def load_csv(name: str, place: Path, columns: Columns) -> Dataset | None:
    """A data set from a table with a header and a label column, or a folder of such files; None without tables. DataError for other contents."""
    files = table_files(place)
    if files is None:
        return None
    source = opened(files.train, columns)
    choice = choose(files.train[0], source.names, columns)
    table = read_chosen(source, choice, columns)
    notes = [*files.notes, *table.notes, *choice.notes]
    train, test = labelled(source, table, choice, columns), None
    if files.test:
        source = opened(files.test, columns)
        other = choose(files.test[0], source.names, columns)
        if list(other.features) != list(choice.features):
            ours, theirs = listed(choice.features), listed(other.features)
            raise DataError(f"{files.test[0]} has the features {theirs}, but {files.train[0].name} {ours}; set data.features or data.ignore")
        table = read_chosen(source, other, columns)
        notes += table.notes
        test = labelled(source, table, other, columns, train.x.dtype.name)
    return assembled(name, place, train, test, features=tuple(choice.features), notes=tuple(notes))


def opened(files: Sequence[Path], columns: Columns) -> TableFiles:
    """Find the columns of the files of one part."""
    return open_table(files, columns.format, (*columns.features, *filter(None, (columns.label, columns.id))))


def read_chosen(source: TableFiles, choice: Choice, columns: Columns) -> Table:
    """Read the features as the kinds that their values have, ids as words, and the label as words or numbers. DataError without rows."""
    kinds: dict[int, ColumnKind | None] = dict.fromkeys(choice.features.values())
    if choice.id is not None:
        kinds[choice.id] = "word"
    if choice.label is not None:
        kinds[choice.label] = "number" if columns.numbers else "word"
    table = source.read(kinds)
    if not table.rows:
        raise DataError(f"{source.files[0]} has no rows")
    return table


def labelled(source: TableFiles, table: Table, choice: Choice, columns: Columns, dtype: str = "") -> LabelledRows:
    """Make rows of what `read_chosen` gave. It takes the features out of `table`; `dtype` is as for `feature_matrix`."""
    where = source.files[0] if len(source.files) == 1 else source.files[0].parent
    y = None if choice.label is None else labels_of(table, choice.label, source.names[choice.label])
    ids, no_ids = None, f"{where} has no column id; set data.id if it has another name"
    if choice.id is not None:
        ids, no_ids = found_ids(where, texts_of(table.columns[choice.id]), named=columns.id is not None)
    return LabelledRows(where, feature_matrix(table, choice.features, dtype), y, ids=ids, no_ids=no_ids)


def feature_matrix(table: Table, features: dict[str, int], dtype: str = "") -> Array:
    """Make x (rows, features). Each column is taken out of `table` as it is copied, so that its memory is freed.

    Args:
        table: Holds the features.
        features: Name -> place, in the model's order.
        dtype: Of x; '' = the smallest that keeps what can be learned from the columns.
    """
    import numpy as np

    for name, at in features.items():
        if (kind := table.columns[at].kind) in ("word", "time"):
            raise Unclear(f"{table.where(0)}, column {name}: it holds {kind}s, not numbers; leave the column out with data.ignore")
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
        raise DataError(f"{table.where(row)}, column {name}: {why}; {remedy}")


def labels_of(table: Table, at: int, name: str) -> Labels | Array:
    """The classes in a column of words, or the numbers to be learned in another. DataError with the line of a label that is missing."""
    import numpy as np

    column = table.columns[at]
    words = tuple(map(word, column.words))
    missing = np.array([*(not each for each in words), True])[column.values] if column.kind == "word" else column.missing
    if missing.any():
        more = f" ({missing.sum()} rows have no label)" if missing.sum() > 1 else ""
        raise DataError(f"{table.where(int(missing.argmax()))}: the label is empty or marked as missing; complete or remove the row{more}")
    if column.kind == "word":
        return Labels(column.values.astype(np.int64), words)
    check_column(table, at, name, "correct or remove the row")
    return column.values


def texts_of(column: Column) -> tuple[str, ...]:
    """The word of each row; '' for a missing one."""
    return tuple(map((*column.words, "").__getitem__, column.values.tolist()))


def asked_table(file: Path, columns: Columns) -> tuple[LabelledRows, tuple[str, ...]]:
    """(rows of columns.features, in that order, about which a finished model is asked; with their labels if the file has any; ids or ())."""
    if columns.by_place and not columns.features:
        return table_by_place(file)[0], ()
    source = opened([file], columns)
    named_places(file, source.names)
    places = all_places(source.names)
    if not columns.features:
        raise DataError(f"{file}: the model was not trained on named columns; put the rows into an npz file (array x)")
    if missing := [column for column in columns.features if column not in places]:
        raise DataError(f"{file} has no column {listed(missing)}, on which the model was trained (found: {listed(source.names)})")
    usual = [column for column in places if column.lower() in LABEL_COLUMNS and column not in columns.features]
    label = columns.label if columns.label in places else usual[0] if len(usual) == 1 else None
    ids = places.get(id_column(file, places, label or "", columns) or "")
    choice = Choice(places.get(label or ""), {column: places[column] for column in columns.features}, id=ids)
    table = read_chosen(source, choice, columns)
    return labelled(source, table, choice, columns, "float64"), () if ids is None else texts_of(table.columns[ids])


def table_by_place(file: Path) -> tuple[LabelledRows, tuple[str, ...], tuple[str, ...]]:
    """Read all columns but the label in the order of the file, as format version 1 did.

    Returns:
        The rows, the names of their columns, and each row's label as it is written (() without a label column).
    """
    source = open_table([file])
    named_places(file, source.names)
    label = next((at for name in LABEL_COLUMNS for at, column in enumerate(source.names) if column.lower() == name), None)
    choice = Choice(label, {column: at for column, at in all_places(source.names).items() if at != label})
    if not choice.features:
        raise DataError(f"{file} has no feature columns beside the label")
    table = read_chosen(source, choice, Columns())
    return labelled(source, table, choice, Columns(), "float64"), tuple(choice.features), () if label is None else texts_of(table.columns[label])
