"""Opens the files of one table. Their column names are found at once, and their rows are read on demand."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from msgspec import structs

from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import ColumnKind
from fog_learning.data.errors import AmbiguousDataError, DataError
from fog_learning.data.tables.reader.header_detection import Empty
from fog_learning.data.tables.reader.logger_files import holds_json_lines, logger_suffix
from fog_learning.data.tables.reader.parts import find_day_first, is_large, parts_of, sample_of
from fog_learning.data.tables.reader.source import ReadReport, TableSource
from fog_learning.data.tables.reader.table import Table
from fog_learning.job.table_format import TableFormat

_JSON_LINES_SUFFIXES: Final = (".jsonl", ".ndjson", ".jsonl.gz", ".ndjson.gz")
TABLE_SUFFIXES: Final = (
    ".csv",
    ".tsv",
    ".txt",
    ".csv.gz",
    ".tsv.gz",
    ".txt.gz",
    ".parquet",
    ".xlsx",
    *_JSON_LINES_SUFFIXES,
)
"""The suffixes that `open_table` reads. Some have two parts, so compare them with the end of a lower-case name."""
TABLE_SUFFIXES_HINT: Final = (
    "tables are read from .csv, .tsv, .txt, .jsonl, .ndjson, .parquet and .xlsx files, "
    "and from .dat and .log files that hold rows of text with equal columns; text may be gzipped"
)
"""For a message that no table was found."""
_SAMPLE_ROWS: Final = 1000


@dataclass(frozen=True, slots=True)
class TableFiles:
    """Files with the same columns, which are read one after another as a single table."""

    files: tuple[Path, ...]
    names: tuple[str, ...]
    """The column names in the order of the first file. An unnamed column has an empty string."""
    has_header: bool
    """Whether there is a header. If not, all names are empty."""
    names_certain: bool
    """Whether the names are certainly not the values of a data row that was mistaken for the header."""
    _sources: tuple[tuple[TableSource, Sequence[int]], ...] = field(repr=False)
    """Each file's reader, with the positions that the table's columns have in that file."""
    _format: TableFormat = field(repr=False)
    _notes: tuple[str, ...] = field(repr=False)
    """Remarks for the user about files that were left out."""
    _day_first: bool | None = field(default=None, repr=False)
    """For a part, the order of day and month that the whole table shows."""
    _orders: dict[int, bool] | None = field(default=None, repr=False)
    """Shared by the parts of a table: whether each column's dates have begun with the day so far."""

    def read(self, kinds: Mapping[int, ColumnKind | None], conventions: TableConventions | None = None) -> Table:
        """Read the columns that `kinds` lists by position, each as its kind. A kind of None is inferred.

        Booleans can be read as numbers, and numbers as times since 1970. Infinite numbers are returned as they are.
        `conventions` are those of a model's training tables, which decide what neither the format nor the files settle.

        Raises:
            DataError: A row is malformed, or a value is not of its column's kind. The message names the line.
        """
        from fog_learning.data.tables.reader.reading import read_table
        from fog_learning.data.tables.reader.size import REMEDY

        conventions = conventions or TableConventions()
        if self._day_first is not None:
            conventions = structs.replace(conventions, day_first=self._day_first)
        try:
            table = read_table(self._sources, kinds, self._format, self._notes, conventions)
        except MemoryError:
            raise DataError(
                f"{self.files[0]} needs more memory than is free; {REMEDY}",
                f"it needs more memory than is free; {REMEDY}",
            ) from None
        for position, column in table.columns.items():
            order = column.conventions.day_first
            if self._orders is not None and order is not None and self._orders.setdefault(position, order) != order:
                problem = "earlier dates were read with day and month the other way round; set data.format.day_first"
                raise AmbiguousDataError(f"{table.locate_row(0)}: {problem}", problem)
        return table

    def count_rows(self) -> int:
        """Count the rows quickly, for showing progress. Empty lines and headers may be among them."""
        return sum(size.rows for file, positions in self._sources for size in file.measure(positions))

    def is_large(self) -> bool:
        return is_large(self._sources)

    def parts(self) -> Iterator[TableFiles]:
        """Yield the rows in consecutive parts, of which only one is in memory."""
        day_first = None
        orders: dict[int, bool] = {}
        for number, sources in enumerate(parts_of(self._sources)):
            if number == 0 and self._format.day_first is None:
                day_first = find_day_first(sources, self._sources)
            yield replace(self, _sources=sources, _day_first=day_first, _orders=orders)

    def sample(self) -> tuple[TableFiles, int]:
        """Return a bounded number of runs of rows from all over the table, and the number of all its rows."""
        sources, rows = sample_of(self._sources)
        return replace(self, _sources=sources), rows

    def first_texts(self, positions: Sequence[int]) -> list[list[str]]:
        """Return the first fields of the columns at these positions as they are written, to tell what they hold."""
        for reader, file_positions in self._sources:
            wanted = [file_positions[position] for position in positions]
            for batch in reader.batches(wanted, ReadReport()):
                if len(batch.lines):
                    columns = map(reader.as_text, wanted, (column[:_SAMPLE_ROWS] for column in batch.columns))
                    return [[text.strip() for text in texts.to_pylist()] for texts in columns]
        return [[] for _ in positions]


def open_table(
    files: Sequence[Path], format: TableFormat = TableFormat(), expected_names: Collection[str] = ()
) -> TableFiles:
    """Find the columns of files that hold one table.

    A file whose suffix is not in `TABLE_SUFFIXES` is read as CSV. What `format` leaves open is inferred, and the
    `expected_names` of columns help to find the header.

    Raises:
        DataError: A file is not a table, or the files have different columns.
        AmbiguousDataError: The format is ambiguous. The message names the key of the job file that settles it.
    """
    sources: list[TableSource] = []
    notes: list[str] = []
    for file in files:
        try:
            sources.append(_open_source(file, format, expected_names))
        except Empty:
            if len(notes) == len(files) - 1:  # all other files were empty too
                raise
            notes.append(f"{file} is empty, and is left out")
        except ModuleNotFoundError as error:
            raise DataError(
                f"reading {file} needs the package {error.name}; "
                "install foglearn with the extra `tables` (see `fogctl docs tables`)",
                f"reading it needs the package {error.name}; install foglearn with the extra `tables`",
            ) from None
    first = sources[0]
    sources_with_positions = tuple((reader, _match_column_positions(first, reader)) for reader in sources)
    return TableFiles(
        tuple(files), first.names, first.has_header, first.names_certain, sources_with_positions, format, tuple(notes)
    )


def _open_source(file: Path, format: TableFormat, expected_names: Collection[str]) -> TableSource:
    from fog_learning.data.tables.reader.delimited import DelimitedSource
    from fog_learning.data.tables.reader.records import JsonLinesSource, ParquetSource, WorkbookSource

    name = file.name.lower()
    if name.endswith(".parquet"):
        return ParquetSource(file)
    if name.endswith(".xlsx"):
        return WorkbookSource(file, format, expected_names)
    if name.endswith(_JSON_LINES_SUFFIXES) or (logger_suffix(file) and holds_json_lines(file, format)):
        return JsonLinesSource(file, format)
    return DelimitedSource(file, format, expected_names)


def _match_column_positions(first: TableSource, other: TableSource) -> Sequence[int]:
    """Return the position in `other` of each column of `first`."""
    if other.names == first.names:
        return range(len(first.names))
    positions = {name: position for position, name in enumerate(other.names)}
    if len(positions) == len(other.names) == len(first.names) and positions.keys() == set(first.names):
        return [positions[name] for name in first.names]
    if first.has_header != other.has_header:
        with_header, without_header = (first, other) if first.has_header else (other, first)
        raise DataError(
            f"{without_header.location} has no header, but {with_header.location} has; "
            "give all files of a table the same header",
            "only some of its files have a header; give all of them the same",
        )
    if missing := [name for name in first.names if name not in positions]:
        difference = f"has no column {missing[0][:40]!r}, which {first.location} has"
    elif extra := [name for name in other.names if name not in set(first.names)]:
        difference = f"has a column {extra[0][:40]!r}, which {first.location} has not"
    else:
        difference = (
            f"has {len(other.names)} columns that cannot be matched by name with the {len(first.names)} "
            f"of {first.location}"
        )
    raise DataError(
        f"{other.location} {difference}; give all files of a table the same columns, or move the file away",
        "its files have different columns; give all of them the same",
    )
