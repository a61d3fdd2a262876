"""Formats whose values have types: Parquet, JSON Lines and workbooks."""

from __future__ import annotations

import json
import re
import zipfile
import zlib
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
from pyarrow import compute

from fog_learning.data.errors import DataError, Unclear
from fog_learning.data.tables.reader import source
from fog_learning.data.tables.reader.arrays import strings
from fog_learning.data.tables.reader.field_values import shown_decimals
from fog_learning.data.tables.reader.header_detection import Empty, Row, find_layout
from fog_learning.data.tables.reader.source import Arrow, Batch, Findings, Source
from fog_learning.data.tables.reader.text import blocks
from fog_learning.job.table_format import TableFormat

_BLOCK: Final = 1 << 20
_CELL: Final = re.compile(rb'<(?:\w+:)?c [^>]*?\br="([A-Z]{1,3})(\d{1,9})"[^>]*(?<!/)>')


class Parquet(Source):
    """A Parquet file."""

    unit = "row"

    def __init__(self, file: Path) -> None:
        self.file, self.where = file, str(file)
        with self._opened() as parquet:
            schema, self._rows = parquet.schema_arrow, parquet.metadata.num_rows
        source.check_limit(file, len(schema), source.MOST_COLUMNS, "columns", "put the rows into an npz file")
        source.check_limit(file, len(schema) * self._rows, source.MOST_VALUES, "values")
        self._written = schema.names
        if len(set(self._written)) < len(schema):
            raise DataError(
                f"{file} has several columns of one name; give each a unique name", "two columns have the same name; give each a unique name"
            )
        self.names = tuple("" if name.startswith("__index_level_") else " ".join(name.split()) for name in self._written)
        self.numbers = {at for at, each in enumerate(schema.types) if pa.types.is_integer(each) or pa.types.is_floating(each)}

    @contextmanager
    def _opened(self) -> Iterator[Any]:
        from pyarrow import parquet

        try:
            with parquet.ParquetFile(self.file) as opened:
                yield opened
        except (OSError, pa.ArrowException, UnicodeError) as error:
            raise DataError(f"{self.file} cannot be read as Parquet: {str(error)[:200]}", "a file cannot be read as Parquet") from None

    def batches(self, places: Sequence[int], numbers: Collection[int], findings: Findings) -> Iterator[Batch]:
        """See Source."""
        if not places:
            yield Batch(range(1, self._rows + 1), [])
            return
        row = 1
        with self._opened() as parquet:
            for batch in parquet.iter_batches(columns=[self._written[at] for at in places], use_threads=False):
                columns = [batch.column(self._written[at]) for at in places]
                typed = [
                    each.cast(pa.float64(), safe=False) if at in numbers else self._texts(at, each) for at, each in zip(places, columns, strict=True)
                ]
                yield Batch(range(row, row + batch.num_rows), typed)
                row += batch.num_rows

    def _texts(self, at: int, column: Arrow) -> Arrow:
        if pa.types.is_timestamp(column.type):
            column = column.cast(pa.timestamp(column.type.unit))  # in UTC
        elif pa.types.is_duration(column.type):
            per_second = 1000 ** ("s", "ms", "us", "ns").index(column.type.unit)
            column = compute.divide(column.cast(pa.int64()).cast(pa.float64(), safe=False), strings([str(per_second)]).cast(pa.float64())[0])
        try:
            return compute.coalesce(column.cast(pa.string()), strings([""])[0])
        except (pa.ArrowNotImplementedError, pa.ArrowInvalid):
            raise DataError(
                f"{self.file}, column {self.names[at]}: values of type {column.type} cannot be used; leave it out with data.ignore",
                f"column {self.names[at]} has a type that cannot be used; leave it out with data.ignore",
            ) from None


class JsonLines(Source):
    """A file with a JSON object on each line. The keys of inner objects are joined by dots."""

    def __init__(self, file: Path, format: TableFormat) -> None:
        self.file, self.where, self._encoding = file, str(file), format.encoding
        self.plain_decimal = format.decimal or "."
        names: dict[str, None] = {}
        with closing(blocks(file, self._encoding, _BLOCK, [])) as texts:
            for line, text in texts:
                names.update((name, None) for _, record in self._records(line, text) for name in record)
                if names:
                    break
        if not names:
            raise Empty(f"{file} is empty; each of its lines must be a JSON object", "a file is empty")
        source.check_limit(file, len(names), source.MOST_COLUMNS, "columns", "put the rows into an npz file")
        self.names, self.numbers = tuple(names), range(len(names))

    def _records(self, first: int, text: str) -> Iterator[tuple[int, dict[str, str]]]:
        decode = json.JSONDecoder(parse_float=lambda written: written.replace(".", self.plain_decimal), parse_int=str, parse_constant=str).decode
        for line, written in enumerate(text.split("\n"), first):
            if written := written.strip(" \t\0\ufeff"):
                try:
                    record = decode(written)
                    fields = dict(_flat(record, "")) if isinstance(record, dict) else None
                except (ValueError, RecursionError) as error:
                    raise DataError(
                        f"{self.file}, line {line}: not JSON ({getattr(error, 'msg', 'too deep')}); correct or remove the line",
                        "a line is not JSON; correct or remove it",
                    ) from None
                if fields is None:
                    raise DataError(
                        f'{self.file}, line {line}: each line must be a JSON object, such as {{"speed": 12, "label": "idle"}}',
                        "a line is not a JSON object; correct or remove it",
                    )
                yield line, fields

    def batches(self, places: Sequence[int], numbers: Collection[int], findings: Findings) -> Iterator[Batch]:
        """See Source."""
        known = set(self.names)
        for first, text in blocks(self.file, self._encoding, _BLOCK, findings.notes):
            rows = list(self._records(first, text))
            for line, record in rows:
                if late := record.keys() - known:
                    known |= late
                    if len(findings.notes) < 5:
                        findings.notes.append(f"the key {min(late)[:40]!r} first stands in line {line}, too late to be a column, and is left out")
            yield Batch([line for line, _ in rows], [strings([record.get(self.names[at], "") for _, record in rows]) for at in places])


def _flat(record: dict[str, Any], prefix: str) -> Iterator[tuple[str, str]]:
    for key, value in record.items():
        name = prefix + " ".join(key.split())
        if isinstance(value, dict):
            yield from _flat(value, name + ".")
        elif isinstance(value, list):
            yield from _flat({str(at): each for at, each in enumerate(value)}, name + ".")
        else:
            yield name, value if isinstance(value, str) else "" if value is None else str(value).lower()


class Workbook(Source):
    """One sheet of an xlsx file."""

    unit = "row"

    def __init__(self, file: Path, format: TableFormat, expected: Collection[str]) -> None:
        sheet, cells, others = _sheet(file, format.sheet)
        # Numbers may also be stored as text. Cells that hold real ones are written with the same decimal mark.
        shown = shown_decimals(cell.strip() for row in cells[:300] for cell in row if isinstance(cell, str))
        self.decimal = format.decimal or (shown.pop() if len(shown) == 1 else None)
        self.plain_decimal = self.decimal or "."
        self.where = f"{file}, sheet {sheet}"
        self._cells = cells
        rows = [row for row in self._rows((format.skip_rows or 0) + 1, 300) if any(row.fields)]
        self._layout = layout = find_layout(self.where, rows, format, expected)
        self.names, self.has_header, self.notes, self.numbers = layout.names, bool(layout.header), layout.notes, layout.numbers
        self.names_certain = layout.names_certain
        if others:
            self.notes = (f"the sheet {others[0]} holds no table, and is left out (data.format.sheet overrides this)", *self.notes)

    def _rows(self, first: int, count: int) -> list[Row]:
        return [Row(line, [self._text(cell) for cell in cells]) for line, cells in enumerate(self._cells[first - 1 : first - 1 + count], first)]

    def _text(self, cell: object) -> str:
        if isinstance(cell, timedelta):
            cell = cell.total_seconds()
        if isinstance(cell, float):
            return repr(cell).removesuffix(".0").replace(".", self.plain_decimal)
        return str(cell)

    def batches(self, places: Sequence[int], numbers: Collection[int], findings: Findings) -> Iterator[Batch]:
        """See Source."""
        for first in range(self._layout.start, len(self._cells) + 1, 10_000):
            rows = [row for row in self._rows(first, 10_000) if not self._layout.left_out(self.where, row, findings.left_out)]
            yield Batch([row.line for row in rows], [strings([row.fields[at] for row in rows]) for at in places])


def _sheet(file: Path, wanted: str | None) -> tuple[str, list[list[Any]], list[str]]:
    """(name, cells from the first row on, names of other sheets with content) of the wanted sheet, or of the only one with a table."""
    from python_calamine import CalamineError, CalamineWorkbook, SheetVisibleEnum

    try:
        _check_size(file)
        with file.open("rb") as stream:
            book = CalamineWorkbook.from_filelike(stream)
        if wanted is not None and wanted not in book.sheet_names:
            raise DataError(
                f"{file} has no sheet {wanted}, which data.format.sheet names (found: {', '.join(book.sheet_names)})",
                f"the workbook has no sheet {wanted}, which data.format.sheet names",
            )
        names = [wanted] if wanted else [each.name for each in book.sheets_metadata if each.visible == SheetVisibleEnum.Visible]
        used = [sheet for sheet in map(book.get_sheet_by_name, names) if sheet.height]
        sheets = [sheet for sheet in used if sheet.height > 1 and sheet.width > 1] or used
        if len(sheets) > 1:
            raise Unclear(
                f"{file} has data in the sheets {', '.join(sheet.name for sheet in sheets)}; set data.format.sheet",
                "the workbook has data in several sheets; set data.format.sheet",
            )
        if not sheets:
            raise Empty(f"{file} is empty; its first row must be the names of the columns", "a file is empty")
        top = (sheets[0].start or (0, 0))[0]
        return sheets[0].name, [[]] * top + sheets[0].to_python(), [sheet.name for sheet in used if sheet is not sheets[0]]
    except (OSError, EOFError, zipfile.BadZipFile, zlib.error, NotImplementedError, RuntimeError, CalamineError) as error:
        raise DataError(
            f"{file} cannot be read as a workbook ({str(error)[:200]}); save it as xlsx without a password, or as CSV",
            "a file cannot be read as a workbook; save it as xlsx without a password, or as CSV",
        ) from None


def _check_size(file: Path) -> None:
    """DataError for a workbook that would fill the memory: a sheet is loaded as a rectangle, however few of its cells are used."""
    with zipfile.ZipFile(file) as archive:
        unpacked = sum(entry.file_size for entry in archive.infolist())
        source.check_limit(file, unpacked, source.MOST_WORKBOOK_BYTES, "bytes when it is unpacked", "save the sheet as CSV")
        for name in archive.namelist():
            if "worksheets/" in name and name.endswith(".xml"):
                rows, letters = 0, set()
                for cell in _CELL.finditer(archive.read(name)):
                    rows = max(rows, int(cell[2]))
                    letters.add(cell[1])
                width = max((sum((letter - 64) * 26**power for power, letter in enumerate(each[::-1])) for each in letters), default=0)
                source.check_limit(file, rows * width, source.MOST_CELLS, "cells in a sheet", "delete stray cells, or save the sheet as CSV")
