"""Reads a log of any length and order in slices of time, which together give the rows of the whole log.

The texts wait in a temporary file. Each slice is read like a log of its own, with the rows from before it that its
first ones depend on: the last of each series, and for resampling the latest readings of each quantity.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from math import ceil, inf
from tempfile import SpooledTemporaryFile
from typing import Any, Final, TypeVar

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.windows import Windowing
from fog_learning.data.base import LoadOptions
from fog_learning.data.series.columns import SeriesColumns, read_open_series
from fog_learning.data.series.machines import MAX_DISORDER, Array, GroupRows, rows_by_group
from fog_learning.data.series.time_column import numbers_as_times
from fog_learning.data.series.timeline import HOUR_S
from fog_learning.data.tables.column_roles import all_column_positions
from fog_learning.data.tables.reader import TableFiles
from fog_learning.data.tables.reader.parts import HeldRows
from fog_learning.data.tables.reader.source import Batch, ReadReport

T = TypeVar("T")
SLICE_VALUES: Final = 400_000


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


class _Texts:
    """All rows of a table as they are written, numbered from 0."""

    def __init__(self, source: TableFiles, shelf: Shelf, on_rows: Callable[[int], None]) -> None:
        self.starts = [0]
        """The first row of each batch, and the number of all rows."""
        self._source = replace(next(source.parts()), _sources=source._sources)  # a part knows the order of its dates
        self._batches: list[tuple[int, Callable[[], Batch]]] = []
        self._endings: list[tuple[int, ReadReport]] = []
        for number, (file, _) in enumerate(source._sources):
            report = ReadReport(is_whole_file=False)
            for batch in file.batches(range(len(file.names)), report):
                self._batches.append((number, shelf.put(batch)))
                self.starts.append(self.starts[-1] + len(batch.lines))
                on_rows(self.starts[-1])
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


def time_slices(
    source: TableFiles, options: LoadOptions, windowing: Windowing, report: Callable[[float, float], None]
) -> Iterator[tuple[SeriesColumns, list[GroupRows]]]:
    """Yield each slice, and the rows that it adds to each group. Their `runs` go on from those of the slice before.

    A slice's `rows` counts only what it adds. `report` gets how many rows are done, and of how many.
    Raises DataError also for what only the whole log settles, such as its rate.
    """
    lines = sum(size.rows for file, positions in source._sources for size in file.measure(positions))
    with Shelf(1) as shelf:
        texts = _Texts(source, shelf, lambda rows: report(rows // 4, lines))
        total, size = texts.starts[-1], max(1, SLICE_VALUES // len(source.names))
        spread = np.add.outer(np.linspace(0, total - 2000, 8, dtype=int), np.arange(2000))
        sample = texts.take(np.unique(spread.clip(0, total - 1)))
        windowing = read_open_series(sample, options, windowing, "prediction", keeps_missing=True).windowing
        conventions = options.conventions or TableConventions()
        order = _TimeOrder(texts, shelf, _times_reader(sample, windowing, conventions), max(1, size // 64))
        naming = _positions(source, (windowing.group, *windowing.quantity))
        reach = windowing.resampled * (windowing.longest_silence + 4 * windowing.period)
        rows, times, start, done = np.zeros(0, int), np.zeros(0), -inf, 0
        last_rows: dict[str, tuple[float, int]] = {}
        for end in order.ends(ceil(total / size)):
            new_rows, new_times = order.between(start, end)
            rows, index = np.unique(np.append(rows, new_rows), return_index=True)
            part, times = texts.take(rows), np.append(times, new_times)[index]
            columns = read_open_series(part, options, windowing, "prediction", keeps_missing=True)
            added = []
            for found in rows_by_group(columns, options.features):
                if not windowing.time:
                    found.times[:] = rows[found.rows] + 1
                last_time, last_run = last_rows.get(found.group, (-inf, 0))
                # The last row that resampling gives may yet get more readings.
                is_new = (found.times > last_time) & (found.times < end - windowing.resampled * windowing.period)
                if is_new.any():
                    runs = last_run + (np.diff(found.runs, prepend=-1) != 0)[is_new].cumsum()
                    added.append(found.take(is_new)._replace(runs=runs))
                    last_rows[found.group] = added[-1].times.max(), runs[-1]
            count = sum(len(found.rows) for found in added) if windowing.resampled else len(new_rows)
            yield replace(columns, rows=count), added
            words = [column.values for column in part.read(dict.fromkeys(naming, "word")).columns.values()]
            is_kept = _latest(times, words if windowing.group else [np.zeros(len(rows), int), *words], reach)
            rows, times, start, done = rows[is_kept], times[is_kept], end, done + len(new_rows)
            report((total + 3 * done) // 4, total)


class _TimeOrder:
    """Finds rows by their times. Those without one come first."""

    def __init__(
        self, texts: _Texts, shelf: Shelf, times_of: Callable[[TableFiles], Array] | None, stride: int
    ) -> None:
        self._batches, self._samples, self._repeated_hours = [], [], []
        before = np.zeros(0)
        for first, end in zip(texts.starts, texts.starts[1:], strict=False):
            if len(rows := np.arange(first, end)):
                times = np.nan_to_num(times_of(texts.take(rows)) if times_of else rows + 1.0, nan=-1e300)
                self._batches.append((first, times.min(), times.max(), shelf.put(times)))
                self._samples.append(times[-first % stride :: stride].copy())
                before = np.append(before[-1:], times)
                steps = np.diff(before)
                back = np.flatnonzero(steps * np.sign(np.sign(steps).sum()) < -HOUR_S / 3)
                if len(back) <= 1 + MAX_DISORDER * len(steps):
                    self._repeated_hours += [sorted(before[at : at + 2]) for at in back if abs(steps[at]) <= HOUR_S]

    def ends(self, count: int) -> list[float]:
        """Return the ends of up to `count` equal slices. None lies in an hour that a clock repeats."""
        times = np.concatenate(self._samples)
        ends = np.unique(np.quantile(times, np.arange(1, count) / count, method="lower"))
        for low, high in self._repeated_hours:
            ends = ends[abs(ends - (low + high) / 2) > HOUR_S]
        return [*ends[ends > times.min()].tolist(), inf]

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
    return [positions[name] if name in positions else folded[name.casefold()] for name in names if name]


def _times_reader(
    sample: TableFiles, windowing: Windowing, conventions: TableConventions
) -> Callable[[TableFiles], Array] | None:
    if not (positions := _positions(sample, (windowing.time, windowing.time_partner))):
        return None
    is_time = windowing.time_partner or conventions.time_format
    kind = "time" if is_time else sample.read({positions[0]: None}, conventions).columns[positions[0]].kind

    def times_of(part: TableFiles) -> Array:
        columns = part.read(dict.fromkeys(positions, kind), conventions).columns.values()
        return np.sum([numbers_as_times(column, windowing)[0].values for column in columns], 0)

    return times_of


def _latest(times: Array, words: list[Array], reach: float) -> Array:
    """Return the mask of each group's rows within `reach` of its last, and of the last older row with the same words."""
    groups = words[0]
    last_times = np.full(groups.max() + 2, -inf)
    np.maximum.at(last_times, groups, times)
    is_kept = np.asarray(times > last_times[groups] - reach)
    older = np.flatnonzero(~is_kept)
    older = older[np.lexsort([each[older] for each in (times, *words)])]
    is_kept[older[np.any([np.diff(each[older], append=-2) for each in words], 0)]] = True
    return is_kept
