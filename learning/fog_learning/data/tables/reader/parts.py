"""Divides a table that is too large for memory into parts, each of which is read like a table of its own."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from fog_learning.data.tables.reader.source import Batch, ReadReport, Size, TableSource

PART_VALUES: Final = 400_000
SAMPLE_VALUES: Final = 1_200_000
SAMPLED_RUN_VALUES: Final = 30_000
"""A sample consists of runs of rows with so many values, in which the pattern of a time series still shows."""

Sources = tuple[tuple[TableSource, Sequence[int]], ...]


class HeldRows(TableSource):
    """Some rows of a file, as texts in memory."""

    def __init__(self, file: TableSource, batches: list[Batch], report: ReadReport) -> None:
        for name in TableSource.__annotations__:
            setattr(self, name, getattr(file, name))
        self._file = file
        self._batches = batches
        self._report = report

    def for_value_columns(self, positions: Collection[int]) -> TableSource:
        return HeldRows(self._file.for_value_columns(positions), self._batches, self._report)

    def measure(self, positions: Sequence[int]) -> Iterator[Size]:
        return (Size(len(batch.lines)) for batch in self._batches)

    def batches(
        self, positions: Sequence[int], numeric_positions: Collection[int], report: ReadReport
    ) -> Iterator[Batch]:
        report.notes += self._report.notes
        report.skipped_counts += self._report.skipped_counts
        report.lacks_final_newline = self._report.lacks_final_newline
        return (Batch(batch.lines, [batch.columns[position] for position in positions]) for batch in self._batches)


def parts_of(sources: Sources) -> Iterator[Sources]:
    """Yield consecutive parts. A short rest stays with the part before it."""
    for file, positions in sources:
        report = ReadReport()
        held: list[Batch] = []
        for batch in file.batches(range(len(file.names)), (), report):
            if _values(held) >= PART_VALUES and 10 * _values([batch]) >= _values(held[-1:]):
                yield ((HeldRows(file, held, ReadReport()), positions),)
                held = []
            held.append(batch)
        if _values(held):
            yield ((HeldRows(file, held, report), positions),)


def sample_of(sources: Sources) -> tuple[Sources, int]:
    """Return runs of rows from all over the table, and the number of all its rows."""
    import pyarrow as pa

    kept: list[tuple[TableSource, Batch]] = []
    stride, number, rows = 1, 0, 0
    for file, _ in sources:
        run_rows = max(1, SAMPLED_RUN_VALUES // len(file.names))
        for batch in file.batches(range(len(file.names)), (), ReadReport()):
            rows += len(batch.lines)
            for start in range(0, len(batch.lines), run_rows):
                if number % stride == 0:
                    run = slice(start, start + run_rows)
                    copies = [pa.concat_arrays([column[run]]) for column in batch.columns]  # a slice keeps its batch
                    kept.append((file, Batch(batch.lines[run], copies)))
                    if len(kept) > SAMPLE_VALUES // SAMPLED_RUN_VALUES:
                        kept, stride = kept[::2], 2 * stride
                number += 1
    held = (
        (HeldRows(file, [run for origin, run in kept if origin is file], ReadReport()), positions)
        for file, positions in sources
    )
    return tuple(held), rows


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
