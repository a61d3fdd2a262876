"""Reads the requested columns from all files of a table, and converts each to its kind.

Files that look cut off, or that end in a row of totals, are refused. What was guessed or skipped is collected as notes.
If the last part of a long file looks so, the parts before it are read again, and all rows decide.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, islice
from typing import TYPE_CHECKING, Final

import numpy as np
from msgspec.structs import replace

from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import ColumnKind
from fog_learning.data.errors import AmbiguousDataError, DataError
from fog_learning.data.tables.reader import typed
from fog_learning.data.tables.reader.arrays import parse_plain_numbers, without_texts
from fog_learning.data.tables.reader.parts import HeldRows, find_decimal, has_late_comma, parts_of
from fog_learning.data.tables.reader.size import MemoryBudget, check_distinct_texts_fit
from fog_learning.data.tables.reader.source import ArrowArray, ReadReport, TableSource
from fog_learning.data.tables.reader.table import Column, Table
from fog_learning.job.table_format import TableFormat

if TYPE_CHECKING:
    from fog_learning.data.tables.reader.table import Array

_MAX_NOTES: Final = 12

Columns = Mapping[int, Column]


class _FileColumns:
    """The requested columns of one file, keyed by their position in the table.

    A column is kept in `numbers`, as the bytes of float64 values, as long as all its values are plain numbers that the
    fast parser accepts, and in `texts` otherwise. If a later batch turns out not to be numeric, the column is read
    again as text. `positions` maps the table's column positions to those of this file.
    """

    def __init__(
        self,
        source: TableSource,
        positions: Sequence[int],
        selected_positions: Collection[int],
        numeric_candidates: Collection[int],
        budget: MemoryBudget,
        missing_marks: Sequence[str],
    ) -> None:
        self._missing_marks = missing_marks
        self._budget = budget
        self.source = source
        self.positions = positions
        self.report = ReadReport()
        self.lines: list[Sequence[int]] = []
        self.texts: dict[int, list[ArrowArray]] = {}
        self.numbers = {
            position: bytearray() for position in numeric_candidates if positions[position] in source.numeric_positions
        }
        positions_to_reread = []
        file_positions = [positions[position] for position in selected_positions]
        for batch in source.batches(file_positions, self.report):
            kept_texts = []
            for position, array in zip(selected_positions, batch.columns, strict=True):
                if position in self.numbers:
                    if (values := parse_plain_numbers(array, source.default_decimal)) is not None:
                        self.numbers[position] += values.data
                        continue
                    if self.numbers.pop(position):  # earlier batches were kept only as numbers
                        positions_to_reread.append(position)
                kept_texts.append(source.as_text(positions[position], array))
                self.texts.setdefault(position, []).append(kept_texts[-1])
            self.lines.append(batch.lines)
            budget.add(len(batch.lines), kept_texts)
        self.rows = sum(map(len, self.lines))
        if positions_to_reread:
            self._read_texts(positions_to_reread)

    def _read_texts(self, selected_positions: list[int]) -> None:
        file_positions = [self.positions[position] for position in selected_positions]
        self.texts |= {position: [] for position in selected_positions}
        for batch in self.source.batches(file_positions, ReadReport()):
            texts = list(map(self.source.as_text, file_positions, batch.columns))
            self._budget.add(0, texts)
            for position, array in zip(selected_positions, texts, strict=True):
                self.texts[position].append(array)
        if sum(map(len, self.texts[selected_positions[0]])) != self.rows:
            raise DataError(
                f"{self.source.location} changed while it was read; try again",
                "a file changed while it was read; try again",
            )

    def text(self, position: int) -> list[ArrowArray]:
        """Return a column as text, reading the file again if the column was parsed as numbers."""
        if position not in self.texts and self.rows:
            self._read_texts([position])
        return [without_texts(chunk, self._missing_marks) for chunk in self.texts.get(position, ())]

    def parse_numbers(self, position: int, configured_decimal: str | None) -> tuple[Array, str]:
        """Return a column of `texts` as numbers, with a note. A part asks its file if the decimal mark is unclear."""
        source, texts = self.source, self.text(position)
        try:
            values, note = typed.parse_numbers(texts, configured_decimal, source.decimal, source.default_decimal)
        except typed.Wrong as error:
            if not (error.ambiguous and isinstance(source, HeldRows)):
                raise
            decimal = find_decimal(source.origin, self.positions[position])
            values, note = typed.parse_numbers(texts, configured_decimal, decimal, source.default_decimal)
        if note and isinstance(source, HeldRows) and has_late_comma(source.origin, self.positions[position]):
            reason = "the first rows have no decimal comma, but later ones do; set data.format.decimal to '.' or ','"
            raise typed.Wrong(0, reason, reason, ambiguous=True)
        return values, note


class _RowLocator:
    """Maps a row index to its file and line, without keeping any values alive."""

    def __init__(self, loaded_files: Sequence[_FileColumns]) -> None:
        self._batches = [
            (f"{file.source.location}, {file.source.row_unit}", lines) for file in loaded_files for lines in file.lines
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
    conventions: TableConventions,
) -> Table:
    """Implement `TableFiles.read`. Each file is paired with the positions that the table's columns have in it."""
    conventions = replace(conventions, missing=format.missing_marks or conventions.missing)
    budget = MemoryBudget([(source, [positions[position] for position in kinds]) for source, positions in files])
    numeric_candidates = [
        position
        for position, kind in kinds.items()
        if kind == "number" or (kind is None and format.time_format is None)
    ]
    non_word_positions = [position for position, kind in kinds.items() if kind != "word"]
    # `for_value_columns` keeps a text such as "1,2" in another column from being taken for a decimal comma.
    loaded_files = [
        _FileColumns(
            source.for_value_columns([positions[position] for position in non_word_positions]),
            positions,
            list(kinds),
            numeric_candidates,
            budget,
            conventions.missing,
        )
        for source, positions in files
    ]
    locate_row = _RowLocator(loaded_files)

    def earlier_parts() -> Iterator[Columns]:
        """If this is the last part of a file, yield its other parts."""
        (source, positions), count = files[0], loaded_files[0].report.parts_before
        for part in islice(parts_of(((source.origin, positions),)), count) if isinstance(source, HeldRows) else ():
            yield read_table(part, kinds, format, (), conventions).columns

    columns = {}
    files_by_note: dict[str, dict[str, None]] = {}  # the inner dicts are ordered sets
    for file in loaded_files:
        skipped_notes = [
            f"{count} {what}{'s are' if count > 1 else ' is'} left out"
            for what, count in file.report.skipped_counts.items()
        ]
        has_inferred_comma = file.numbers and file.source.decimal == "," and not format.decimal
        comma_notes = [typed.DECIMAL_COMMA_NOTE] if has_inferred_comma else []
        for note in (*file.source.notes, *file.report.notes, *comma_notes, *skipped_notes):
            files_by_note.setdefault(note, {})[file.source.location] = None
    for position, kind in kinds.items():
        first_source, _ = files[0]
        name = first_source.names[position] or position + 1
        texts = [chunk for file in loaded_files for chunk in file.texts.get(position, ())]
        check_distinct_texts_fit(f"{first_source.location}, column {name},", texts)
        try:
            columns[position], column_notes = _build_column(loaded_files, position, kind, format, conventions)
            _check_not_truncated(loaded_files, position, columns[position], earlier_parts())
        except typed.Wrong as error:
            raise (AmbiguousDataError if error.ambiguous else DataError)(
                f"{locate_row(error.row)}, column {name}: {error.reason}", f"in column {name}, {error.public_message}"
            ) from None
        for file, note in column_notes:
            full_note = note if note == typed.DECIMAL_COMMA_NOTE else f"in column {name}, {note}"
            files_by_note.setdefault(full_note, {})[file.source.location] = None
        for file in loaded_files:
            file.texts.pop(position, None)
            file.numbers.pop(position, None)
    _check_no_totals_row(loaded_files, columns, locate_row, earlier_parts())
    sentences = []
    for note, locations in files_by_note.items():
        other_files = f" and {len(locations) - 1} more" if len(locations) > 1 else ""
        sentences.append(f"{next(iter(locations))}{other_files}: {note}")
    if len(sentences) > _MAX_NOTES:
        shown = _MAX_NOTES - 1
        sentences[shown:] = [f"{len(sentences) - shown} more notes on these files are not shown"]
    return Table(sum(file.rows for file in loaded_files), columns, locate_row, (*notes, *sentences))


def _build_column(
    loaded_files: Sequence[_FileColumns],
    position: int,
    kind: ColumnKind | None,
    format: TableFormat,
    conventions: TableConventions,
) -> tuple[Column, list[tuple[_FileColumns, str]]]:
    """Convert one column across all files, inferring its kind if necessary. Return it with notes."""
    if kind is None:
        # The column is numeric if the fast parser took it in every file, or found numbers in most of all rows.
        numeric_chunks = [np.frombuffer(file.numbers[position]) for file in loaded_files if position in file.numbers]
        rows = sum(file.rows for file in loaded_files)
        if (
            len(numeric_chunks) == len(loaded_files)
            or 2 * sum(np.count_nonzero(~np.isnan(chunk)) for chunk in numeric_chunks) > rows
        ):
            kind = "number"
        else:
            kind = typed.infer_kind([chunk for file in loaded_files for chunk in file.text(position)], format)
    if kind == "number":
        values, notes = _parse_numbers(loaded_files, position, format)
        if conventions.missing:
            values = np.where(np.isin(values, conventions.missing_numbers), np.nan, values)
        return Column(kind, values), notes
    chunks = [chunk for file in loaded_files for chunk in file.text(position)]
    if kind == "word":
        column = typed.parse_words(chunks, format, conventions.missing_numbers)
        return column, [
            (loaded_files[0], f"{marker!r} is taken as a missing value (data.format.not_missing overrides this)")
            for marker in column.missing_markers[:1]
        ]
    if kind != "time":
        return Column(kind, typed.parse_booleans(chunks)), []
    format = replace(format, time_format=format.time_format or conventions.time_format or None)
    column, note = typed.parse_times(chunks, format, conventions.day_first)
    return column, [(loaded_files[0], note)] if note else []


def _parse_numbers(
    loaded_files: Sequence[_FileColumns], position: int, format: TableFormat
) -> tuple[Array, list[tuple[_FileColumns, str]]]:
    """Parse a column of numbers file by file, since each file may use a different decimal mark."""
    chunks: list[Array] = []
    notes = []
    for file in loaded_files:
        if position in file.numbers:
            chunks.append(np.frombuffer(file.numbers[position]))
            continue
        try:
            values, note = file.parse_numbers(position, format.decimal)
        except typed.Wrong as error:
            error.row += sum(map(len, chunks))
            raise
        chunks.append(values)
        if note:
            notes.append((file, note))
    return chunks[0] if len(chunks) == 1 else np.concatenate(chunks), notes


def _check_not_truncated(
    loaded_files: Sequence[_FileColumns], position: int, column: Column, earlier_parts: Iterable[Columns]
) -> None:
    """Raise the parse error `Wrong` if a file lacks its final newline and its last value looks cut off."""
    for file, end in zip(loaded_files, accumulate(file.rows for file in loaded_files), strict=True):
        may_be_cut_off = file.report.lacks_final_newline and file.positions[position] == len(file.source.names) - 1
        if not may_be_cut_off or column.kind not in ("word", "number") or column.missing[end - 1]:
            continue
        value = column.values[end - 1]
        earlier = (part[position] for part in earlier_parts if part[position].kind == column.kind)
        if column.kind == "word":
            reason = _cut_word_evidence(column.words[value], chain([column], earlier))
        else:
            reason = _cut_number_evidence(
                value, chain([np.delete(column.values, end - 1)], (each.values for each in earlier))
            )
        if reason:
            remedy = "complete or remove the line, or add a line end if it is right"
            public_message = "the last line has no line end and seems to be cut off"
            raise typed.Wrong(end - 1, f"{public_message}, since {reason}; {remedy}", f"{public_message}; {remedy}")


def _cut_word_evidence(word: str, parts: Iterable[Column]) -> str | None:
    """Return why a word of this column looks like the beginning of a longer one, or None if it does not."""
    if word.isdigit():  # a class 1 that occurs once is more likely than a class 10 that was cut off
        return None
    counts = Counter[str]()
    for part in parts:
        part_counts = zip(part.words, np.bincount(part.values[part.values >= 0]).tolist(), strict=True)
        counts.update({other: count for other, count in part_counts if other.startswith(word)})
        if counts[word] > 1:
            return None
    full_word = next((other for other, count in counts.items() if count > 1), None)
    return full_word and f"{word[:40]!r} stands nowhere else and is the beginning of {full_word[:40]!r}"


def _cut_number_evidence(value: float, others: Iterable[Array]) -> str | None:
    """Return why a number looks like the beginning of a longer one, or None if it does not."""
    count, smallest = 0, np.inf
    for values in others:
        sizes = np.abs(values[np.isfinite(values)])
        count, smallest = count + len(sizes), sizes.min(initial=smallest)
        if not (float(value).is_integer() and smallest >= 10 and 0 < 5 * abs(value) < smallest):
            return None
    return f"{value:g} has fewer digits than all other values (the smallest is {smallest:g})" if count >= 10 else None


def _check_no_totals_row(
    loaded_files: Sequence[_FileColumns], columns: Columns, locate_row: _RowLocator, earlier_parts: Iterable[Columns]
) -> None:
    """Raise `DataError` if a file's last row holds the sums of the rows above, as is common in spreadsheets."""
    numbers = [(position, column.values) for position, column in columns.items() if column.kind == "number"][:20]
    for file, end in zip(loaded_files, accumulate(file.rows for file in loaded_files), strict=True):
        if not (numbers and file.rows and (file.report.is_whole_file or file.report.parts_before)):
            continue
        above = {position: values[end - file.rows : end - 1] for position, values in numbers}
        earlier = ({position: part[position].values for position in above} for part in earlier_parts)
        if _are_totals({position: values[end - 1] for position, values in numbers}, chain([above], earlier)):
            raise DataError(
                f"{locate_row(end - 1)}: the row holds the totals of the rows above; remove it",
                "the last row holds the totals of the rows above; remove it",
            )


def _are_totals(row: Mapping[int, float], above: Iterable[Mapping[int, Array]]) -> bool:
    """Whether at least half of a row's numbers are the sums of their columns, which `above` gives in parts.

    To rule out chance, a total must sum at least 7 nonzero values, and be more than twice as large as each.
    """
    sums = {position: 0.0 for position, value in row.items() if np.isfinite(value)}
    nonzero = Counter[int]()
    for part in above:
        for position in [*sums]:
            if abs(row[position]) > 2 * np.abs(part[position]).max(initial=0):  # false with a missing value
                sums[position] += part[position].sum()
                nonzero[position] += int(np.count_nonzero(part[position]))
            else:
                del sums[position]
        if 2 * len(sums) < len(row):
            return False
    # The sum need not be exact, because a spreadsheet saves rounded numbers.
    totals = [each for each in sums if nonzero[each] >= 7 and abs(sums[each] - row[each]) <= 1e-3 * abs(row[each])]
    return 2 * len(totals) >= len(row)
