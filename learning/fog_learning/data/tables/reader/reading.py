"""Read the requested columns from all files of a table of training data, and convert each to its kind.

The kinds are `number`, `boolean`, `time` and `word` (categorical text). Files that look cut off, or that end in a row
of totals, are refused. What was guessed or skipped is collected as notes for the user. An error has two texts: the full
one, and a public one without values or file names, which a node with private data reports instead.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING

import numpy as np

from fog_common.wire.data.inputs import ColumnKind
from fog_learning.data.errors import DataError, Unclear
from fog_learning.data.tables.reader import typed
from fog_learning.data.tables.reader.arrays import parse_plain_numbers
from fog_learning.data.tables.reader.source import ArrowArray, ReadReport, TableSource
from fog_learning.data.tables.reader.table import Column, Table
from fog_learning.job.table_format import TableFormat

if TYPE_CHECKING:
    from fog_learning.data.tables.reader.table import Array


class _FileColumns:
    """The requested columns of one file, keyed by their position in the table.

    A column is kept in `numbers`, as the bytes of float64 values, as long as all its values are plain numbers that the
    fast parser accepts, and in `texts` otherwise. If a later batch turns out not to be numeric, the column is read
    again as text. `source` is the file's reader, `positions` maps the table's column positions to those of this file,
    and `lines` has the line numbers of each batch's rows.
    """

    def __init__(
        self,
        source: TableSource,
        positions: Sequence[int],
        selected_positions: Collection[int],
        numeric_candidates: Collection[int],
    ) -> None:
        self.source, self.positions, self.report = source, positions, ReadReport()
        self.lines: list[Sequence[int]] = []
        self.texts: dict[int, list[ArrowArray]] = {}
        self.numbers = {
            position: bytearray() for position in numeric_candidates if positions[position] in source.numeric_positions
        }
        numeric_positions, positions_to_reread = {positions[position] for position in self.numbers}, []
        for batch in source.batches(
            [positions[position] for position in selected_positions], numeric_positions, self.report
        ):
            for position, array in zip(selected_positions, batch.columns, strict=True):
                if position in self.numbers:
                    if (values := parse_plain_numbers(array, source.default_decimal)) is not None:
                        self.numbers[position] += values.data
                        continue
                    numeric_positions.remove(positions[position])
                    if self.numbers.pop(position):
                        positions_to_reread.append(position)
                self.texts.setdefault(position, []).append(array)
            self.lines.append(batch.lines)
        self.rows = sum(map(len, self.lines))
        if positions_to_reread:
            self._read_texts(positions_to_reread)

    def _read_texts(self, selected_positions: list[int]) -> None:
        batches = list(
            self.source.batches([self.positions[position] for position in selected_positions], (), ReadReport())
        )
        if sum(len(batch.lines) for batch in batches) != self.rows:
            raise DataError(
                f"{self.source.location} changed while it was read; try again",
                "a file changed while it was read; try again",
            )
        self.texts.update(
            {position: [batch.columns[index] for batch in batches] for index, position in enumerate(selected_positions)}
        )

    def text(self, position: int) -> list[ArrowArray]:
        """Return a column as text, reading the file again if the column was parsed as numbers."""
        if position not in self.texts and self.rows:
            self._read_texts([position])
        return self.texts.get(position, [])


class _RowLocator:
    """Maps a row index to its file and line, without keeping any values alive."""

    def __init__(self, parts: Sequence[_FileColumns]) -> None:
        self._batches = [
            (f"{part.source.location}, {part.source.row_unit}", lines) for part in parts for lines in part.lines
        ]
        self._starts = [0, *accumulate(len(lines) for _, lines in self._batches)]

    def __call__(self, row: int) -> str:
        position = bisect_right(self._starts, row) - 1
        location, lines = self._batches[position]
        return f"{location} {lines[row - self._starts[position]]}"


def read_table(
    files: Sequence[tuple[TableSource, Sequence[int]]],
    kinds: Mapping[int, ColumnKind | None],
    format: TableFormat,
    notes: Sequence[str],
) -> Table:
    """Implement `TableFiles.read`. Each file is paired with the positions that the table's columns have in it."""
    numeric_candidates = [
        position
        for position, kind in kinds.items()
        if kind == "number" or (kind is None and format.time_format is None)
    ]
    non_word_positions = [position for position, kind in kinds.items() if kind != "word"]
    parts = [
        _FileColumns(
            source.for_value_columns([positions[position] for position in non_word_positions]),
            positions,
            list(kinds),
            numeric_candidates,
        )
        for source, positions in files
    ]
    locate_row, columns = _RowLocator(parts), {}
    files_by_note: dict[str, dict[str, None]] = {}
    for part in parts:
        skipped_notes = [
            f"{count} {what}{'s are' if count > 1 else ' is'} left out"
            for what, count in part.report.skipped_counts.items()
        ]
        comma_notes = (
            [typed.DECIMAL_COMMA_NOTE] if part.numbers and part.source.decimal == "," and not format.decimal else []
        )
        for note in (*part.source.notes, *part.report.notes, *comma_notes, *skipped_notes):
            files_by_note.setdefault(note, {})[part.source.location] = None
    for position, kind in kinds.items():
        name = files[0][0].names[position] or position + 1
        try:
            columns[position], column_notes = _build_column(parts, position, kind, format)
            _check_not_truncated(parts, position, columns[position])
        except typed.Wrong as error:
            raise (Unclear if error.ambiguous else DataError)(
                f"{locate_row(error.row)}, column {name}: {error.reason}", f"in column {name}, {error.public_message}"
            ) from None
        for part, note in column_notes:
            files_by_note.setdefault(note if note == typed.DECIMAL_COMMA_NOTE else f"in column {name}, {note}", {})[
                part.source.location
            ] = None
        for part in parts:
            part.texts.pop(position, None)
            part.numbers.pop(position, None)
    _check_no_totals_row(parts, columns, locate_row)
    sentences = [
        f"{next(iter(each))}{f' and {len(each) - 1} more' if len(each) > 1 else ''}: {note}"
        for note, each in files_by_note.items()
    ]
    if len(sentences) > 12:
        sentences[11:] = [f"{len(sentences) - 11} more notes on these files are not shown"]
    return Table(sum(part.rows for part in parts), columns, locate_row, (*notes, *sentences))


def _build_column(
    parts: Sequence[_FileColumns], position: int, kind: ColumnKind | None, format: TableFormat
) -> tuple[Column, list[tuple[_FileColumns, str]]]:
    """Convert one column across all files, inferring its kind if necessary. Return it with notes."""
    if kind is None:
        numeric_chunks = [np.frombuffer(part.numbers[position]) for part in parts if position in part.numbers]
        rows = sum(part.rows for part in parts)
        if (
            len(numeric_chunks) == len(parts)
            or 2 * sum(np.count_nonzero(~np.isnan(each)) for each in numeric_chunks) > rows
        ):
            kind = "number"
        else:
            kind = typed.infer_kind([chunk for part in parts for chunk in part.text(position)], format)
    if kind == "number":
        return _build_numeric_column(parts, position, format)
    chunks = [chunk for part in parts for chunk in part.text(position)]
    if kind == "word":
        column = typed.parse_words(chunks, format)
        return column, [
            (parts[0], f"{marker!r} is taken as a missing value (data.format.not_missing overrides this)")
            for marker in column.missing_markers[:1]
        ]
    values, note = typed.parse_times(chunks, format) if kind == "time" else (typed.parse_booleans(chunks), "")
    return Column(kind, values), [(parts[0], note)] if note else []


def _build_numeric_column(
    parts: Sequence[_FileColumns], position: int, format: TableFormat
) -> tuple[Column, list[tuple[_FileColumns, str]]]:
    """Parse a column of numbers file by file, since each file may use a different decimal mark."""
    chunks: list[Array] = []
    notes = []
    for part in parts:
        if position in part.numbers:
            chunks.append(np.frombuffer(part.numbers[position]))
            continue
        source = part.source
        try:
            values, note = typed.parse_numbers(
                part.text(position), format.decimal, source.decimal, source.default_decimal
            )
        except typed.Wrong as error:
            error.row += sum(map(len, chunks))
            raise
        chunks.append(values)
        notes += [(part, note)] if note else []
    return Column("number", chunks[0] if len(chunks) == 1 else np.concatenate(chunks)), notes


def _check_not_truncated(parts: Sequence[_FileColumns], position: int, column: Column) -> None:
    """Raise the parse error `Wrong` if a file lacks its final newline and its last value looks cut off."""
    for part, end in zip(parts, accumulate(part.rows for part in parts), strict=True):
        if (
            part.report.lacks_final_newline
            and part.positions[position] == len(part.source.names) - 1
            and (reason := _truncation_evidence(column, end - 1))
        ):
            remedy = "complete or remove the line, or add a line end if it is right"
            public_message = "the last line has no line end and seems to be cut off"
            raise typed.Wrong(end - 1, f"{public_message}, since {reason}; {remedy}", f"{public_message}; {remedy}")


def _truncation_evidence(column: Column, row: int) -> str | None:
    """Return why the value in this row looks like the beginning of a longer one, or None if it does not."""
    value = column.values[row]
    if column.kind == "word" and value >= 0:
        counts, word = np.bincount(column.values[column.values >= 0]), column.words[value]
        longer = (
            other for other, count in zip(column.words, counts, strict=True) if count > 1 and other.startswith(word)
        )
        # Digits are exempt: a class 1 that occurs once is more likely than a class 10 that was cut off.
        if counts[value] == 1 and not word.isdigit() and (full_word := next(longer, None)):
            return f"{word[:40]!r} stands nowhere else and is the beginning of {full_word[:40]!r}"
    elif column.kind == "number":
        others = np.abs(np.delete(column.values, row))
        others = others[np.isfinite(others)]
        if len(others) >= 10 and float(value).is_integer() and others.min() >= 10 and 0 < 5 * abs(value) < others.min():
            return f"{value:g} has fewer digits than all other values (the smallest is {others.min():g})"
    return None


def _check_no_totals_row(parts: Sequence[_FileColumns], columns: Mapping[int, Column], locate_row: _RowLocator) -> None:
    """Raise `DataError` if a file's last row holds the sums of the rows above, as is common in spreadsheets."""
    numbers = [column.values for column in columns.values() if column.kind == "number"]
    for part, end in zip(parts, accumulate(part.rows for part in parts), strict=True):
        if part.rows < 8:
            continue
        total_columns = 0
        for values in numbers[:20]:
            last, above = values[end - 1], values[end - part.rows : end - 1]
            if (
                np.isfinite(last)
                and abs(last) > 2 * abs(above[-1])
                and np.isfinite(above).all()
                and np.count_nonzero(above) >= 7
            ):
                # The sum need not be exact, because a spreadsheet saves rounded numbers.
                total_columns += bool(
                    abs(last) > 2 * np.abs(above).max() and abs(above.sum() - last) <= 1e-3 * abs(last)
                )
        if total_columns and 2 * total_columns >= len(numbers[:20]):
            raise DataError(
                f"{locate_row(end - 1)}: the row holds the totals of the rows above; remove it",
                "the last row holds the totals of the rows above; remove it",
            )
