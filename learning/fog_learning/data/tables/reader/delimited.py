"""CSV and its relatives. Arrow parses each block of regular rows; a block with anything else in it is split line by line."""

from __future__ import annotations

import csv
import re
from array import array
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, suppress
from copy import copy
from functools import cache, partial
from itertools import chain, islice
from pathlib import Path
from typing import Final

import numpy as np
import pyarrow as pa
from pyarrow import compute
from pyarrow import csv as arrow_csv

from fog_learning.data.errors import DataError, Unclear
from fog_learning.data.tables.reader import source
from fog_learning.data.tables.reader.arrays import ARROW_MARKS, strings
from fog_learning.data.tables.reader.field_values import is_missing, is_number, is_value
from fog_learning.data.tables.reader.header_detection import Row, filled, find_layout, is_comment, usual_width
from fog_learning.data.tables.reader.source import Batch, Findings, Source
from fog_learning.data.tables.reader.text import blocks
from fog_learning.job.table_format import TableFormat

SPACE: Final = " "
"""As a separator: any run of spaces and tabs."""
SEPARATORS: Final = {"\t": "tabs", ";": "semicolons", "|": "vertical bars", ",": "commas"}
"""Those that are tried. Of two that fit equally the earlier is taken, since commas also stand in numbers and sentences."""
_COMMA_NUMBER: Final = re.compile(r"[+-]?\d+(,\d+)?")
_OPEN_QUOTE: Final = "a quote is opened and not closed; close or remove it"


class OpenQuote(Exception):
    """The lines end inside a quoted field."""

    def __init__(self, at: int) -> None:
        self.at = at
        """Which of the lines begins the row."""


def split(lines: list[str], first: int, separator: str) -> Iterator[tuple[Row, int]]:
    """(row, number of its lines) of lines without their ends, of which the first has the number `first`. OpenQuote after the last whole row."""
    at = 0
    while at < len(lines):
        line, used = lines[at], 1
        if separator == SPACE:
            line = line.strip().replace("\t", " ")
        if '"' not in line or (line.startswith(("# ", "// ")) and line.count('"') % 2):
            fields = line.split(None if separator == SPACE else separator)
        else:
            following = (lines[below] + "\n" for below in range(at + 1, len(lines)))
            reader = csv.reader(chain([line + "\n"], following, [""]), delimiter=separator, skipinitialspace=True)
            try:
                fields = next(reader)
            except csv.Error:  # the field is longer than any real one
                raise OpenQuote(at) from None
            used = reader.line_num
            if at + used > len(lines):
                raise OpenQuote(at)
        yield Row(first + at, fields), used
        at += used


def first_rows(lines: list[str], first: int, separator: str) -> list[Row]:
    """Enough rows to tell the layout. A row with an open quote ends them."""
    rows: list[Row] = []
    fields = 0
    try:
        for row, _ in split(lines, first, separator):
            if row.fields and row.fields != [""]:
                rows.append(row)
                fields += len(row.fields)
            if len(rows) >= 300 or (fields > 20_000 and len(rows) >= 8):
                break
    except OpenQuote as quote:
        if not rows:
            rows.append(Row(first + quote.at, lines[quote.at].split(separator)))
    return rows


def find_separator(lines: list[str], expected: Collection[str]) -> str:
    """The separator that gives the most rows of one width, and then the most values."""
    merits: dict[str, tuple[int, int, int]] = {}
    for separator in (*SEPARATORS, SPACE):
        if separator == SPACE and merits:
            break
        if not any(separator in line for line in lines):
            continue
        rows = filled(first_rows(lines, 1, separator))
        width = usual_width(rows)
        if width < 2:
            if any(len(row.fields) > 1 for row in rows[:1]) and separator == "," and not is_comment(rows[0].fields[0]) and len(rows) < 4:
                merits[separator] = (0, 0, 0)
            continue
        fitting = [row.fields for row in rows if len(row.fields) == width or (len(row.fields) == width - 1 > 1)]
        values = sum(map(is_value, islice(chain.from_iterable(fitting[-5:]), 500)))
        named = max(len(set(expected).intersection(row.fields)) for row in rows) if expected else 0
        if separator == SPACE:
            several = all(sum(map(is_number, fields)) > 1 for fields in fitting[-1:]) or (values and len(fitting) == len(rows))
            if not several or is_value(" ".join(fitting[-1])) or any(line.strip() in expected for line in lines[:1]):
                continue
        elif separator == "," and len(rows[0].fields) == 1 and all(_COMMA_NUMBER.fullmatch(",".join(row.fields)) for row in rows[1:]):
            return ";"  # one column with decimal commas
        merits[separator] = (named, len(fitting), values)
    return max(merits, key=merits.__getitem__, default=",")


BLOCK: int = source.MOST_LINE
"""Characters that are parsed at once."""
_HEAD: Final = 1 << 16
_SEP_LINE: Final = re.compile(r'"?sep=(.)"?[,;\t]*', re.IGNORECASE)
_NAMED: Final = {"tab": "\t", "space": SPACE}


class Delimited(Source):
    """A file of text with a row on each line."""

    def __init__(self, file: Path, format: TableFormat, expected: Collection[str]) -> None:
        self.file, self.where, self._encoding, self._multiline = file, str(file), format.encoding, format.multiline
        lines, skipped, notes = self._head(format.skip_rows or 0), format.skip_rows or 0, []
        separator = _NAMED.get(format.separator or "", format.separator)
        if said := _SEP_LINE.fullmatch(lines[0]) if lines else None:
            separator, lines[0] = separator or said[1], ""
        self._separator = separator or find_separator(lines, expected)
        self._layout = layout = find_layout(self.where, first_rows(lines, skipped + 1, self._separator), format, expected)
        self.names, self.has_header, self.names_certain = layout.names, bool(layout.header), layout.names_certain
        if separator is None and self._separator != "," and len(self.names) > 1:
            notes.append(f"the fields are separated by {SEPARATORS.get(self._separator, 'spaces')}")
        if layout.header and (quoted := next((name for name in layout.header if name.startswith('"') and name.count('"') == 1), None)):
            raise DataError(f"{file}, line {layout.start - 1}: the quote before {quoted[1:41]!r} is never closed; close or remove it", _OPEN_QUOTE)
        self.notes = (*notes, *layout.notes)

        self._decimal_given = format.decimal is not None
        if format.decimal or len(layout.decimals) == 1:
            self.decimal = format.decimal or next(iter(layout.decimals))
        else:
            self.decimal = None
        # Where commas separate the fields, a point is a decimal point unless a number shows otherwise. Beside semicolons it may group thousands.
        self.plain_decimal = self.decimal or ("," if self._separator == ";" else ".")
        sure = self.decimal is not None or self._separator != ";"
        self.numbers = layout.numbers if sure else layout.numbers - layout.marked

    def for_values(self, places: Collection[int]) -> Source:
        """See Source. Between commas, a text such as "1,2" in another column must not turn 12.345 into 12345."""
        if self._separator != "," or self.decimal != "," or self._decimal_given or self._layout.commas.intersection(places):
            return self
        plain = copy(self)
        plain.decimal, plain.plain_decimal = None, "."
        return plain

    def _head(self, skipped: int) -> list[str]:
        lines: list[str] = []
        with closing(blocks(self.file, self._encoding, _HEAD, [])) as texts:
            for _, text in texts:
                lines += [line.strip("\0\x1a") for line in text.removesuffix("\n").split("\n")]
                if sum(map(bool, lines[skipped:])) >= 8:
                    break
        return lines[skipped:]

    def batches(self, places: Sequence[int], numbers: Collection[int], findings: Findings) -> Iterator[Batch]:
        """See Source."""
        start, open_line, open_text = self._layout.start, 0, ""
        for block in blocks(self.file, self._encoding, BLOCK, findings.notes):
            line, text = block
            if line < start:
                above = text.split("\n", start - line)
                line, text = start, above[-1] if len(above) > start - line else ""
            if open_text:
                line, text, open_text = open_line, open_text + text, ""
            if not text:
                continue
            batch = self._regular(line, text, places, numbers)
            if batch is None:
                batch, open_line, open_text = self._irregular(line, text, places, findings)
            if len(open_text) > source.MOST_LINE:
                break
            findings.open_end = not text.endswith(("\n", '"')) and len(batch.lines) > 0
            yield batch
        if open_text:
            raise DataError(f'{self.file}, line {open_line}: a quote (") is opened and never closed; close or remove it', _OPEN_QUOTE)

    def _regular(self, line: int, text: str, places: Sequence[int], numbers: Collection[int]) -> Batch | None:
        """The rows of a block in which each line is empty or a plain row of values; None for another block."""
        layout, separator = self._layout, self._separator
        if separator == SPACE or not separator.isascii() or not places or "\0" in text or "\x1a" in text or text.startswith("\ufeff"):
            return None
        if any(mark[0] in text and (text.startswith(mark) or "\n" + mark in text) for mark in ("#", "//")):
            return None
        stumbles = any(at in numbers and not is_number(self.names[at]) and not is_missing(self.names[at]) for at in places)  # over a repeated header
        if layout.header and not stumbles and all(name in text for name in layout.header):
            return None
        if '"' in text:
            field = rf'(?:"(?:[^"\n]|"")*"|[^"\n\x{ord(separator):02x}]*)'
            if compute.match_substring_regex(strings([text]), rf"\A{field}(?:[\n\x{ord(separator):02x}]{field})*\z").false_count:
                return None
        types = {str(at): pa.float64() if at in numbers else pa.string() for at in places}
        types |= {str(at): pa.null() for at in range(len(self.names), layout.width)}
        data = text.encode()
        try:
            table = arrow_csv.read_csv(
                pa.BufferReader(data),
                arrow_csv.ReadOptions(use_threads=False, block_size=len(data) + 1, column_names=[str(at) for at in range(layout.width)]),
                arrow_csv.ParseOptions(delimiter=separator),
                arrow_csv.ConvertOptions(
                    column_types=types,
                    include_columns=list(types),
                    null_values=ARROW_MARKS if layout.width == len(self.names) else [""],
                    decimal_point=self.plain_decimal,
                    check_utf8=False,
                ),
            )
        except pa.ArrowInvalid:
            return None
        columns = [column.chunk(0) if column.num_chunks == 1 else column.combine_chunks() for column in table.columns[: len(places)]]
        may_be_empty = all(column.null_count for column in columns if column.type != pa.string())
        if may_be_empty and compute.match_substring_regex(strings([text]), rf'(?m)^[ \t"\x{ord(separator):02x}]+$').true_count:
            return None
        lines: Sequence[int] = range(line, line + table.num_rows)
        if np.count_nonzero(np.frombuffer(data, np.uint8)[:-1] == ord("\n")) + 1 != table.num_rows:  # there are empty lines
            lines = array("q", [number for number, each in enumerate(text.split("\n"), line) if each])
        return Batch(lines, columns)

    def _irregular(self, line: int, text: str, places: Sequence[int], findings: Findings) -> tuple[Batch, int, str]:
        """(the rows of a block, and the line and the text of a row at its end whose quote is still open)."""
        lines = text.removesuffix("\n").split("\n")
        if "\0" in text or "\x1a" in text:
            lines = [each.strip("\0\x1a") for each in lines]
            if broken := [number for number, each in enumerate(lines, line) if "\0" in each]:
                raise DataError(
                    f"{self.file}, line {broken[0]}: NUL bytes stand inside the row, as after a power loss; correct or remove the row",
                    "a row holds NUL bytes, as after a power loss; correct or remove the row",
                )
            if "\0" in text:
                findings.notes.append("NUL bytes, as a power loss leaves them, are left out")
        rows, open_line, open_text = [], 0, ""
        cells = cache(partial(self._cells, lines))
        try:
            for row, used in split(lines, line, self._separator):
                if used > 1 and not self._multiline:
                    self._check_quotes(row, lines[row.line - line : row.line - line + used], cells)
                if not self._layout.left_out(self.where, row, findings.left_out):
                    rows.append(row)
        except OpenQuote as quote:
            open_line, open_text = line + quote.at, "\n".join(lines[quote.at :]) + "\n"
        columns = [strings([row.fields[at] for row in rows]) for at in places]
        return Batch(array("q", [row.line for row in rows]), columns), open_line, open_text

    def _fields(self, line: str) -> list[str]:
        """As if quotes meant nothing."""
        return [field.strip(' "') for field in line.split(None if self._separator == SPACE else self._separator)]

    def _cells(self, lines: list[str]) -> set[tuple[int, str]]:
        """(place, text) of the fields that do not span lines."""
        cells: set[tuple[int, str]] = set()
        with suppress(OpenQuote):
            for row, _ in split(lines, 1, self._separator):
                cells.update((at, text) for at, field in enumerate(row.fields) if "\n" not in field and (text := field.strip()))
        return cells

    def _check_quotes(self, row: Row, lines: list[str], cells: Callable[[], set[tuple[int, str]]]) -> None:
        """Unclear if the lines that quotes have joined into one row are rows by themselves. cells: those of the block.

        Sentences hold separators too. So most of the lines must have the table's numbers, or the quotes must enclose a value of another row.
        """
        layout = self._layout

        def has_numbers(fields: list[str]) -> bool:
            fits = len(fields) >= len(self.names) and (len(fields) <= layout.width or len(layout.numbers) > 1)
            texts = [fields[at] for at in layout.numbers] if fits else []
            return any(map(is_number, texts)) and all(is_number(text) or is_missing(text) for text in texts)

        parted = [self._fields(line) for line in lines if line.strip()]
        if layout.numbers:
            numbered = list(map(has_numbers, parted))
            swallowed = 2 * sum(numbered) > len(parted) or (len(layout.numbers) > 1 and any(numbered[1:-1]))
        else:
            quoted = next(at for at, field in enumerate(row.fields) if "\n" in field)
            first, *middle, last = ([*enumerate(fields)] for fields in parted)
            enclosed = chain(first[quoted:], *middle, last[: quoted + 1])
            all_rows = len(parted) == len(lines) and all(len(fields) == layout.width for fields in parted[1:])
            swallowed = len(self.names) > 1 and all_rows and not cells().isdisjoint(enclosed)
        if swallowed and len(parted[0]) >= len(self.names):
            raise Unclear(
                f'{self.file}, line {row.line}: a quote (") is opened and not closed before line {row.line + len(lines) - 1}, so it swallows rows; '
                "close or remove it, or if these lines are one text, set data.format.multiline: true",
                f"{_OPEN_QUOTE}, or if a text has several lines, set data.format.multiline: true",
            )
