"""Reads the wanted columns of all files of a table, and gives them their kinds."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING

import numpy as np

from fog_common.wire.data.inputs import ColumnKind
from fog_learning.data.errors import DataError, Unclear
from fog_learning.data.tables.reader import typed
from fog_learning.data.tables.reader.arrays import plain_numbers
from fog_learning.data.tables.reader.source import Arrow, Findings, Source
from fog_learning.data.tables.reader.table import Column, Table
from fog_learning.job.table_format import TableFormat

if TYPE_CHECKING:
    from fog_learning.data.tables.reader.table import Array


class _Part:
    """The wanted columns of one file, by their places in the table: as numbers where they are plain ones, otherwise as text."""

    def __init__(self, source: Source, places: Sequence[int], wanted: Collection[int], as_numbers: Collection[int]) -> None:
        self.source, self.places, self.findings = source, places, Findings()
        self.lines: list[Sequence[int]] = []
        self.texts: dict[int, list[Arrow]] = {}
        self.numbers = {at: bytearray() for at in as_numbers if places[at] in source.numbers}
        plain, late = {places[at] for at in self.numbers}, []
        for batch in source.batches([places[at] for at in wanted], plain, self.findings):
            for at, array in zip(wanted, batch.columns, strict=True):
                if at in self.numbers:
                    if (values := plain_numbers(array, source.plain_decimal)) is not None:
                        self.numbers[at] += values.data
                        continue
                    plain.remove(places[at])
                    if self.numbers.pop(at):
                        late.append(at)
                self.texts.setdefault(at, []).append(array)
            self.lines.append(batch.lines)
        self.rows = sum(map(len, self.lines))
        if late:
            self._read_texts(late)

    def _read_texts(self, wanted: list[int]) -> None:
        batches = list(self.source.batches([self.places[at] for at in wanted], (), Findings()))
        if sum(len(batch.lines) for batch in batches) != self.rows:
            raise DataError(f"{self.source.where} changed while it was read; try again", "a file changed while it was read; try again")
        self.texts.update({at: [batch.columns[index] for batch in batches] for index, at in enumerate(wanted)})

    def text(self, at: int) -> list[Arrow]:
        """A column as text, for which the file is read again if it was taken as numbers."""
        if at not in self.texts and self.rows:
            self._read_texts([at])
        return self.texts.get(at, [])


class _Places:
    """Row -> its file and line. It holds on to no values."""

    def __init__(self, parts: Sequence[_Part]) -> None:
        self._batches = [(f"{part.source.where}, {part.source.unit}", lines) for part in parts for lines in part.lines]
        self._starts = [0, *accumulate(len(lines) for _, lines in self._batches)]

    def __call__(self, row: int) -> str:
        at = bisect_right(self._starts, row) - 1
        where, lines = self._batches[at]
        return f"{where} {lines[row - self._starts[at]]}"


def read_table(
    files: Sequence[tuple[Source, Sequence[int]]], kinds: Mapping[int, ColumnKind | None], format: TableFormat, notes: Sequence[str]
) -> Table:
    """See TableFiles.read. Each file comes with the place in it of each of the table's columns."""
    as_numbers = [at for at, kind in kinds.items() if kind == "number" or (kind is None and format.time_format is None)]
    valued = [at for at, kind in kinds.items() if kind != "word"]
    parts = [_Part(source.for_values([places[at] for at in valued]), places, list(kinds), as_numbers) for source, places in files]
    where, columns = _Places(parts), {}
    said: dict[str, dict[str, None]] = {}
    for part in parts:
        left = [f"{count} {what}{'s are' if count > 1 else ' is'} left out" for what, count in part.findings.left_out.items()]
        comma = [typed.DECIMAL_COMMA] if part.numbers and part.source.decimal == "," and not format.decimal else []
        for note in (*part.source.notes, *part.findings.notes, *comma, *left):
            said.setdefault(note, {})[part.source.where] = None
    for at, kind in kinds.items():
        name = files[0][0].names[at] or at + 1
        try:
            columns[at], found = _column(parts, at, kind, format)
            _check_ends(parts, at, columns[at])
        except typed.Wrong as wrong:
            raise (Unclear if wrong.unclear else DataError)(
                f"{where(wrong.row)}, column {name}: {wrong.why}", f"in column {name}, {wrong.fault}"
            ) from None
        for part, note in found:
            said.setdefault(note if note == typed.DECIMAL_COMMA else f"in column {name}, {note}", {})[part.source.where] = None
        for part in parts:
            part.texts.pop(at, None)
            part.numbers.pop(at, None)
    _check_totals(parts, columns, where)
    sentences = [f"{next(iter(each))}{f' and {len(each) - 1} more' if len(each) > 1 else ''}: {note}" for note, each in said.items()]
    if len(sentences) > 12:
        sentences[11:] = [f"{len(sentences) - 11} more notes on these files are not shown"]
    return Table(sum(part.rows for part in parts), columns, where, (*notes, *sentences))


def _column(parts: Sequence[_Part], at: int, kind: ColumnKind | None, format: TableFormat) -> tuple[Column, list[tuple[_Part, str]]]:
    """(the column, notes)."""
    if kind is None:
        plain = [np.frombuffer(part.numbers[at]) for part in parts if at in part.numbers]
        rows = sum(part.rows for part in parts)
        if len(plain) == len(parts) or 2 * sum(np.count_nonzero(~np.isnan(each)) for each in plain) > rows:
            kind = "number"
        else:
            kind = typed.infer([chunk for part in parts for chunk in part.text(at)], format)
    if kind == "number":
        return _numbers(parts, at, format)
    chunks = [chunk for part in parts for chunk in part.text(at)]
    if kind == "word":
        column = typed.words(chunks, format)
        return column, [(parts[0], f"{mark!r} is taken as a missing value (data.format.not_missing overrides this)") for mark in column.marks[:1]]
    values, note = typed.times(chunks, format) if kind == "time" else (typed.booleans(chunks), "")
    return Column(kind, values), [(parts[0], note)] if note else []


def _numbers(parts: Sequence[_Part], at: int, format: TableFormat) -> tuple[Column, list[tuple[_Part, str]]]:
    """Each file has its own decimal mark."""
    pieces: list[Array] = []
    notes = []
    for part in parts:
        if at in part.numbers:
            pieces.append(np.frombuffer(part.numbers[at]))
            continue
        source = part.source
        try:
            values, note = typed.numbers(part.text(at), format.decimal, source.decimal, source.plain_decimal)
        except typed.Wrong as wrong:
            wrong.row += sum(map(len, pieces))
            raise
        pieces.append(values)
        notes += [(part, note)] if note else []
    return Column("number", pieces[0] if len(pieces) == 1 else np.concatenate(pieces)), notes


def _check_ends(parts: Sequence[_Part], at: int, column: Column) -> None:
    """Wrong if the last value of a file without a last line end looks cut short."""
    for part, end in zip(parts, accumulate(part.rows for part in parts), strict=True):
        if part.findings.open_end and part.places[at] == len(part.source.names) - 1 and (why := _cut_short(column, end - 1)):
            remedy = "complete or remove the line, or add a line end if it is right"
            fault = "the last line has no line end and seems to be cut off"
            raise typed.Wrong(end - 1, f"{fault}, since {why}; {remedy}", f"{fault}; {remedy}")


def _cut_short(column: Column, row: int) -> str | None:
    value = column.values[row]
    if column.kind == "word" and value >= 0:
        counts, word = np.bincount(column.values[column.values >= 0]), column.words[value]
        longer = (other for other, count in zip(column.words, counts, strict=True) if count > 1 and other.startswith(word))
        # A rare class 1 beside a class 10 is likelier than a cut.
        if counts[value] == 1 and not word.isdigit() and (whole := next(longer, None)):
            return f"{word[:40]!r} stands nowhere else and is the beginning of {whole[:40]!r}"
    elif column.kind == "number":
        others = np.abs(np.delete(column.values, row))
        others = others[np.isfinite(others)]
        if len(others) >= 10 and float(value).is_integer() and others.min() >= 10 and 0 < 5 * abs(value) < others.min():
            return f"{value:g} has fewer digits than all other values (the smallest is {others.min():g})"
    return None


def _check_totals(parts: Sequence[_Part], columns: Mapping[int, Column], where: _Places) -> None:
    """DataError if the last row of a file holds the sums of the rows above, as in a spreadsheet."""
    numbers = [column.values for column in columns.values() if column.kind == "number"]
    for part, end in zip(parts, accumulate(part.rows for part in parts), strict=True):
        if part.rows < 8:
            continue
        sums = 0
        for values in numbers[:20]:
            last, above = values[end - 1], values[end - part.rows : end - 1]
            if np.isfinite(last) and abs(last) > 2 * abs(above[-1]) and np.isfinite(above).all() and np.count_nonzero(above) >= 7:
                sums += bool(abs(last) > 2 * np.abs(above).max() and abs(above.sum() - last) <= 1e-3 * abs(last))  # a sheet saves rounded numbers
        if sums and 2 * sums >= len(numbers[:20]):
            raise DataError(
                f"{where(end - 1)}: the row holds the totals of the rows above; remove it",
                "the last row holds the totals of the rows above; remove it",
            )
