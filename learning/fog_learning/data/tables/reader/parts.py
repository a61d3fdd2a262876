"""Divides a table that is too large for memory into parts, each of which is read like a table of its own."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise, takewhile
from typing import Final
from weakref import WeakKeyDictionary

from fog_common.wire.data.recorded_tables import is_recorded_table
from fog_learning.data.tables.reader.field_values import detect_decimal_marks, is_missing
from fog_learning.data.tables.reader.source import ArrowArray, Batch, ReadReport, Size, TableSource

PART_VALUES: Final = 400_000
SAMPLE_VALUES: Final = 1_200_000
SAMPLED_RUN_VALUES: Final = 30_000
"""A sample consists of runs of rows with so many values, in which the pattern of a time series still shows."""
_ANY_DATE: Final = r"^\s*\d\d?[-/.]\d\d?[-/.]\d{4}"
_TELLING_DATES: Final = {
    True: r"^\s*(1[3-9]|[23]\d)[-/.]\d\d?[-/.]\d{4}",
    False: r"^\s*\d\d?[-/.](1[3-9]|[23]\d)[-/.]\d{4}",
}
_found_decimals: Final[WeakKeyDictionary[TableSource, dict[int, str | None]]] = WeakKeyDictionary()

Sources = tuple[tuple[TableSource, Sequence[int]], ...]


class HeldRows(TableSource):
    """Some rows of a file, in memory."""

    def __init__(self, file: TableSource, batches: list[Batch], report: ReadReport) -> None:
        for name in TableSource.__annotations__:
            setattr(self, name, getattr(file, name))
        self.as_text = file.as_text  # type: ignore[method-assign]
        self.origin = file
        self._batches = batches
        self._report = report

    def for_value_columns(self, positions: Collection[int]) -> TableSource:
        return HeldRows(self.origin.for_value_columns(positions), self._batches, self._report)

    def measure(self, positions: Sequence[int]) -> Iterator[Size]:
        return (Size(len(batch.lines)) for batch in self._batches)

    def batches(self, positions: Sequence[int], report: ReadReport) -> Iterator[Batch]:
        report.notes += self._report.notes
        report.skipped_counts += self._report.skipped_counts
        report.lacks_final_newline = self._report.lacks_final_newline
        report.is_whole_file = self._report.is_whole_file
        report.parts_before = self._report.parts_before
        return (Batch(batch.lines, [batch.columns[position] for position in positions]) for batch in self._batches)


def parts_of(sources: Sources) -> Iterator[Sources]:
    """Yield consecutive parts. A short rest stays with the part before it."""
    for file, positions in sources:
        report = ReadReport()
        held: list[Batch] = []
        for batch in file.batches(range(len(file.names)), report):
            if _values(held) >= PART_VALUES and 10 * _values([batch]) >= _values(held[-1:]):
                yield ((HeldRows(file, held, ReadReport(is_whole_file=False)), positions),)
                report.is_whole_file = False
                report.parts_before += 1
                held = []
            held.append(batch)
        if _values(held):
            yield ((HeldRows(file, held, report), positions),)


def find_day_first(first_part: Sources, sources: Sources) -> bool | None:
    """Return whether the day comes first, if any date of the table shows that. The dates of one part may not."""
    from pyarrow import compute

    def has_match(file: TableSource, position: int, texts: ArrowArray, pattern: str) -> bool:
        return bool(compute.match_substring_regex(file.as_text(position, texts), pattern).true_count)

    ((part, positions),) = first_part
    head = next(part.batches(positions, ReadReport())).columns
    dates = [
        index
        for index, texts in enumerate(head)
        if "string" in str(texts.type) and has_match(part, positions[index], texts[:16], _ANY_DATE)
    ]
    for file, positions in sources if dates else ():
        wanted = [positions[index] for index in dates]
        for batch in file.batches(wanted, ReadReport()):
            for day_first, pattern in _TELLING_DATES.items():
                if any(has_match(file, *column, pattern) for column in zip(wanted, batch.columns, strict=True)):
                    return day_first
    return None


def find_decimal(file: TableSource, position: int) -> str | None:
    """Return the decimal mark, if any number of a file's column shows it. The numbers of one part may not."""
    found = _found_decimals.setdefault(file, {})
    if position not in found:
        columns = (file.as_text(position, batch.columns[0]) for batch in file.batches([position], ReadReport()))
        marks = (detect_decimal_marks(map(str.strip, texts.unique().to_pylist())) for texts in columns)
        found[position] = next((max(shown) for shown in marks if shown), None)
    return found[position]


def has_late_comma(file: TableSource, position: int) -> bool:
    """Whether a column's decimal commas come only after batches with points, in which 1.500 is read as 1.5."""
    from pyarrow import compute

    if file.decimal or file.default_decimal != "." or find_decimal(file, position) != ",":
        return False
    columns = (file.as_text(position, batch.columns[0]) for batch in file.batches([position], ReadReport()))
    early = takewhile(lambda texts: not compute.match_substring(texts, ",").true_count, columns)
    return any(compute.match_substring(texts, ".").true_count for texts in early)


def sample_of(sources: Sources) -> tuple[Sources, int]:
    """Return runs of rows from all over the table, and the number of all its rows.

    The row in which a column first changes is among them, so that only a constant column looks constant.
    """
    import pyarrow as pa

    if is_recorded_table(sources[0][0].names):  # it has one pattern throughout, and counting lines is quick
        rows = sum(size.rows for file, positions in sources for size in file.measure(positions))
        return next(parts_of(sources)), rows
    kept: list[tuple[int, TableSource, Batch]] = []
    stride, number, rows = 1, 0, 0
    constants = dict.fromkeys(range(len(sources[0][1])), "")
    for file, positions in sources:
        run_rows = max(1, SAMPLED_RUN_VALUES // len(positions))
        for batch in file.batches(range(len(positions)), ReadReport()):
            rows += len(batch.lines)
            texts = {index: file.as_text(positions[index], batch.columns[positions[index]]) for index in constants}
            changes = {*_first_changes(texts, constants)}
            for start in range(0, len(batch.lines), run_rows):
                singles = [row for row in changes if start <= row < start + run_rows]
                edges = sorted({start, start + run_rows, *singles, *(row + 1 for row in singles)})
                for first, end in pairwise(edges):
                    rank = 0 if first in changes else number
                    if rank % stride == 0:  # copied, because a slice would keep its whole batch in memory
                        copies = [pa.concat_arrays([column[first:end]]) for column in batch.columns]
                        kept.append((rank, file, Batch(batch.lines[first:end], copies)))
                number += 1
                if number > stride * max(1, SAMPLE_VALUES // SAMPLED_RUN_VALUES):
                    stride *= 2
                    kept = [entry for entry in kept if entry[0] % stride == 0]
    held = (
        (HeldRows(file, [run for _, origin, run in kept if origin is file], ReadReport(is_whole_file=False)), positions)
        for file, positions in sources
    )
    return tuple(held), rows


def _first_changes(columns: dict[int, ArrowArray], constants: dict[int, str]) -> Iterator[int]:
    """Yield the rows in which columns leave their value in `constants`, and take these columns out of it."""
    for position, column in columns.items():
        for text in column.unique()[:8]:
            if is_missing(text.as_py()):
                continue
            if constants[position] not in ("", text.as_py()):
                del constants[position]
                yield column.index(text).as_py()
                break
            constants[position] = text.as_py()


def is_large(sources: Sources) -> bool:
    """Whether the table has more values than a sample would."""
    values = 0
    for file, positions in sources:
        for size in file.measure(positions):
            values += size.rows * len(positions)
            if values > SAMPLE_VALUES:
                return True
    return False


def _values(batches: list[Batch]) -> int:
    return sum(len(batch.lines) * len(batch.columns) for batch in batches)
