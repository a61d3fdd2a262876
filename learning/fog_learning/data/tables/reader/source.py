"""What the readers of the several file formats have in common."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from fog_learning.data.errors import DataError

MAX_TABLE_BYTES: Final = 2_000_000_000
"""Of all files of a table together, and of one compressed file when it is unpacked."""
MAX_COLUMNS: Final = 100_000
MAX_LINE_CHARS: Final = 4_000_000
"""Characters of a row."""
MAX_PARQUET_VALUES: Final = 500_000_000
"""Rows times columns of a Parquet file, whose size says little."""
MAX_WORKBOOK_BYTES: Final = 300_000_000
"""Unpacked."""
MAX_SHEET_CELLS: Final = 20_000_000
"""Of the rectangle that holds all cells of a sheet."""


def check_limit(location: object, actual: int, limit: int, unit: str, remedy: str = "use a part of the rows") -> None:
    """DataError if `actual` is more than `limit`."""
    if actual > limit:
        raise DataError(
            f"{location} has more than {limit:,} {unit}, which is the limit; {remedy} (see `fogctl docs tables`)",
            f"it has more than {limit:,} {unit}, which is the limit; {remedy}",
        )


ArrowArray = Any
"""An array of pyarrow, which has no types."""


@dataclass(frozen=True, slots=True)
class Batch:
    """Some rows of a file."""

    lines: Sequence[int]
    """The line or row on which each begins."""
    columns: list[ArrowArray]
    """Of text; or of float64, for a column that was asked for as numbers."""


@dataclass(slots=True)
class ReadReport:
    """What one reading of a file has noticed."""

    skipped_counts: Counter[str] = field(default_factory=Counter)
    notes: list[str] = field(default_factory=list)
    lacks_final_newline: bool = False
    """The last row has no line end."""


class TableSource:
    """One file, of which the beginning has been read."""

    location: str
    names: tuple[str, ...]
    has_header: bool = True
    names_certain: bool = True
    """As of TableFiles."""
    numeric_positions: Collection[int] = ()
    """Places of the columns that are worth trying as plain numbers."""
    decimal: str | None = None
    """The decimal mark of a number such as `1,500`; None if nothing shows it."""
    default_decimal: str = "."
    """The decimal mark of the columns in `numeric_positions`."""
    notes: tuple[str, ...] = ()
    row_unit: str = "line"

    def for_value_columns(self, positions: Collection[int]) -> TableSource:
        """The file as it is read if only the columns at these places may hold numbers."""
        return self

    def batches(
        self, positions: Sequence[int], numeric_positions: Collection[int], report: ReadReport
    ) -> Iterator[Batch]:
        """The columns at these places. Those that are in `numeric_positions` when a batch is made may come as float64."""
        raise NotImplementedError
