"""A table that takes its rows in batches, and keeps a long one in a temporary file until its widths are known."""

from __future__ import annotations

import marshal
import tempfile
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import IO, Final

from fog_common.wire.text import printable
from fogctl.show.output import format_full_table

Row = tuple[str, ...]
MAX_HELD_ROWS: Final = 2000


class LongTable:
    def __init__(self, *columns: str) -> None:
        self.rows = 0
        self._columns = columns
        self._widths = [*map(len, columns)]
        self._held: list[Row] = []
        self._file: IO[bytes] | None = None
        self._saved_batches = 0

    def add(self, rows: Sequence[Row]) -> None:
        if not "".join(chain.from_iterable(rows)).isprintable():
            rows = [tuple(printable(cell, len(cell)) for cell in row) for row in rows]
        for index, cells in enumerate(zip(*rows, strict=True)):
            self._widths[index] = max(self._widths[index], *map(len, cells))
        self.rows += len(rows)
        self._held += rows
        if len(self._held) > MAX_HELD_ROWS:
            self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115
            marshal.dump(marshal.dumps(self._held), self._file)
            self._saved_batches += 1
            self._held = []

    def lines(self) -> Iterator[str]:
        """Yield the header and the rows, once. Only a short table is fitted to the terminal."""
        if self._file is None:
            yield from format_full_table(self._columns, self._held) if self._held else ()
            return
        template = "".join(f"%-{width}s  " for width in self._widths[:-1]) + "%s"
        yield template % self._columns
        with self._file as file:
            file.seek(0)
            for _ in range(self._saved_batches):
                yield from map(template.__mod__, marshal.loads(marshal.load(file)))
        yield from map(template.__mod__, self._held)
