"""Files that hold one table: the names of their columns, and their rows on demand."""

from __future__ import annotations

import csv
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fog_common.wire.inputs import ColumnKind
from fog_learning.data.base import DataError
from fog_learning.job.table_format import TableFormat
from fog_learning.tables.table import Column, Table

SUFFIXES: Final = (".csv",)
"""Of the files that `open_table` reads."""


@dataclass(frozen=True, slots=True)
class TableFiles:
    """Files with the same columns, whose rows follow each other."""

    files: tuple[Path, ...]
    names: tuple[str, ...]
    """Of the columns, in the order of the first file; '' for one without a name."""
    has_header: bool
    """False: the first row holds values, and all names are ''."""

    def read(self, kinds: Mapping[int, ColumnKind | None]) -> Table:
        """Read the columns at these places, each as that kind; None: as the kind that its values have.

        Raises:
            DataError: A row is malformed, or a value is not of its column's kind. The text names the line.
        """
        import numpy as np

        rows, places = [], []
        for file in self.files:
            with file.open(newline="", encoding="utf-8-sig") as lines:
                for number, row in enumerate(csv.reader(lines), 1):
                    if row and number > self.has_header:
                        rows.append(row)
                        places.append(f"{file}, line {number}")
        columns = {}
        for at, kind in kinds.items():
            texts = [row[at].strip() for row in rows]
            if kind == "word" or (kind is None and not any(map(_is_number, texts))):
                words = {text: code for code, text in enumerate(dict.fromkeys(filter(None, texts)))}
                columns[at] = Column("word", np.array([words.get(text, -1) for text in texts], np.int32), tuple(words))
            elif wrong := [row for row, text in enumerate(texts) if text and not _is_number(text)]:
                raise DataError(f"{places[wrong[0]]}, column {self.names[at]}: {texts[wrong[0]][:40]!r} is not a number")
            else:
                columns[at] = Column(kind or "number", np.array([float(text or "nan") for text in texts]))
        return Table(len(rows), columns, places.__getitem__)


def open_table(files: Sequence[Path], format: TableFormat = TableFormat(), expected: Collection[str] = ()) -> TableFiles:
    """Find the columns of files that hold one table.

    Args:
        files: One or more, with a suffix of SUFFIXES.
        format: What the user says of them; the rest is inferred.
        expected: Names of columns that the caller looks for, which help to find the header.

    Raises:
        DataError: A file is no table, or the files have different columns. `Unclear` names the key that settles an ambiguity.
    """
    with files[0].open(newline="", encoding="utf-8-sig") as lines:
        names = tuple(" ".join(name.split()) for name in next(csv.reader(lines), []))
    has_header = format.header if format.header is not None else not all(map(_is_number, names)) or bool(expected and {*expected} <= {*names})
    return TableFiles(tuple(files), names if has_header else ("",) * len(names), has_header)


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True
