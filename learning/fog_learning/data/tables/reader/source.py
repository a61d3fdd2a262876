"""The common interface and size limits of the readers of CSV, Parquet, JSON Lines and xlsx files."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from fog_learning.data.errors import DataError

# Arrow's own allocator reserves 1 GB at once, and keeps what is freed. This must precede the import of pyarrow.
os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")

MAX_TABLE_BYTES: Final = 2_000_000_000
"""The limit on the unpacked text files of a table that is read whole."""
MAX_ROWS: Final = 100_000_000
MAX_COLUMNS: Final = 100_000
MAX_LINE_CHARS: Final = 4_000_000
"""The maximum number of characters in a row."""
MAX_PARQUET_VALUES: Final = 500_000_000
"""The limit on rows times columns in a Parquet file, whose size on disk says little."""
MAX_WORKBOOK_BYTES: Final = 300_000_000
"""The limit on the unpacked size of a workbook."""
MAX_SHEET_CELLS: Final = 20_000_000
"""The limit on the size of the rectangle that encloses all cells of a sheet."""
MAX_REPEATED_TEXT_BYTES: Final = 500_000_000
"""The limit on what a file grows by when a text that it stores once is copied into every row that has it."""
SHORT_TEXT_BYTES: Final = 100
"""That limit rises to this much for each value, so that it never refuses a large table of ordinary words."""
MAX_SPARSE_VALUES: Final = 20_000_000
"""The limit on rows times columns in JSON Lines whose rows each have very few of the keys."""


def check_limit(location: object, actual: int, limit: int, unit: str, remedy: str = "use a part of the rows") -> None:
    """Raise `DataError` if `actual` exceeds `limit`. Its second text, for nodes with private data, names no file."""
    if actual > limit:
        raise DataError(
            f"{location} has more than {limit:,} {unit}, which is the limit; {remedy} (see `fogctl docs tables`)",
            f"it has more than {limit:,} {unit}, which is the limit; {remedy}",
        )


def check_columns(location: object, count: int) -> None:
    check_limit(location, count, MAX_COLUMNS, "columns", "put the rows into an npz file")


def check_repeated_text(location: object, repeated_bytes: int, values: int, remedy: str) -> None:
    """Raise `DataError` if a Parquet file or workbook with this many values grows too much by repeating long texts."""
    if repeated_bytes > SHORT_TEXT_BYTES * values:
        check_limit(location, repeated_bytes, MAX_REPEATED_TEXT_BYTES, "bytes of repeated text", remedy)


ArrowArray = Any
"""A pyarrow array. pyarrow has no type annotations."""


@dataclass(frozen=True, slots=True)
class Batch:
    """Some rows of a file."""

    lines: Sequence[int]
    """The line or row number at which each row begins."""
    columns: list[ArrowArray]
    """Arrays of strings, or of the types that the file stores. `TableSource.as_text` makes strings of either."""


@dataclass(frozen=True, slots=True)
class Size:
    """The size of a part of a file, as far as it is known without parsing the rows."""

    rows: int = 0
    text_bytes: int = 0
    """The texts in the requested columns."""
    unpacked_bytes: int = 0
    """The bytes of a text file."""


@dataclass(slots=True)
class ReadReport:
    """What was noticed during one pass over a file."""

    skipped_counts: Counter[str] = field(default_factory=Counter)
    notes: list[str] = field(default_factory=list)
    lacks_final_newline: bool = False
    """The last row has no line end."""
    is_whole_file: bool = True
    parts_before: int = 0
    """For the last part of a file, the number of its other parts."""


class TableSource:
    """The base class for the reader of one file of a table. The constructor reads just enough to find the columns."""

    file: Path
    location: str
    """The file, and for a workbook its sheet, as messages name it."""
    names: tuple[str, ...]
    has_header: bool = True
    names_certain: bool = True
    """Whether the names are certainly not the values of a data row that was mistaken for the header."""
    numeric_positions: Collection[int] = ()
    """The positions of the columns that are worth trying to parse as plain numbers."""
    decimal: str | None = None
    """The decimal mark for ambiguous numbers such as `1,500`, or None if nothing in the file reveals it."""
    default_decimal: str = "."
    """The decimal mark of the columns in `numeric_positions`."""
    notes: tuple[str, ...] = ()
    """Remarks for the user about what was guessed or left out."""
    row_unit: str = "line"
    """What messages call a place in this file: "line" or "row"."""

    def for_value_columns(self, positions: Collection[int]) -> TableSource:
        """Return a source that assumes that only the columns at these positions may hold numbers."""
        return self

    def measure(self, positions: Sequence[int]) -> Iterator[Size]:
        """Yield sizes that add up to that of the columns at these positions. The caller stops once it is too large."""
        raise NotImplementedError

    def batches(self, positions: Sequence[int], report: ReadReport) -> Iterator[Batch]:
        """Yield the columns at these positions, in batches of rows."""
        raise NotImplementedError

    def as_text(self, position: int, array: ArrowArray) -> ArrowArray:
        """Return an array of a batch as strings, with "" for missing values."""
        return array
