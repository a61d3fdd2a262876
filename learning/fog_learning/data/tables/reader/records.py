"""The readers of the table formats whose values have types: Parquet, JSON Lines and xlsx workbooks."""

from __future__ import annotations

import json
import zipfile
import zlib
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import timedelta
from itertools import islice
from operator import methodcaller
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
from pyarrow import compute

from fog_learning.data.arrays import check_fits_in_memory
from fog_learning.data.errors import AmbiguousDataError, DataError
from fog_learning.data.tables.reader import source
from fog_learning.data.tables.reader.arrays import EMPTY_TEXT, to_arrow_strings
from fog_learning.data.tables.reader.field_values import detect_decimal_marks
from fog_learning.data.tables.reader.header_detection import Empty, Row, find_layout
from fog_learning.data.tables.reader.size import REMEDY
from fog_learning.data.tables.reader.source import ArrowArray, Batch, ReadReport, Size, TableSource
from fog_learning.data.tables.reader.text import measure_lines, read_text_blocks
from fog_learning.data.tables.reader.workbook_size import check_workbook_size
from fog_learning.job.table_format import TableFormat

_BLOCK_CHARS: Final = 1 << 20
_SAMPLE_ROWS: Final = 300
"""The number of a sheet's first rows from which its layout and decimal mark are detected."""
_SHEET_BATCH_ROWS: Final = 10_000
_PARQUET_BATCH_ROWS: Final = 1 << 16
_PARQUET_BATCH_VALUES: Final = 1 << 20
_MAX_KEY_PREFIX_CHARS: Final = 500
"""The limit on the joined keys of an inner object or list, which are repeated in the name of each of its values."""


class ParquetSource(TableSource):
    row_unit = "row"

    def __init__(self, file: Path) -> None:
        self.file = file
        self.location = str(file)
        with self._open_file() as parquet:
            schema = parquet.schema_arrow
            self._metadata = parquet.metadata
        source.check_columns(file, len(schema))
        self._stored_names = schema.names
        self._types = schema.types
        if len(set(self._stored_names)) < len(schema):
            raise DataError(
                f"{file} has several columns of one name; give each a unique name",
                "two columns have the same name; give each a unique name",
            )
        # pandas stores an unnamed index under such a name.
        self.names = tuple(
            "" if name.startswith("__index_level_") else " ".join(name.split()) for name in self._stored_names
        )
        self.numeric_positions = {
            position
            for position, column_type in enumerate(schema.types)
            if pa.types.is_integer(column_type) or pa.types.is_floating(column_type)
        }

    @contextmanager
    def _open_file(self, **options: Any) -> Iterator[Any]:
        from pyarrow import parquet

        try:
            with parquet.ParquetFile(self.file, pre_buffer=False, **options) as parquet_file:
                yield parquet_file
        except MemoryError:  # Arrow's is an `ArrowException` too, but the file is not at fault
            raise
        except (OSError, pa.ArrowException, UnicodeError) as error:
            raise DataError(
                f"{self.file} cannot be read as Parquet: {str(error)[:200]}", "a file cannot be read as Parquet"
            ) from None

    def measure(self, positions: Sequence[int]) -> Iterator[Size]:
        rows = self._metadata.num_rows
        yield Size(rows=rows)
        source.check_limit(self.file, len(self.names) * rows, source.MAX_PARQUET_VALUES, "values")
        for column, chunk in self._text_chunks(positions):
            yield Size(text_bytes=column.length * chunk.num_values or chunk.total_uncompressed_size)

    def _text_chunks(self, positions: Sequence[int]) -> Iterator[tuple[Any, Any]]:
        """Yield the schema of each column of texts among these, with the metadata of each of its row groups."""
        metadata, names = self._metadata, {self._stored_names[position] for position in positions}
        for index, column in enumerate(metadata.schema):
            if column.path in names and column.physical_type.endswith("BYTE_ARRAY"):
                yield from (
                    (column, metadata.row_group(group).column(index)) for group in range(metadata.num_row_groups)
                )

    def batches(self, positions: Sequence[int], report: ReadReport) -> Iterator[Batch]:
        """Yield the columns as they are stored. Repeated texts stay short until `as_text` has checked their size."""
        encodings = {(column.path, name) for column, chunk in self._text_chunks(positions) for name in chunk.encodings}
        deltas = {path for path, name in encodings if name.startswith("DELTA")}  # Arrow makes no dictionary of these
        dictionaries = {path for path, name in encodings if name.endswith("DICTIONARY")} - deltas
        # One row of a nested column may have any size, so it is not read.
        names = [
            self._stored_names[position] for position in positions if not pa.types.is_nested(self._types[position])
        ]
        batch_rows = 256 if deltas else min(_PARQUET_BATCH_ROWS, _PARQUET_BATCH_VALUES // max(1, len(names)))
        row = 1
        with self._open_file(metadata=self._metadata, read_dictionary=dictionaries, buffer_size=1 << 16) as parquet:
            for batch in parquet.iter_batches(batch_rows, columns=names, use_threads=False):
                columns, unread = dict(zip(names, batch.columns, strict=True)), pa.nulls(batch.num_rows)
                lines = range(row, row := row + batch.num_rows)
                yield Batch(lines, [columns.get(self._stored_names[position], unread) for position in positions])

    def as_text(self, position: int, column: ArrowArray) -> ArrowArray:
        """Return a column as text, with times in UTC and durations in seconds."""
        if pa.types.is_nested(self._types[position]):
            raise self._unusable_type_error(position)
        if pa.types.is_dictionary(column.type):
            lengths = compute.binary_length(self.as_text(position, column.dictionary)).take(column.indices)
            text_bytes = compute.sum(lengths).as_py() or 0
            growth = text_bytes - column.nbytes
            source.check_repeated_text(
                self.file, growth, len(column), "leave the column with long texts out with data.ignore"
            )
            check_fits_in_memory(self.file, text_bytes, remedy=REMEDY)
        elif pa.types.is_timestamp(column.type) and column.type.tz:
            in_utc = column.cast(pa.timestamp(column.type.unit)).cast(pa.string())  # needs no database of zones
            column = compute.binary_join_element_wise(in_utc, *to_arrow_strings(["Z", ""]))
        elif pa.types.is_duration(column.type):
            per_second = 1000 ** ("s", "ms", "us", "ns").index(column.type.unit)
            column = compute.divide(
                column.cast(pa.int64()).cast(pa.float64(), safe=False),
                to_arrow_strings([str(per_second)]).cast(pa.float64())[0],
            )
        try:
            return compute.coalesce(column.cast(pa.string()), EMPTY_TEXT)
        except (pa.ArrowNotImplementedError, pa.ArrowInvalid):
            raise self._unusable_type_error(position) from None

    def _unusable_type_error(self, position: int) -> DataError:
        return DataError(
            f"{self.file}, column {self.names[position]}: values of type {self._types[position]} cannot be used; "
            "leave it out with data.ignore",
            f"column {self.names[position]} has a type that cannot be used; leave it out with data.ignore",
        )


class JsonLinesSource(TableSource):
    """A file with a JSON object on each line. The keys of inner objects are joined by dots."""

    def __init__(self, file: Path, format: TableFormat) -> None:
        self.file = file
        self.location = str(file)
        self._encoding = format.encoding
        self.default_decimal = format.decimal or "."
        self.names = ()
        names: dict[str, None] = {}
        with closing(read_text_blocks(file, self._encoding, _BLOCK_CHARS, [])) as blocks:
            for line, text in blocks:
                if names := {name: None for _, record in self._parse_records(line, text) for name in record}:
                    break
        if not names:
            raise Empty(f"{file} is empty; each of its lines must be a JSON object", "a file is empty")
        source.check_columns(file, len(names))
        self.names = tuple(names)
        self.numeric_positions = range(len(names))

    def measure(self, positions: Sequence[int]) -> Iterator[Size]:
        """Yield the sizes of the file's blocks. Refuse a large table in which nearly all values would be missing."""
        values = unpacked_bytes = 0
        for size in measure_lines(self.file, min_row_bytes=len("{}\n")):
            values += size.rows * len(positions)
            unpacked_bytes += size.unpacked_bytes
            if values > 10 * unpacked_bytes:
                source.check_limit(
                    self.file,
                    values,
                    source.MAX_SPARSE_VALUES,
                    "values, nearly all of them missing",
                    "give all lines the same keys, or choose some with data.features",
                )
            yield size

    def _parse_records(self, first: int, text: str) -> Iterator[tuple[int, dict[str, str]]]:
        # Numbers stay text, written with the file's decimal mark, because the caller parses them.
        parse_float = str if self.default_decimal == "." else methodcaller("replace", ".", ",")
        decode = json.JSONDecoder(parse_float=parse_float, parse_int=str, parse_constant=str).decode
        names = set(self.names)
        for line, raw_text in enumerate(text.split("\n"), first):
            if not (raw_text := raw_text.strip(" \t\0\ufeff")):
                continue
            try:
                record = decode(raw_text)
                if not isinstance(record, dict):
                    raise DataError(
                        f"{self.file}, line {line}: each line must be a JSON object, "
                        'such as {"speed": 12, "label": "idle"}',
                        "a line is not a JSON object; correct or remove it",
                    )
                if not (record.keys() <= names and {*map(type, record.values())} == {str}):  # most are flat already
                    record = dict(islice(_flatten_record(record, ""), source.MAX_COLUMNS + 1))
                    source.check_columns(self.file, len(record))
            except _LongKey:
                problem = f"the keys above a value have more than {_MAX_KEY_PREFIX_CHARS} characters; shorten them"
                raise DataError(f"{self.file}, line {line}: {problem}", problem) from None
            except (json.JSONDecodeError, RecursionError) as error:
                raise DataError(
                    f"{self.file}, line {line}: not JSON ({getattr(error, 'msg', 'too deep')}); "
                    "correct or remove the line",
                    "a line is not JSON; correct or remove it",
                ) from None
            yield line, record

    def batches(self, positions: Sequence[int], report: ReadReport) -> Iterator[Batch]:
        """Yield one batch per block of text. Keys that are absent from the first block are skipped, with a note."""
        known_keys = set(self.names)
        for first, text in read_text_blocks(self.file, self._encoding, _BLOCK_CHARS, report.notes):
            rows = list(self._parse_records(first, text))
            for line, record in rows:
                if len(report.notes) < 5 and (new_keys := record.keys() - known_keys):
                    known_keys |= new_keys
                    report.notes.append(
                        f"the key {min(new_keys)[:40]!r} first stands in line {line}, "
                        "too late to be a column, and is left out"
                    )
            yield Batch(
                [line for line, _ in rows],
                [
                    to_arrow_strings([record.get(self.names[position], "") for _, record in rows])
                    for position in positions
                ],
            )


class _LongKey(Exception):
    """The joined keys of an inner object or list are too long."""


def _flatten_record(record: dict[str, Any] | list[Any], prefix: str) -> Iterator[tuple[str, str]]:
    if len(prefix) > _MAX_KEY_PREFIX_CHARS:
        raise _LongKey
    for key, value in record.items() if isinstance(record, dict) else enumerate(record):
        name = prefix + " ".join(str(key).split())
        if isinstance(value, dict | list):
            yield from _flatten_record(value, name + ".")
        else:
            yield name, str(value).lower() if isinstance(value, bool) else value or ""


class WorkbookSource(TableSource):
    """One sheet of an xlsx file."""

    row_unit = "row"

    def __init__(self, file: Path, format: TableFormat, expected_names: Collection[str]) -> None:
        sheet, cells, skipped_sheets = _read_sheet(file, format.sheet)
        # Numbers may also be stored as text. Numeric cells are turned into text with the same decimal mark.
        decimal_marks = detect_decimal_marks(
            cell.strip() for row in cells[:_SAMPLE_ROWS] for cell in row if isinstance(cell, str)
        )
        self.decimal = format.decimal or (decimal_marks.pop() if len(decimal_marks) == 1 else None)
        self.default_decimal = self.decimal or "."
        self.file = file
        self.location = f"{file}, sheet {sheet}"
        self._cells = cells
        rows = [row for row in self._read_rows((format.skip_rows or 0) + 1, _SAMPLE_ROWS) if any(row.fields)]
        self._layout = layout = find_layout(self.location, rows, format, expected_names)
        self.names = layout.names
        self.has_header = bool(layout.header)
        skip_notes = [
            f"the sheet {name} holds no table, and is left out (data.format.sheet overrides this)"
            for name in skipped_sheets[:1]
        ]
        self.notes = (*skip_notes, *layout.notes)
        self.numeric_positions = layout.numeric_positions
        self.names_certain = layout.names_certain

    def measure(self, positions: Sequence[int]) -> Iterator[Size]:
        yield Size(rows=len(self._cells))

    def _read_rows(self, first: int, count: int) -> list[Row]:
        return [
            Row(line, [self._cell_text(cell) for cell in cells])
            for line, cells in enumerate(self._cells[first - 1 : first - 1 + count], first)
        ]

    def _cell_text(self, cell: object) -> str:
        if isinstance(cell, timedelta):
            cell = cell.total_seconds()
        if isinstance(cell, float):
            return repr(cell).removesuffix(".0").replace(".", self.default_decimal)
        return str(cell)

    def batches(self, positions: Sequence[int], report: ReadReport) -> Iterator[Batch]:
        for first in range(self._layout.first_data_line, len(self._cells) + 1, _SHEET_BATCH_ROWS):
            rows = [
                row
                for row in self._read_rows(first, _SHEET_BATCH_ROWS)
                if not self._layout.should_skip_row(self.location, row, report.skipped_counts)
            ]
            yield Batch(
                [row.line for row in rows],
                [to_arrow_strings([row.fields[position] for row in rows]) for position in positions],
            )


def _read_sheet(file: Path, sheet_name: str | None) -> tuple[str, list[list[Any]], list[str]]:
    """Read the named sheet, or else the only one that holds a table.

    Return its name, its cells from the first row on, and the names of the other non-empty sheets.
    """
    from python_calamine import CalamineError, CalamineWorkbook, SheetVisibleEnum

    try:
        check_workbook_size(file, loads_one_sheet=bool(sheet_name))
        with file.open("rb") as stream:
            workbook = CalamineWorkbook.from_filelike(stream)
        if sheet_name is not None and sheet_name not in workbook.sheet_names:
            raise DataError(
                f"{file} has no sheet {sheet_name}, which data.format.sheet names (found: "
                f"{', '.join(workbook.sheet_names)})",
                f"the workbook has no sheet {sheet_name}, which data.format.sheet names",
            )
        if sheet_name:
            names = [sheet_name]
        else:
            names = [sheet.name for sheet in workbook.sheets_metadata if sheet.visible == SheetVisibleEnum.Visible]
        non_empty_sheets = [sheet for sheet in map(workbook.get_sheet_by_name, names) if sheet.height]
        sheets = [sheet for sheet in non_empty_sheets if sheet.height > 1 and sheet.width > 1] or non_empty_sheets
        if len(sheets) > 1:  # the job must say which one is meant
            raise AmbiguousDataError(
                f"{file} has data in the sheets {', '.join(sheet.name for sheet in sheets)}; set data.format.sheet",
                "the workbook has data in several sheets; set data.format.sheet",
            )
        if not sheets:
            raise Empty(f"{file} is empty; its first row must be the names of the columns", "a file is empty")
        empty_rows_above, _ = sheets[0].start or (0, 0)
        return (
            sheets[0].name,
            [[]] * empty_rows_above + sheets[0].to_python(),
            [sheet.name for sheet in non_empty_sheets if sheet is not sheets[0]],
        )
    except (
        OSError,
        EOFError,
        zipfile.BadZipFile,
        zlib.error,
        NotImplementedError,
        RuntimeError,
        CalamineError,
    ) as error:
        raise DataError(
            f"{file} cannot be read as a workbook ({str(error)[:200]}); save it as xlsx without a password, or as CSV",
            "a file cannot be read as a workbook; save it as xlsx without a password, or as CSV",
        ) from None
