"""Files that hold one table: the names of their columns, and their rows on demand."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from fog_common.wire.data.inputs import ColumnKind
from fog_learning.data.errors import UNREADABLE, DataError
from fog_learning.data.tables.reader import source
from fog_learning.data.tables.reader.header_detection import Empty
from fog_learning.data.tables.reader.source import Source
from fog_learning.data.tables.reader.table import Table
from fog_learning.job.table_format import TableFormat

_JSON_LINES: Final = (".jsonl", ".ndjson", ".jsonl.gz", ".ndjson.gz")
SUFFIXES: Final = (".csv", ".tsv", ".txt", ".csv.gz", ".tsv.gz", ".txt.gz", ".parquet", ".xlsx", *_JSON_LINES)
"""Of the files that `open_table` reads. Some have two parts, so compare them with the end of a name in lower case."""


@dataclass(frozen=True, slots=True)
class TableFiles:
    """Files with the same columns, whose rows follow each other."""

    files: tuple[Path, ...]
    names: tuple[str, ...]
    """Of the columns, in the order of the first file; '' for one without a name."""
    has_header: bool
    """False: the first row holds values, and all names are ''."""
    names_certain: bool
    """False: the names may be the values of a row that was taken for the header."""
    _sources: tuple[tuple[Source, Sequence[int]], ...] = field(repr=False)
    _format: TableFormat = field(repr=False)
    _notes: tuple[str, ...] = field(repr=False)

    def read(self, kinds: Mapping[int, ColumnKind | None]) -> Table:
        """Read the columns at these places, each as that kind; None: as the kind that its values have.

        Booleans can be read as numbers, and numbers as times since 1970. Infinite numbers are returned as they are.

        Raises:
            DataError: A row is malformed, or a value is not of its column's kind. The text names the line.
        """
        from fog_learning.data.tables.reader.reading import read_table

        return read_table(self._sources, kinds, self._format, self._notes)


def open_table(files: Sequence[Path], format: TableFormat = TableFormat(), expected: Collection[str] = ()) -> TableFiles:
    """Find the columns of files that hold one table.

    Args:
        files: One or more. One whose name has no suffix of SUFFIXES is read as CSV.
        format: What the user says of them; the rest is inferred.
        expected: Names of columns that the caller looks for, which help to find the header.

    Raises:
        DataError: A file is no table, or the files have different columns. `Unclear` names the key that settles an ambiguity.
    """
    try:
        size = sum(file.stat().st_size for file in files)
    except OSError as error:
        raise DataError(f"{error.filename} cannot be read: {error.strerror}", UNREADABLE) from None
    source.check_limit(files[0] if len(files) == 1 else f"the table in {files[0].parent}", size, source.MOST_BYTES, "bytes")
    sources, notes = list[Source](), list[str]()
    for file in files:
        try:
            sources.append(_source(file, format, expected))
        except Empty:
            if len(notes) == len(files) - 1:
                raise
            notes.append(f"{file} is empty, and is left out")
        except ModuleNotFoundError as error:
            raise DataError(
                f"reading {file} needs the package {error.name}; install foglearn with the extra `tables` (see `fogctl docs tables`)",
                f"reading it needs the package {error.name}; install foglearn with the extra `tables`",
            ) from None
    first = sources[0]
    placed = tuple((each, _places(first, each)) for each in sources)
    return TableFiles(tuple(files), first.names, first.has_header, first.names_certain, placed, format, tuple(notes))


def _source(file: Path, format: TableFormat, expected: Collection[str]) -> Source:
    from fog_learning.data.tables.reader.delimited import Delimited
    from fog_learning.data.tables.reader.records import JsonLines, Parquet, Workbook

    name = file.name.lower()
    if name.endswith(".parquet"):
        return Parquet(file)
    if name.endswith(".xlsx"):
        return Workbook(file, format, expected)
    return JsonLines(file, format) if name.endswith(_JSON_LINES) else Delimited(file, format, expected)


def _places(first: Source, other: Source) -> Sequence[int]:
    """Where each column of the first file stands in another."""
    if other.names == first.names:
        return range(len(first.names))
    places = {name: at for at, name in enumerate(other.names)}
    if len(places) == len(other.names) == len(first.names) and places.keys() == set(first.names):
        return [places[name] for name in first.names]
    if first.has_header != other.has_header:
        named, bare = (first, other) if first.has_header else (other, first)
        raise DataError(
            f"{bare.where} has no header, but {named.where} has; give all files of a table the same header",
            "only some of its files have a header; give all of them the same",
        )
    if lacking := [name for name in first.names if name not in places]:
        difference = f"has no column {lacking[0][:40]!r}, which {first.where} has"
    elif extra := [name for name in other.names if name not in set(first.names)]:
        difference = f"has a column {extra[0][:40]!r}, which {first.where} has not"
    else:
        difference = f"has {len(other.names)} columns that cannot be matched by name with the {len(first.names)} of {first.where}"
    raise DataError(
        f"{other.where} {difference}; give all files of a table the same columns, or move the file away",
        "its files have different columns; give all of them the same",
    )
