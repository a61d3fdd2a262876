"""The largest table that is read. A table is held in memory as a whole."""

from __future__ import annotations

from typing import Final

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
        raise DataError(f"{where} has more than {most:,} {unit}, which is the limit; {remedy} (see `fogctl docs tables`)")
