"""The columns that `fogctl data stats` measures, and how they are read from a table.

Column names are sent to the operator, so care is taken that a row of data is never reported as a header.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from fog_common.wire.data.recorded_tables import SERIES_COLUMN, is_recorded_table
from fog_common.wire.types import MAX_ITEMS
from fog_learning.data.series.layout import read_any_layout
from fog_learning.data.tables.column_roles import LABEL_COLUMNS
from fog_learning.data.tables.reader import Column, open_table
from fog_learning.job.table_format import TableFormat

MAX_NAME_CHARS: Final = 100
"""Column names and words are truncated to this length before they are reported."""


@dataclass(frozen=True, slots=True)
class DatasetColumns:
    """All rows of a data set, by column. `shape` is that of one example, and is empty for a table."""

    rows: int
    columns: dict[str, Column]
    """The columns by name. A channel of an array counts as a column, with values of shape (rows, …)."""
    label: str
    """The name of the label column, or an empty string if there is none."""
    shape: tuple[int, ...] = ()
    notes: tuple[str, ...] = ()
    objects: dict[str, tuple[int, int]] | None = None
    """For photos with boxes: the number of photos that show each class, and the number of its boxes."""
    all_rows: int = 0
    """The rows of the whole table, if these are only a sample."""


def read_table_columns(
    train: Sequence[Path], test: Sequence[Path], label: str, format: TableFormat, may_sample: bool
) -> DatasetColumns:
    # The label is not passed as a hint for finding the header. An operator could name a data value as the label, and
    # so make the row that holds it count as the header.
    table_source = open_table(train, format)
    notes: tuple[str, ...] = ()
    if test and {*open_table(test, format).names} == {*table_source.names}:
        table_source = open_table((*train, *test), format)
    elif test:
        notes = ("the test files are left out, because they have other columns than the training files",)
    positions: dict[str, int] = {}
    for index, raw_name in enumerate(table_source.names):
        name = raw_name[:MAX_NAME_CHARS] or f"column {index + 1}"
        positions[f"{name} (column {index + 1})" if name in positions else name] = index
    y_may_be_coordinate = "x" in positions or "X" in positions
    label_candidates = [
        name
        for name in positions
        if name.lower() in LABEL_COLUMNS and not (name.lower() == "y" and y_may_be_coordinate)
    ]
    label_name = label or (label_candidates[0] if len(label_candidates) == 1 else "")
    kept_names, truncation_notes = limit_columns(list(positions), label_name)
    all_rows = 0
    if may_sample and not label_name and table_source.is_large():
        table_source, all_rows = table_source.sample()
    table = read_any_layout(table_source, {name: positions[name] for name in kept_names})
    columns = {name: table.columns[positions[name]] for name in kept_names}
    if is_recorded_table(kept_names):  # the id of a machine is a part of its messages, so it stays on the node
        series = columns[SERIES_COLUMN]
        columns[SERIES_COLUMN] = replace(
            series, words=tuple(re.sub(r"^(r\d+-\d+) .*", r"\1", word) for word in series.words)
        )
    if _header_may_be_data(columns, format):
        columns = {f"column {positions[name] + 1}": column for name, column in columns.items()}
        label_name = label
        notes = (*notes, "the columns are numbered, because the line that is taken as the header may be a row")
    return DatasetColumns(
        table.rows, columns, label_name, (), (*notes, *truncation_notes, *table.notes), all_rows=all_rows
    )


def _header_may_be_data(columns: dict[str, Column], format: TableFormat) -> bool:
    """Whether the header looks like a data row, which must not leave the node as column names.

    With `skip_rows` any row could be taken as the header, and so could the first row of a table of words.
    `format.header` is true if the user has said that there is a header.
    """
    typed_names = [name for name, column in columns.items() if column.kind in ("number", "time")]
    has_numeric_name = any(
        not name.lstrip("+-.,$€£ ")[:1].isalpha() and any(map(str.isdigit, name)) for name in typed_names
    )
    if typed_names:
        return bool(format.skip_rows or format.header) and has_numeric_name
    if format.skip_rows:
        return True
    return not format.header and any(name in column.words for name, column in columns.items())


def limit_columns(names: list[str], label: str) -> tuple[list[str], tuple[str, ...]]:
    """Return the columns that fit into an answer, and a note if some were dropped."""
    if len(names) <= MAX_ITEMS:
        return names, ()
    kept_names = [name for index, name in enumerate(names) if index < MAX_ITEMS - 1 or name == label]
    return kept_names, (f"only the first {MAX_ITEMS - 1} columns and the label are measured",)
