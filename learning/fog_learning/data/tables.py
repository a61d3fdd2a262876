"""Data sets from CSV files: columns are known by their names. Only models of format version 1 know them by their places."""

from __future__ import annotations

import csv
import re
from array import array
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from fog_learning.data.arrays import exact_dtype, holds, unusable
from fog_learning.data.base import Columns, DataError, Dataset, Unclear
from fog_learning.data.ids import ID, found_ids
from fog_learning.data.labels import Labels, natural, word
from fog_learning.data.parts import LabelledRows, assembled, chosen

if TYPE_CHECKING:
    import numpy as np

    Array = np.ndarray[Any, Any]

LABEL_COLUMNS: Final = ("label", "class", "target", "y")
_UNNAMED: Final = re.compile(r"|Unnamed: \d+(\.\d+)?")
"""Name that an index gets which pandas wrote with the rows."""


@dataclass(frozen=True, slots=True)
class _Choice:
    """Columns of one file."""

    label: int | None
    """Place of the column; None: rows without labels."""
    features: dict[str, int]
    """Name -> place, in the model's order."""
    width: int
    notes: tuple[str, ...]
    id: int | None = None
    """Place of the column with the ids; None without one."""


def load_csv(name: str, place: Path, columns: Columns) -> Dataset | None:
    """A data set from a CSV file with a header, numbers, and a label column (words or numbers), or a folder with one such file or with
    *train*.csv and *test*.csv; None without CSV files. DataError for other contents."""
    files = chosen(place, ".csv")
    if files is None:
        return None
    train_file, test_file = files
    choice = _choice(train_file, columns)
    train, test = _part(train_file, choice, columns), None
    if test_file is not None:
        other = _choice(test_file, columns)
        if list(other.features) != list(choice.features):
            ours, theirs = _listed(choice.features), _listed(other.features)
            raise DataError(f"{test_file} has the features {theirs}, but {train_file.name} {ours}; set data.features or data.ignore")
        test = _part(test_file, other, columns, train.x.dtype.name)
    return assembled(name, place, train, test, features=tuple(choice.features), notes=choice.notes)


def asked_table(file: Path, columns: Columns) -> tuple[LabelledRows, tuple[str, ...]]:
    """(rows of columns.features, in that order, about which a finished model is asked; with their labels if the file has any; ids or ())."""
    if columns.by_place and not columns.features:
        return table_by_place(file)[0], ()
    header = _places(file)[1]
    places = _all_places(header)
    if not columns.features:
        raise DataError(f"{file}: the model was not trained on named columns; put the rows into an npz file (array x)")
    if missing := [column for column in columns.features if column not in places]:
        raise DataError(f"{file} has no column {_listed(missing)}, on which the model was trained (found: {_listed(header)})")
    usual = [column for column in places if column.lower() in LABEL_COLUMNS and column not in columns.features]
    label = columns.label if columns.label in places else usual[0] if len(usual) == 1 else None
    choice = _Choice(None if label is None else places[label], {column: places[column] for column in columns.features}, len(header), ())
    part = _part(file, choice, columns, "float64")
    if (column := _id(file, places, label or "", columns)) is None:
        return part, ()
    with _rows(file) as rows:
        next(rows)
        return part, tuple(row[places[column]].strip() for row in rows if row)


def table_by_place(file: Path) -> tuple[LabelledRows, tuple[str, ...], tuple[str, ...]]:
    """Read all columns but the label in the order of the file, as format version 1 did.

    Returns:
        The rows, the names of their columns, and each row's label as it is written (() without a label column).
    """
    header = _places(file)[1]
    label = next((at for name in LABEL_COLUMNS for at, column in enumerate(header) if column.lower() == name), None)
    features = {column: at for column, at in _all_places(header).items() if at != label}
    if not features:
        raise DataError(f"{file} has no feature columns beside the label")
    part = _part(file, _Choice(label, features, len(header), ()), Columns(), "float64")
    if label is None:
        return part, tuple(features), ()
    with _rows(file) as rows:
        next(rows)
        return part, tuple(features), tuple(row[label].strip() for row in rows if row)


# -- columns -------------------------------------------------------------------------------


def _all_places(header: list[str]) -> dict[str, int]:
    """Name -> place, also of columns without a name, from which a job of format version 1 has learned."""
    return {column or f"column {at + 1}": at for at, column in enumerate(header)}


def _places(file: Path) -> tuple[dict[str, int], list[str], list[str]]:
    """(name -> place of the columns, header, notes)."""
    with _rows(file) as rows:
        written: list[str] = next(rows, [])
    header = [" ".join(column.split()) for column in written]
    if not header:
        raise DataError(f"{file} is empty; its first line must be the names of the columns")
    if len(header) == 1 and re.search(r"[;\t|]", written[0].strip()):
        raise DataError(f"{file}: the columns {header[0][:80]!r} must be separated by commas")
    places = {column: at for at, column in enumerate(header) if not _UNNAMED.fullmatch(column)}
    named = [column for column in header if not _UNNAMED.fullmatch(column)]
    if len(named) > len(places):
        twice = next(column for column in named if named.count(column) > 1)
        raise DataError(f"{file} has several columns {twice!r}; give each a unique name")
    notes = []
    if len(named) < len(header):
        unnamed = ", ".join(str(at) for at, column in enumerate(header, 1) if _UNNAMED.fullmatch(column))
        notes.append(f"{file}: no name for column {unnamed}, which is ignored (an index, as pandas writes it)")
    return places, header, notes


def _choice(file: Path, columns: Columns) -> _Choice:
    places, header, notes = _places(file)
    if columns.as_written:
        return _as_written(file, header, columns.label)
    if unknown := [column for column in columns.ignore if column not in places]:
        notes.append(f"{file} has no column {', '.join(unknown)} to ignore")
    usable = {column: at for column, at in places.items() if column not in columns.ignore}
    label = _label(file, [column for column in usable if columns.label or column not in columns.features], columns.label)
    ids = _id(file, places, label, columns)
    features = columns.features or sorted((column for column in usable if column not in (label, ids)), key=natural)
    if missing := [column for column in features if column not in places]:
        raise DataError(f"{file} has no column {', '.join(missing)}, which data.features names (found: {_listed(header)})")
    if label in features:
        raise DataError(f"data.features names {label}, which is the label")
    if not features:
        raise DataError(f"{file} has no feature columns beside the label {label}")
    if columns.id is None and ids in usable and not columns.features:
        notes.append(f"{file}: column {ids} is taken as the ids of the rows, and is not used as a feature; list it in data.features if it is one")
    chosen = {column: places[column] for column in features}
    return _Choice(places[label], chosen, len(header), tuple(notes), None if ids is None else places[ids])


def _as_written(file: Path, header: list[str], wanted: str | None) -> _Choice:
    usual = (column for name in LABEL_COLUMNS for column in header if column.lower() == name)
    label = header.index(_label(file, header, wanted or next(usual, None)))
    return _Choice(label, {column: at for column, at in _all_places(header).items() if at != label}, len(header), ())


def _id(file: Path, places: dict[str, int], label: str, columns: Columns) -> str | None:
    """Name of the column with the ids; None without one. DataError if the job names one that has another use or does not exist."""
    if columns.id is None:
        return next((column for column in places if column.lower() == ID and column not in (label, *columns.features)), None)
    if columns.id not in places:
        raise DataError(f"{file} has no column {columns.id}, which data.id names (found: {_listed(places)})")
    if columns.id in (label, *columns.features):
        raise DataError(f"data.id names {columns.id}, which is {'the label' if columns.id == label else 'in data.features'}")
    return columns.id


def _label(file: Path, columns: list[str], wanted: str | None) -> str:
    """Name of the label's column. DataError if it is missing or not clear."""
    if wanted is not None:
        if wanted not in columns:
            raise DataError(f"{file} has no column {wanted}, which data.label names (found: {_listed(columns)})")
        return wanted
    candidates = [column for column in columns if column.lower() in LABEL_COLUMNS]
    if not candidates:
        raise Unclear(
            f"{file} has no label column; set data.label in the job file, or name one of its columns {', '.join(LABEL_COLUMNS)} (found: "
            f"{_listed(columns)})"
        )
    if len(candidates) > 1:
        raise Unclear(f"{file}: the label may be {' or '.join(candidates)}; set data.label, and data.ignore for what must not be a feature")
    if candidates[0].lower() == "y" and len(columns) > 2 and "x" in map(str.lower, columns):
        raise Unclear(f"{file}: {candidates[0]} may be the label, or a coordinate beside x; set data.label (columns: {_listed(columns)})")
    return candidates[0]


def _listed(columns: Any, most: int = 8) -> str:
    names = [name[:40] for name in columns]
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


# -- rows ----------------------------------------------------------------------------------


@contextmanager
def _rows(file: Path) -> Iterator[Any]:
    """The csv reader of a file. DataError if it is no readable text."""
    try:
        with file.open(newline="", encoding="utf-8-sig") as lines:
            yield csv.reader(lines)
    except UnicodeDecodeError as error:
        raise DataError(f"{file} is not UTF-8 text (byte {error.object[error.start]:#04x}); save it as UTF-8") from None
    except (OSError, csv.Error) as error:
        raise DataError(f"{file} cannot be read: {getattr(error, 'strerror', None) or error}") from None


def _part(file: Path, choice: _Choice, columns: Columns, dtype: str = "") -> LabelledRows:
    """All rows of a file. dtype: of the features; '' = the smallest that keeps what can be learned from them."""
    import numpy as np

    numbers, ids = columns.numbers, list[str]()
    values, indices, measures = array("d"), array("q"), array("d")
    places = tuple(choice.features.values())
    pick: Any = itemgetter(*places) if len(places) > 1 else lambda row: (row[places[0]],)
    label, width, fine = choice.label, choice.width, True
    words: dict[str, int] = {}
    with _rows(file) as rows:
        next(rows)
        for row in rows:
            if len(row) != width:
                if not row:
                    continue
                raise DataError(f"{file}, line {rows.line_num}: {len(row)} fields, the header has {width}")
            try:
                values.extend(map(float, pick(row)))
                if choice.id is not None:
                    ids.append(row[choice.id])
                if label is None:
                    continue
                if numbers:
                    measures.append(float(row[label]))
                else:
                    indices.append(words.setdefault(row[label], len(words)))
            except ValueError:
                fine = False
                break
    if fine and not len(values):
        raise DataError(f"{file} has no rows")
    x, y = np.frombuffer(values), np.frombuffer(measures) if numbers else Labels(np.frombuffer(indices, dtype=np.int64), tuple(map(word, words)))
    if not (fine and holds(x) and (holds(y) if not isinstance(y, Labels) else "" not in y.words)):
        raise _first_wrong(file, choice, numbers)
    x = x.reshape(-1, len(places))
    known, no_ids = (
        found_ids(file, ids, named=columns.id is not None) if ids else (None, f"{file} has no column id; set data.id if it has another name")
    )
    return LabelledRows(file, x.astype(dtype or exact_dtype(x), copy=False), None if label is None else y, ids=known, no_ids=no_ids)


def _first_wrong(file: Path, choice: _Choice, numbers: bool) -> DataError:
    """The error of the first row with an empty label or a field that is no usable number. A second reading finds it, to keep the first fast."""
    columns = {**choice.features, **({"of the label": choice.label} if numbers and choice.label is not None else {})}
    with _rows(file) as rows:
        next(rows)
        for row in filter(None, rows):
            where = f"{file}, line {rows.line_num}"
            if choice.label is not None and not word(row[choice.label]):
                return DataError(f"{where}: the label is empty; complete or remove the row")
            for name, at in columns.items():
                if why := unusable(row[at]):
                    return DataError(
                        f"{where}, column {name}: {row[at][:40]!r} is {why}; correct or remove the row, or leave the column out with data.ignore"
                    )
    return DataError(f"{file} changed while it was read; try again")
