"""Find the rows that a table itself marks as faults, which an anomaly model must not learn as normal."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

import numpy as np

from fog_common.wire.data.name_words import NO_MARKS, faulty_values, is_fault_mark, may_mark_faults, split_words
from fog_learning.array_type import Array
from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.tables.column_roles import format_column_names
from fog_learning.data.tables.reader import Column, TableFiles
from fog_learning.data.tables.reader.field_values import is_number

_MAX_MARKS: Final = 20
"""A column whose first rows have more different values is not read."""


def read_marks(source: TableFiles, options: LoadOptions, used: Collection[str] = ()) -> dict[str, Array]:
    """Return the mask of the faulty rows by each column that may mark some. Those in `used` have another purpose."""
    if options.labelled:
        return {}
    positions = {name: position for position, name in enumerate(source.names) if name and name not in used}
    samples = source.first_texts([*positions.values()]) if positions else []
    positions = {
        name: position
        for (name, position), texts in zip(positions.items(), samples, strict=True)
        if name == options.label
        or (len({*texts}) <= _MAX_MARKS and (may_mark_faults(split_words(name)) or not any(map(is_number, texts))))
    }
    columns = source.read(dict.fromkeys(positions.values(), "word")).columns if positions else {}
    return {name: marked_rows(name, columns[position], options) for name, position in positions.items()}


def marked_rows(name: str, column: Column, options: LoadOptions) -> Array:
    """Return the mask of the rows whose word or number marks a fault."""
    if column.kind != "word":
        distinct, index = np.unique(column.values, return_inverse=True)
        column = Column("word", np.where(column.missing, -1, index), tuple(map(str, distinct)))
    texts = (*column.words, "")  # the last is for the index -1 of a missing word
    counts = np.bincount(column.values % len(texts), minlength=len(texts)).tolist()
    is_certain = name == options.label or is_fault_mark(split_words(name))
    faults = set[str]()
    # Under differential privacy, one row must not turn a column into a mark.
    if options.label != NO_MARKS and (is_certain or not options.private):
        faults = faulty_values(name, {t: n for t, n in zip(texts, counts, strict=True) if n}, name == options.label)
    return np.array([text in faults for text in texts])[column.values]


def merge_marks(
    location: object, marks: Mapping[str, Array], rows: int, options: LoadOptions, may_be_all: bool = False
) -> tuple[Array, list[str]]:
    """Return the mask of all marked rows, and the note that names them. Raise `DataError` if no other row is left."""
    if not options.labelled and options.label not in (None, NO_MARKS, *marks):
        problem = f"has no column {options.label}, which data.label names as the mark of faults"
        raise DataError(f"{location} {problem}", "the table lacks the column that data.label names")
    names = format_column_names(name for name, mask in marks.items() if mask.any())
    is_marked = np.logical_or.reduce([np.zeros(rows, bool), *marks.values()])
    remedy = "set data.label: none if they are normal"
    if names and is_marked.all() and not may_be_all:
        raise DataError(
            f"{location}: every row is marked as a fault in {names}; give rows of normal operation, or {remedy}",
            "every row is marked as a fault; give rows of normal operation",
        )
    note = f"{location}: {is_marked.sum()} rows are left out, because {names} marks them as faults; {remedy}"
    return is_marked, [note] if names else []
