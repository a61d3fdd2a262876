"""Estimates the memory that a table takes until it is a data set, and refuses it before it takes too much.

The figures are measured peaks. Training fits into the same memory, because the columns are freed once they have become
float32 rows, which it copies once.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import pyarrow as pa
from pyarrow import compute

from fog_learning.data import arrays
from fog_learning.data.tables.reader import source
from fog_learning.data.tables.reader.parts import HeldRows
from fog_learning.data.tables.reader.source import ArrowArray, TableSource

VALUE_BYTES: Final = 12
"""A value is held as float64 in its column, and as float32 in its row."""
DISTINCT_TEXT_BYTES: Final = 200
"""Each distinct text becomes a Python string, with entries in several lists and dictionaries."""
DISTINCT_TEXT_COPIES: Final = 2
REMEDY: Final = "use a part of the rows, or leave columns out with data.ignore"
_ISO_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d")


class MemoryBudget:
    """Compares what a table needs with the memory that was free when its reading began."""

    def __init__(self, files: Sequence[tuple[TableSource, Sequence[int]]]) -> None:
        """Raise `DataError` if the columns at these positions are too large, as far as that shows without parsing."""
        first, first_positions = files[0]
        self._location = first.location + (f" with {len(files) - 1} more files" if len(files) > 1 else "")
        self._row_bytes = arrays.ROW_BYTES + VALUE_BYTES * len(first_positions)
        self._expected_rows = 0
        self._rows = 0
        self._text_bytes = 0
        self._free_bytes = arrays.memory_bytes()
        text_bytes = unpacked_bytes = 0
        if not isinstance(first, HeldRows):  # a part is small, however large its file is
            stored_bytes = sum(file.file.stat().st_size for file, _ in files)
            source.check_limit(self._location, stored_bytes, source.MAX_TABLE_BYTES, "bytes")
            pa.default_memory_pool().release_unused()
            self._free_bytes = arrays.reclaimed_memory_bytes()
        for file, positions in files:
            for size in file.measure(positions):
                self._expected_rows += size.rows
                text_bytes += size.text_bytes
                unpacked_bytes += size.unpacked_bytes
                source.check_limit(self._location, unpacked_bytes, source.MAX_TABLE_BYTES, "bytes when it is unpacked")
                self._check(text_bytes)
                source.check_limit(self._location, self._expected_rows, source.MAX_ROWS, "rows")

    def add(self, rows: int, texts: Sequence[ArrowArray]) -> None:
        """Count rows that were read, and the texts that are kept of them. Raise `DataError` if they are too many."""
        self._rows += rows
        self._text_bytes += sum(array.nbytes - 4 * len(array) for array in texts)  # VALUE_BYTES covers the offsets
        self._check(self._text_bytes)

    def _check(self, text_bytes: int) -> None:
        needed_bytes = max(self._rows, self._expected_rows) * self._row_bytes + text_bytes
        if needed_bytes > self._free_bytes:
            raise arrays.out_of_memory_error(self._location, needed_bytes, self._free_bytes, REMEDY)


def check_distinct_texts_fit(location: str, chunks: Sequence[ArrowArray]) -> None:
    """Raise `DataError` if a column has more distinct texts than can be parsed in the memory that is free."""
    rows = sum(map(len, chunks))
    if not rows:
        return
    text_bytes = sum(chunk.nbytes for chunk in chunks)
    worst_bytes = rows * DISTINCT_TEXT_BYTES + text_bytes * DISTINCT_TEXT_COPIES
    if worst_bytes < 10_000_000 or worst_bytes <= arrays.memory_bytes():
        return
    # Counting takes memory too, so it goes through ever larger parts of the column, and stops at one that is too much.
    column = pa.chunked_array(chunks, pa.string())
    if _ISO_DATE.match(column[0].as_py()):  # Arrow parses these without making strings
        return
    for share in (16, 4, 1):
        distinct = compute.unique(column[: rows // share].cast(pa.large_string()))
        needed_bytes = len(distinct) * DISTINCT_TEXT_BYTES + distinct.nbytes * DISTINCT_TEXT_COPIES
        del distinct
        arrays.check_fits_in_memory(location, needed_bytes, remedy=REMEDY)
