"""Reads CSV and similar formats, detecting the separator and the decimal mark unless the job sets them.

A file is read in blocks of whole lines. Arrow splits blocks of regular rows into texts, and any other block is split
line by line in Python. A row spans several lines if a quoted field holds a line break.
"""

from __future__ import annotations

import csv
import re
from array import array
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from copy import copy
from functools import cache, partial
from itertools import chain, islice
from pathlib import Path
from typing import Final

import numpy as np
import pyarrow as pa
from pyarrow import compute
from pyarrow import csv as arrow_csv

from fog_learning.data.errors import AmbiguousDataError, DataError
from fog_learning.data.tables.reader import source
from fog_learning.data.tables.reader.arrays import EMPTY_TEXT, to_arrow_strings
from fog_learning.data.tables.reader.field_values import is_missing, is_number, is_typed_value
from fog_learning.data.tables.reader.header_detection import (
    COMMENT_MARKS,
    Row,
    find_layout,
    is_comment,
    most_common_width,
    non_empty_rows,
)
from fog_learning.data.tables.reader.source import Batch, ReadReport, Size, TableSource
from fog_learning.data.tables.reader.text import measure_lines, read_first_lines, read_text_blocks
from fog_learning.job.table_format import TableFormat

SPACE: Final = " "
"""As a separator, this stands for any run of spaces and tabs."""
SEPARATORS: Final = {"\t": "tabs", ";": "semicolons", "|": "vertical bars", ",": "commas"}
"""The separators that are tried. Ties go to the earlier one, since commas also occur in numbers and sentences."""
_COMMA_NUMBER: Final = re.compile(r"[+-]?\d+(,\d+)?")
_OPEN_QUOTE_MESSAGE: Final = "a quote is opened and not closed; close or remove it"


class OpenQuote(Exception):
    """The lines end inside a quoted field."""

    def __init__(self, line_index: int) -> None:
        self.line_index = line_index
        """The index of the line on which the unfinished row begins."""


def split_rows(lines: list[str], first_line: int, separator: str) -> Iterator[tuple[Row, int]]:
    """Split lines, given without their line ends, into rows. `first_line` is the line number of `lines[0]`.

    Yield each row with the number of lines that it spans. If a quote stays open, raise `OpenQuote` after the last
    complete row.
    """
    line_index = 0
    while line_index < len(lines):
        line = lines[line_index]
        line_count = 1
        if separator == SPACE:
            line = line.strip().replace("\t", " ")
        # A stray quote in a comment does not open a field.
        if '"' not in line or (line.startswith(("# ", "// ")) and line.count('"') % 2):
            fields = line.split(None if separator == SPACE else separator)
        else:
            following = (lines[next_index] + "\n" for next_index in range(line_index + 1, len(lines)))
            # The reader reaches the extra empty line only if a quote is still open at the end.
            reader = csv.reader(chain([line + "\n"], following, [""]), delimiter=separator, skipinitialspace=True)
            try:
                fields = next(reader)
            except csv.Error:  # the field is longer than any real one
                raise OpenQuote(line_index) from None
            line_count = reader.line_num
            if line_index + line_count > len(lines):
                raise OpenQuote(line_index)
        yield Row(first_line + line_index, fields), line_count
        line_index += line_count


def sample_rows(lines: list[str], first_line: int, separator: str) -> list[Row]:
    """Return enough rows to detect the layout, stopping at a row with an open quote."""
    rows: list[Row] = []
    field_count = 0
    try:
        for row, _ in split_rows(lines, first_line, separator):
            if row.fields and row.fields != [""]:
                rows.append(row)
                field_count += len(row.fields)
            if len(rows) >= 300 or (field_count > 20_000 and len(rows) >= 8):
                break
    except OpenQuote as quote:
        if not rows:
            rows.append(Row(first_line + quote.line_index, lines[quote.line_index].split(separator)))
    return rows


def find_separator(lines: list[str], expected_names: Collection[str]) -> str:
    """Guess the separator from the first lines of a file.

    The best one yields the most of the column names that the job expects, then the most rows of equal width, then the
    most typed values (numbers, booleans and times). Spaces are tried only if no other separator fits.
    """
    scores: dict[str, tuple[int, int, int]] = {}
    for separator in (*SEPARATORS, SPACE):
        if separator == SPACE and scores:
            break
        if not any(separator in line for line in lines):
            continue
        rows = non_empty_rows(sample_rows(lines, 1, separator))
        width = most_common_width(rows)
        if width < 2:
            first_row_splits = bool(rows) and len(rows[0].fields) > 1
            # In a very short file, a comma in the first row is enough to keep it as a candidate, with the lowest score.
            if separator == "," and first_row_splits and len(rows) < 4 and not is_comment(rows[0].fields[0]):
                scores[separator] = (0, 0, 0)
            continue
        # A row that lacks one field also counts, unless the separator does not split it at all.
        matching_widths = (width, width - 1) if width > 2 else (width,)
        matching_rows = [row.fields for row in rows if len(row.fields) in matching_widths]
        typed_value_count = sum(map(is_typed_value, islice(chain.from_iterable(matching_rows[-5:]), 500)))
        expected_name_count = (
            max(len(set(expected_names).intersection(row.fields)) for row in rows) if expected_names else 0
        )
        if separator == SPACE:
            # Spaces also occur inside one value, such as a sentence, a date with a time, or a column's name.
            has_several_values = all(sum(map(is_number, fields)) > 1 for fields in matching_rows[-1:]) or (
                typed_value_count and len(matching_rows) == len(rows)
            )
            if (
                not has_several_values
                or is_typed_value(" ".join(matching_rows[-1]))
                or any(line.strip() in expected_names for line in lines[:1])
            ):
                continue
        elif (
            separator == ","
            and len(rows[0].fields) == 1
            and all(_COMMA_NUMBER.fullmatch(",".join(row.fields)) for row in rows[1:])
        ):
            return ";"  # one column with decimal commas
        scores[separator] = (expected_name_count, len(matching_rows), typed_value_count)
    return max(scores, key=scores.__getitem__, default=",")


BLOCK_CHARS: int = source.MAX_LINE_CHARS
"""Characters that are parsed at once."""
_MAX_NUMBER_BYTES: Final = 32
"""The most that a number usually takes in a line, with its quotes, padding and separator."""
_SEP_LINE: Final = re.compile(r'"?sep=(.)"?[,;\t]*', re.IGNORECASE)
"""Matches a first line such as `sep=;`, with which Excel declares the separator."""


def configured_separator(format: TableFormat) -> str | None:
    return {"tab": "\t", "space": SPACE}.get(format.separator or "", format.separator)


class DelimitedSource(TableSource):
    """A text file with one row per line, and fields divided by a separator."""

    def __init__(self, file: Path, format: TableFormat, expected_names: Collection[str]) -> None:
        self.file = file
        self.location = str(file)
        self._encoding = format.encoding
        self._multiline = format.multiline
        lines = read_first_lines(file, format)
        notes = []
        separator = configured_separator(format)
        sep_directive = _SEP_LINE.fullmatch(lines[0]) if lines else None
        if sep_directive:
            separator = separator or sep_directive[1]
            lines[0] = ""
        self._separator = separator or find_separator(lines, expected_names)
        first_rows = sample_rows(lines, (format.skip_rows or 0) + 1, self._separator)
        self._layout = layout = find_layout(self.location, first_rows, format, expected_names)
        self.names = layout.names
        self.has_header = bool(layout.header)
        self.names_certain = layout.names_certain
        if separator is None and self._separator != "," and len(self.names) > 1:
            notes.append(f"the fields are separated by {SEPARATORS.get(self._separator, 'spaces')}")
        quoted = next((name for name in layout.header if name.startswith('"') and name.count('"') == 1), None)
        if quoted:
            raise DataError(
                f"{file}, line {layout.first_data_line - 1}: "
                f"the quote before {quoted[1:41]!r} is never closed; close or remove it",
                _OPEN_QUOTE_MESSAGE,
            )
        self.notes = (*notes, *layout.notes)

        self._decimal_configured = format.decimal is not None
        self.decimal = format.decimal or (min(layout.decimal_marks) if len(layout.decimal_marks) == 1 else None)
        # Where commas separate the fields, a point is a decimal point unless a number shows otherwise. Beside
        # semicolons it may group thousands.
        self.default_decimal = self.decimal or ("," if self._separator == ";" else ".")
        # While the decimal mark is open, columns with a point or a comma (`punctuated_positions`) are read as text.
        decimal_is_certain = self.decimal is not None or self._separator != ";"
        self.numeric_positions = (
            layout.numeric_positions if decimal_is_certain else layout.numeric_positions - layout.punctuated_positions
        )

    def for_value_columns(self, positions: Collection[int]) -> TableSource:
        """Ignore decimal commas if none of these columns is among the numeric ones that contain a comma.

        In a comma-separated file, a text such as "1,2" in another column must not turn 12.345 into 12345.
        """
        inferred_decimal_comma = self._separator == "," and self.decimal == "," and not self._decimal_configured
        if not inferred_decimal_comma or self._layout.comma_positions.intersection(positions):
            return self
        with_decimal_point = copy(self)
        with_decimal_point.decimal = None
        with_decimal_point.default_decimal = "."
        return with_decimal_point

    def measure(self, positions: Sequence[int]) -> Iterator[Size]:
        width = len(self.names)
        keeps_all_text = len({*positions, *self.numeric_positions}) == width
        return measure_lines(self.file, max(2, width), width * _MAX_NUMBER_BYTES if keeps_all_text else None)

    def batches(self, positions: Sequence[int], report: ReadReport) -> Iterator[Batch]:
        """Yield one batch per block. A row whose quote is still open is carried over to the next block."""
        first_data_line = self._layout.first_data_line
        open_line, open_text = 0, ""  # where a row with an open quote begins, and its text so far
        is_below_header = False  # the last block ended in a repeated header, which rows of units may follow
        for block in read_text_blocks(self.file, self._encoding, BLOCK_CHARS, report.notes):
            line, text = block
            if line < first_data_line:
                split_lines = text.split("\n", first_data_line - line)
                text = split_lines[-1] if len(split_lines) > first_data_line - line else ""
                line = first_data_line
            if open_text:
                line = open_line
                text = open_text + text
                open_text = ""
            if not text:
                continue
            batch = None if is_below_header else self._parse_with_arrow(line, text, positions)
            if batch is None:
                batch, open_line, open_text = self._parse_line_by_line(line, text, positions, report)
                is_below_header = bool(self._layout.units_rows) and line + text.count("\n") - 1 not in batch.lines[-1:]
            if len(open_text) > source.MAX_LINE_CHARS:
                break
            report.lacks_final_newline = not text.endswith(("\n", '"')) and len(batch.lines) > 0
            yield batch
        if open_text:
            raise DataError(
                f'{self.file}, line {open_line}: a quote (") is opened and never closed; close or remove it',
                _OPEN_QUOTE_MESSAGE,
            )

    def _parse_with_arrow(self, line: int, text: str, positions: Sequence[int]) -> Batch | None:
        """Parse a block in which every line is empty or a plain data row. Return None for any other block."""
        layout, separator = self._layout, self._separator
        if separator == SPACE or not separator.isascii() or not positions:
            return None
        if "\0" in text or "\x1a" in text or text.startswith("\ufeff"):  # NUL, DOS end of file, byte order mark
            return None
        if any(mark[0] in text and (text.startswith(mark) or "\n" + mark in text) for mark in COMMENT_MARKS):
            return None
        if '"' in text:  # Arrow is trusted only if all quotes enclose whole fields within one line
            field = rf'(?:"(?:[^"\n]|"")*"|[^"\n\x{ord(separator):02x}]*)'
            only_plain_fields = rf"\A{field}(?:[\n\x{ord(separator):02x}]{field})*\z"
            if compute.match_substring_regex(to_arrow_strings([text]), only_plain_fields).false_count:
                return None
        # One column tells a repeated header, a row of units and an empty row from the others.
        named_positions = (position for position, name in enumerate(self.names) if name)
        telltale = max(layout.numeric_positions, default=next(named_positions, 0))
        types = {str(position): pa.string() for position in (*positions, telltale)}
        types |= {str(position): pa.null() for position in range(len(self.names), layout.width)}
        data = text.encode()
        try:
            table = arrow_csv.read_csv(
                pa.BufferReader(data),
                arrow_csv.ReadOptions(
                    use_threads=False,
                    block_size=len(data) + 1,
                    column_names=[str(position) for position in range(layout.width)],
                ),
                arrow_csv.ParseOptions(delimiter=separator),
                arrow_csv.ConvertOptions(
                    column_types=types, include_columns=[*types], null_values=[""], check_utf8=False
                ),
            )
        except pa.ArrowInvalid:
            return None
        columns = {name: column.chunk(0) for name, column in zip(types, table.columns, strict=True)}
        telltales = compute.utf8_trim(columns[str(telltale)], ' \t"\ufeff')
        if compute.is_in(telltales, to_arrow_strings([*layout.heading_texts])).true_count:
            return None
        may_have_empty_row = compute.equal(telltales, EMPTY_TEXT).true_count
        empty_row_pattern = rf'(?m)^[ \t"\x{ord(separator):02x}]+$'
        if may_have_empty_row and compute.match_substring_regex(to_arrow_strings([text]), empty_row_pattern).true_count:
            return None
        line_numbers: Sequence[int] = range(line, line + table.num_rows)
        line_count = np.count_nonzero(np.frombuffer(data, np.uint8)[:-1] == ord("\n")) + 1
        if line_count != table.num_rows:  # there are empty lines
            line_numbers = array("q", [number for number, line_text in enumerate(text.split("\n"), line) if line_text])
        return Batch(line_numbers, [columns[str(position)] for position in positions])

    def _parse_line_by_line(
        self, line: int, text: str, positions: Sequence[int], report: ReadReport
    ) -> tuple[Batch, int, str]:
        """Return a block's rows, and the line number and text of a final row whose quote is still open, if any."""
        lines = text.removesuffix("\n").split("\n")
        if "\0" in text or "\x1a" in text:
            lines = [line_text.strip("\0\x1a") for line_text in lines]
            if nul_lines := [number for number, line_text in enumerate(lines, line) if "\0" in line_text]:
                raise DataError(
                    f"{self.file}, line {nul_lines[0]}: NUL bytes stand inside the row, as after a power loss; "
                    "correct or remove the row",
                    "a row holds NUL bytes, as after a power loss; correct or remove the row",
                )
            if "\0" in text:
                report.notes.append("NUL bytes, as a power loss leaves them, are left out")
        rows = []
        open_line, open_text = 0, ""
        cells = cache(partial(self._single_line_cells, lines))
        try:
            for row, line_count in split_rows(lines, line, self._separator):
                if line_count > 1 and not self._multiline:
                    self._check_quotes(row, lines[row.line - line : row.line - line + line_count], cells)
                if not self._layout.should_skip_row(self.location, row, report.skipped_counts):
                    rows.append(row)
        except OpenQuote as quote:
            open_line = line + quote.line_index
            open_text = "\n".join(lines[quote.line_index :]) + "\n"
        columns = [to_arrow_strings([row.fields[position] for row in rows]) for position in positions]
        return Batch(array("q", [row.line for row in rows]), columns), open_line, open_text

    def _split_ignoring_quotes(self, line: str) -> list[str]:
        return [field.strip(' "') for field in line.split(None if self._separator == SPACE else self._separator)]

    def _single_line_cells(self, lines: list[str]) -> set[tuple[int, str]]:
        """Return the column position and the text of every field that does not span lines."""
        cells: set[tuple[int, str]] = set()
        with suppress(OpenQuote):
            for row, _ in split_rows(lines, 1, self._separator):
                cells.update(
                    (position, text)
                    for position, field in enumerate(row.fields)
                    if "\n" not in field and (text := field.strip())
                )
        return cells

    def _check_quotes(self, row: Row, lines: list[str], cells: Callable[[], set[tuple[int, str]]]) -> None:
        """Raise `AmbiguousDataError` if a stray quote seems to have joined separate rows.

        Genuine multi-line text contains separators too. The lines therefore count as rows only if most have numbers
        where the table does, or if the quotes enclose a value of another row. `cells` returns the (position, text) of
        the block's single-line fields.
        """
        layout = self._layout

        def has_numbers(fields: list[str]) -> bool:
            has_row_width = len(fields) >= len(self.names) and (
                len(fields) <= layout.width or len(layout.numeric_positions) > 1
            )
            texts = [fields[position] for position in layout.numeric_positions] if has_row_width else []
            return any(map(is_number, texts)) and all(is_number(text) or is_missing(text) for text in texts)

        split_fields = [self._split_ignoring_quotes(line) for line in lines if line.strip()]
        if layout.numeric_positions:
            line_has_numbers = list(map(has_numbers, split_fields))
            swallows_rows = 2 * sum(line_has_numbers) > len(split_fields) or (
                len(layout.numeric_positions) > 1 and any(line_has_numbers[1:-1])
            )
        else:
            quoted_position = next(position for position, field in enumerate(row.fields) if "\n" in field)
            first, *middle, last = ([*enumerate(fields)] for fields in split_fields)
            enclosed_cells = chain(first[quoted_position:], *middle, last[: quoted_position + 1])
            all_have_row_width = len(split_fields) == len(lines) and all(
                len(fields) == layout.width for fields in split_fields[1:]
            )
            swallows_rows = len(self.names) > 1 and all_have_row_width and not cells().isdisjoint(enclosed_cells)
        if swallows_rows and len(split_fields[0]) >= len(self.names):
            raise AmbiguousDataError(
                f'{self.file}, line {row.line}: a quote (") is opened and not closed '
                f"before line {row.line + len(lines) - 1}, so it swallows rows; "
                "close or remove it, or if these lines are one text, set data.format.multiline: true",
                f"{_OPEN_QUOTE_MESSAGE}, or if a text has several lines, set data.format.multiline: true",
            )
