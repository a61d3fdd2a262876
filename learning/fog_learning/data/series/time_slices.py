"""Reads a log of any length and order in slices of time, which together give the rows of the whole log.

The texts wait in a temporary file. Each slice is read like a log of its own, with the rows from before it that its
first ones depend on: the last of each series, and for resampling the latest readings of each quantity.
"""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import partial
from math import ceil, inf
from tempfile import SpooledTemporaryFile
from typing import Any, Final, TypeVar

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import ColumnKind
from fog_common.wire.data.windows import Windowing
from fog_learning.array_type import Array
from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.series.columns import SeriesColumns, read_open_series
from fog_learning.data.series.machines import GroupRows, rows_by_group
from fog_learning.data.series.quality import MAX_MARKS, MarkTallies
from fog_learning.data.series.resampling import RHYTHM_READINGS
from fog_learning.data.series.time_column import numbers_as_times
from fog_learning.data.series.timeline import is_night_of_change
from fog_learning.data.tables.column_roles import all_column_positions
from fog_learning.data.tables.reader import Table, TableFiles
from fog_learning.data.tables.reader.parts import HeldRows
from fog_learning.data.tables.reader.source import ArrowArray, Batch, ReadReport

T = TypeVar("T")
SLICE_VALUES: Final = 500_000
"""The size of a slice, in which the order of each row counts as four values."""


class Shelf(SpooledTemporaryFile[bytes]):
    """Keeps values out of memory, in a file without a name that no other process can have written."""

    def put(self, value: T) -> Callable[[], T]:
        """Return the function that loads the value again."""
        offset = self.seek(0, 2)
        try:
            pickle.dump(value, self, pickle.HIGHEST_PROTOCOL)
            self.flush()
        except OSError as error:
            raise ConfigError(
                f"a long log needs a temporary file: {error.strerror}; set TMPDIR to another folder"
            ) from None

        def load() -> Any:
            self.seek(offset)
            return pickle.load(self)

        return load


@dataclass(frozen=True, slots=True)
class _Rows(TableFiles):
    """Some rows of a table. Recognising times is slow, so `kinds` keeps the columns in which other rows had them."""

    kinds: dict[int, ColumnKind] = field(default_factory=dict)

    def read(self, kinds: Mapping[int, ColumnKind | None], conventions: TableConventions | None = None) -> Table:
        table = TableFiles.read(self, {at: kind or self.kinds.get(at) for at, kind in kinds.items()}, conventions)
        self.kinds.update({at: "time" for at, kind in kinds.items() if not kind and table.columns[at].kind == "time"})
        return table


class _Texts:
    """All rows of a table as they are written, numbered from 0."""

    def __init__(self, source: TableFiles, shelf: Shelf, on_rows: Callable[[int], None]) -> None:
        import pyarrow as pa

        self.starts = [0]
        """The first row of each batch, and the number of all rows."""
        if (first := next(source.parts(), None)) is None:  # a part knows the order of day and month
            raise DataError(f"{source.files[0]} has no rows", "the table has no rows")
        self._source = replace(_Rows(*(getattr(first, each.name) for each in fields(first))), _sources=source._sources)
        self._batches: list[tuple[int, Callable[[], Batch]]] = []
        self._endings: list[tuple[int, ReadReport]] = []
        for number, (file, _) in enumerate(source._sources):
            report = ReadReport(is_whole_file=False)
            for batch in file.batches(range(len(file.names)), report):
                self._batches.append((number, shelf.put(Batch(batch.lines, [*map(_compacted, batch.columns)]))))
                self.starts.append(self.starts[-1] + len(batch.lines))
                on_rows(self.starts[-1])
                pa.default_memory_pool().release_unused()
            self._endings.append((self.starts[-1] - 1, report))

    def take(self, rows: Array) -> TableFiles:
        """Return the table with only these rows, which must be sorted."""
        import pyarrow as pa

        by_file: dict[int, list[Batch]] = {}
        pieces = np.split(rows, rows.searchsorted(self.starts[1:-1]))
        for (number, load), start, piece in zip(self._batches, self.starts, pieces, strict=False):
            if len(index := piece - start):
                batch = load()
                if len(index) == (run := slice(index[0], index[-1] + 1)).stop - run.start:
                    batch = Batch(batch.lines[run], [column[run] for column in batch.columns])
                else:
                    taken = pa.Array.from_buffers(pa.int64(), len(index), [None, pa.py_buffer(index)])  # without pandas
                    batch = Batch(np.asarray(batch.lines)[index], [column.take(taken) for column in batch.columns])
                by_file.setdefault(number, []).append(batch)
        sources = []
        for number, batches in by_file.items():
            (file, positions), (last_row, report) = self._source._sources[number], self._endings[number]
            sources.append(
                (HeldRows(file, batches, report if last_row in rows else ReadReport(is_whole_file=False)), positions)
            )
        return replace(self._source, _sources=tuple(sources))


def _compacted(column: ArrowArray) -> ArrowArray:
    """The dictionary of a batch from Parquet also has the texts of the batches before."""
    if not hasattr(column, "dictionary"):
        return column
    used = column.indices.dictionary_encode()
    return column.from_arrays(used.indices, column.dictionary.take(used.dictionary))


def time_slices(
    source: TableFiles, options: LoadOptions, windowing: Windowing, report: Callable[[float, float], None]
) -> Iterator[tuple[SeriesColumns, list[GroupRows]]]:
    """Yield each slice, and the rows that it adds to each group. Their `runs` go on from those of the slice before.

    A slice's `rows` counts only what it adds. `report` gets how many rows are done, and of how many.
    Raises DataError also for what only the whole log settles, such as its rate.
    """
    lines = source.count_rows()
    with Shelf(1) as shelf:
        texts = _Texts(source, shelf, lambda rows: report(rows // 4, lines))
        total, size = texts.starts[-1], max(1, SLICE_VALUES // (len(source.names) + 4))
        spread = np.add.outer(np.linspace(0, total - 2000, 8, dtype=int), np.arange(2000))
        sample = texts.take(np.unique(spread.clip(0, total - 1)))
        read = partial(read_open_series, purpose="prediction", keeps_missing=True, tallies=(tallies := MarkTallies()))
        settled = read(sample, options, windowing)
        tallies.scale_to(total)
        windowing, conventions = settled.windowing, options.conventions or TableConventions()
        for part in () if windowing.time else deque(source.parts(), 1):  # refuses a last row of totals
            part.read(dict.fromkeys(_positions(source, options.features)), conventions)
        times_of = partial(_times, windowing=windowing, conventions=conventions) if windowing.time else None
        order = _TimeOrder(texts, shelf, times_of, max(1, size // 64))
        naming = _positions(source, (windowing.group, *windowing.quantity))
        others = sorted({*range(len(source.names))} - {*naming})
        marks = [at for at, found in zip(others, sample.first_texts(others), strict=True) if len({*found}) <= MAX_MARKS]
        margin = 4 * windowing.period * windowing.resampled  # later readings may change the last resampled rows
        reach = margin and windowing.longest_silence + 2 * margin
        rows, times, start, done = np.zeros(0, int), np.zeros(0), -inf, 0
        last_rows: dict[str, tuple[float, int]] = {}
        for end in order.ends(ceil(total / size), bool(settled.time and settled.time.is_local)):
            new_rows, new_times = order.between(start, end)
            rows, index = np.unique(np.append(rows, new_rows), return_index=True)
            part, times = texts.take(rows), np.append(times, new_times)[index]
            columns = read(part, options, windowing)
            added = []
            for found in rows_by_group(columns, options.features):
                if not windowing.time:
                    found.times[:] = rows[found.rows] + 1
                last_time, last_run = last_rows.get(found.group, (-inf, 0))
                is_new = (found.times > last_time) & (found.times < end - margin)
                if is_new.any():
                    runs = last_run + (np.diff(found.runs, prepend=-1) != 0)[is_new].cumsum()
                    added.append(found.take(is_new)._replace(runs=runs))
                    last_rows[found.group] = added[-1].times.max(), runs[-1]
            count = (
                sum(len(found.rows) for found in added)
                if windowing.resampled
                else columns.rows * len(new_rows) // len(rows)
            )
            yield replace(columns, rows=count), added
            keys = [column.values for column in part.read(dict.fromkeys(naming, "word")).columns.values()]
            is_kept = _latest(times, keys, reach, (RHYTHM_READINGS + 2) * windowing.resampled)
            if windowing.changes_only and not windowing.quantity:  # an empty field is no reading
                for column in part.read(dict.fromkeys(range(len(part.names))), conventions).columns.values():
                    is_kept |= _latest(times, [*keys, column.missing], 0)
            for column in part.read(dict.fromkeys(marks, "word")).columns.values():
                if len(column.words) <= MAX_MARKS:  # an outage begins after a good reading
                    is_kept |= _latest(times, [*keys, column.values], 0)
            rows, times, start, done = rows[is_kept], times[is_kept], end, done + len(new_rows)
            report((total + 3 * done) // 4, total)


class _TimeOrder:
    """Finds rows by their times. Those without one come first."""

    def __init__(
        self, texts: _Texts, shelf: Shelf, times_of: Callable[[TableFiles], Array] | None, stride: int
    ) -> None:
        self._batches, self._samples = [], []
        for first, end in zip(texts.starts, texts.starts[1:], strict=False):
            if len(rows := np.arange(first, end)):
                times = np.nan_to_num(times_of(texts.take(rows)) if times_of else rows + 1.0, nan=-1e300)
                self._batches.append((first, times.min(), times.max(), shelf.put(times)))
                self._samples.append(times[-first % stride :: stride].copy())

    def ends(self, count: int, is_local: bool) -> list[float]:
        """Return the ends of up to `count` equal slices. None lies in a night in which a local clock may change."""
        times = np.concatenate(self._samples)
        ends = np.unique(np.quantile(times, np.arange(1, count) / count, method="lower"))
        return [*ends[(ends > times.min()) & ~(is_local & is_night_of_change(ends.clip(0)))].tolist(), inf]

    def between(self, start: float, end: float) -> tuple[Array, Array]:
        found = []
        for first, lowest, highest, load in self._batches:
            if lowest < end and highest >= start:
                times = load()
                index = np.flatnonzero((times >= start) & (times < end))
                found.append((first + index, times[index]))
        rows, times = map(np.concatenate, zip(*found, strict=True))
        return rows, times


def _positions(source: TableFiles, names: Sequence[str]) -> list[int]:
    positions = all_column_positions(source.names)
    folded = {name.casefold(): position for name, position in positions.items()}
    return [positions.get(name, folded[name.casefold()]) for name in names if name and name.casefold() in folded]


def _times(part: TableFiles, windowing: Windowing, conventions: TableConventions) -> Array:
    positions = _positions(part, (windowing.time, windowing.time_partner))
    kind: ColumnKind | None = "time" if windowing.time_partner or conventions.time_format else None
    kinds: dict[int, ColumnKind | None] = dict.fromkeys(positions, kind)
    columns = part.read(kinds, conventions).columns.values()
    return np.asarray(np.sum([numbers_as_times(column, windowing)[0].values for column in columns], 0))


def _latest(times: Array, keys: list[Array], reach: float, count: int = 0) -> Array:
    """Among the rows with the same keys, choose the last, `count` before it, and those from just beyond `reach` on."""
    order = np.lexsort([times, *keys])
    is_last = np.append(np.any([np.diff(key[order]) for key in keys or [0 * order]], 0), True)
    times = times[order]
    last = np.flatnonzero(is_last)[is_last.cumsum() - is_last]
    is_recent = times > times[last] - reach
    is_kept = np.empty_like(is_last)
    is_kept[order] = (last - np.arange(len(last)) <= count) | np.roll(is_recent, -1)
    return is_kept
