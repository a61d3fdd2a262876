"""The columns of a node's data set, whatever its files are. Tables are read as they are, so they need no label and may have gaps."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

from fog_common.wire.types import FEW
from fog_learning.data.base import Columns, DataError, Unclear
from fog_learning.data.contents import surveyed
from fog_learning.data.loading import load_dataset, unpacked
from fog_learning.data.tables.column_roles import LABEL_COLUMNS
from fog_learning.data.tables.files import Parts, table_files
from fog_learning.data.tables.reader import Column, open_table
from fog_learning.data.train_test import visible
from fog_learning.job.table_format import TableFormat

LONGEST: Final = 100
"""Characters of a name or a word that are told."""


@dataclass(frozen=True, slots=True)
class Source:
    rows: int
    columns: dict[str, Column]
    """The values of a channel have the shape (rows, …)."""
    label: str
    """'' without one."""
    shape: tuple[int, ...] = ()
    notes: tuple[str, ...] = ()


def read_source(name: str, path: Path, label: str, format: TableFormat) -> Source:
    """Read all rows of a data set, those for testing too.

    Raises:
        DataError: The files cannot be read.
    """
    try:
        place = unpacked(path)
        has_arrays = place.is_dir() and any(file.suffix.lower() == ".npz" or "ubyte" in file.name for file in visible(place))
        if not has_arrays and (parts := table_files(place, Columns(label or None))) is not None:
            return _table(parts, label, format)
    except OSError as error:
        raise DataError(f"{error.filename or path} cannot be read: {error.strerror or error}") from None
    return _arrays(name, path, label)


def _table(parts: Parts, label: str, format: TableFormat) -> Source:
    opened, notes = open_table(parts.train, format), parts.notes  # the label is no hint for the header, since it could name a value
    if parts.test and {*open_table(parts.test, format).names} == {*opened.names}:
        opened = open_table((*parts.train, *parts.test), format)
    elif parts.test:
        notes = (*notes, "the test files are left out, because they have other columns than the training files")
    places: dict[str, int] = {}
    for at, written in enumerate(opened.names):
        name = written[:LONGEST] or f"column {at + 1}"
        places[f"{name} (column {at + 1})" if name in places else name] = at
    usual = [name for name in places if name.lower() in LABEL_COLUMNS and not (name.lower() == "y" and {"x", "X"} & places.keys())]
    found = label or (usual[0] if len(usual) == 1 else "")
    kept, cut = _first(list(places), found)
    table = opened.read(dict.fromkeys(places[name] for name in kept))
    columns = {name: table.columns[places[name]] for name in kept}
    if _may_be_a_row(columns, format):
        columns, found = {f"column {places[name] + 1}": column for name, column in columns.items()}, label
        notes = (*notes, "the columns are numbered, because the line that is taken as the header may be a row")
    return Source(table.rows, columns, found, (), (*notes, *cut, *table.notes))


def _may_be_a_row(columns: dict[str, Column], format: TableFormat) -> bool:
    """Whether the header looks like values. With `skip_rows` any row could otherwise leave as names, and so could the first of a table of words."""
    typed = [name for name, column in columns.items() if column.kind in ("number", "time")]
    numeric = any(not name.lstrip("+-.,$€£ ")[:1].isalpha() and any(map(str.isdigit, name)) for name in typed)
    if typed:
        return bool(format.skip_rows or format.header) and numeric
    return bool(format.skip_rows) or (not format.header and any(name in column.words for name, column in columns.items()))


def _arrays(name: str, path: Path, label: str) -> Source:
    try:
        dataset = load_dataset(name, {name: str(path)}, {}, surveyed(name, str(path), Columns(label or None)))
    except Unclear:
        dataset = load_dataset(name, {name: str(path)}, {}, Columns(label or None, numbers=True))
    x, y = np.concatenate([dataset.train_x, dataset.test_x]), np.concatenate([dataset.train_y, dataset.test_y])
    columns = {f"{'column' if x.ndim == 2 else 'channel'} {at + 1}": Column("number", x[:, at]) for at in range(min(x.shape[1], FEW + 1))}
    label = (label or "label") if y.ndim == 1 else ""
    if label and y.dtype.kind == "f":
        columns[label] = Column("number", y)
    elif label:
        columns[label] = Column("word", y, dataset.class_names or tuple(map(str, range(dataset.classes))))
    kept, notes = _first(list(columns), label)
    return Source(len(x), {name: columns[name] for name in kept}, label, dataset.input_shape, notes)


def _first(names: list[str], label: str) -> tuple[list[str], tuple[str, ...]]:
    """(the columns that an answer has room for, a note if these are not all)."""
    if len(names) <= FEW:
        return names, ()
    kept = [name for at, name in enumerate(names) if at < FEW - 1 or name == label]
    return kept, (f"only the first {FEW - 1} columns and the label are measured",)
