"""What the readers of the several file formats have in common."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from fog_learning.data.errors import DataError

MOST_BYTES: Final = 2_000_000_000
"""Of all files of a table together, and of one compressed file when it is unpacked."""
MOST_COLUMNS: Final = 100_000
MOST_LINE: Final = 4_000_000
"""Characters of a row."""
MOST_VALUES: Final = 500_000_000
"""Rows times columns of a Parquet file, whose size says little."""
MOST_WORKBOOK_BYTES: Final = 300_000_000
"""Unpacked."""
MOST_CELLS: Final = 20_000_000
"""Of the rectangle that holds all cells of a sheet."""


def check_limit(where: object, found: int, most: int, unit: str, remedy: str = "use a part of the rows") -> None:
    """DataError if `found` is more than `most`."""
    if found > most:
        raise DataError(
            f"{where} has more than {most:,} {unit}, which is the limit; {remedy} (see `fogctl docs tables`)",
            f"it has more than {most:,} {unit}, which is the limit; {remedy}",
        )


Arrow = Any
"""An array of pyarrow, which has no types."""


@dataclass(frozen=True, slots=True)
class Batch:
    """Some rows of a file."""

    lines: Sequence[int]
    """The line or row on which each begins."""
    columns: list[Arrow]
    """Of text; or of float64, for a column that was asked for as numbers."""


@dataclass(slots=True)
class Findings:
    """What one reading of a file has noticed."""

    left_out: Counter[str] = field(default_factory=Counter)
    notes: list[str] = field(default_factory=list)
    open_end: bool = False
    """The last row has no line end."""


class Source:
    """One file, of which the beginning has been read."""

    where: str
    names: tuple[str, ...]
    has_header: bool = True
    names_certain: bool = True
    """As of TableFiles."""
    numbers: Collection[int] = ()
    """Places of the columns that are worth trying as plain numbers."""
    decimal: str | None = None
    """The decimal mark of a number such as `1,500`; None if nothing shows it."""
    plain_decimal: str = "."
    """The decimal mark of the columns in `numbers`."""
    notes: tuple[str, ...] = ()
    unit: str = "line"

    def for_values(self, places: Collection[int]) -> Source:
        """The file as it is read if only the columns at these places may hold numbers."""
        return self

    def batches(self, places: Sequence[int], numbers: Collection[int], findings: Findings) -> Iterator[Batch]:
        """The columns at these places. Those that are in `numbers` when a batch is made may come as float64."""
        raise NotImplementedError
