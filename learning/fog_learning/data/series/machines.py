"""Reads a time series machine by machine, and a long one in parts, so that memory does not grow with its length."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from fog_common.disclosure import public
from fog_common.wire.data.name_words import names_recordings, split_words
from fog_common.wire.data.recorded_tables import is_recorded_table, machine_of_series
from fog_common.wire.data.windows import Windowing
from fog_learning.array_type import Array
from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.labels import natural_sort_key
from fog_learning.data.series.columns import NoUsableRowsError, Purpose, SeriesColumns, open_series, read_open_series
from fog_learning.data.series.quality import MAX_MARKS, MarkTallies
from fog_learning.data.series.resampling import RHYTHM_READINGS, overdue_rows
from fog_learning.data.tables.dataset import table_conventions
from fog_learning.data.tables.long_layout import quantity_columns
from fog_learning.data.tables.reader import TableFiles

MAX_DISORDER: Final = 0.01
"""The share of a log's rows that may be out of order."""


class GroupRows(NamedTuple):
    """The rows of one group, in the order of their times."""

    group: str
    machine: str
    rows: Array
    """Their numbers in `SeriesColumns`."""
    times: Array
    values: Array
    """With the shape (rows, features), and NaN where one is missing."""
    runs: Array
    """A number that changes at each gap."""

    def take(self, index: Array) -> GroupRows:
        return GroupRows(*self[:2], *(each[index] for each in self[2:]))

    def followed_by(self, later: GroupRows) -> GroupRows:
        return GroupRows(*self[:2], *map(np.concatenate, zip(self[2:], later[2:], strict=True)))

    def window_ends(self, length: int, step: int, needed: Array) -> Array:
        """Return the last row of each window. As in serving, windows begin anew after a row that lacks a needed value."""
        index = np.arange(len(self.times))
        is_complete = ~np.asarray(np.isnan(self.values[:, needed]).any(1))
        begins_run = np.append(True, (np.diff(self.runs) != 0) | ~is_complete[:-1])
        spare_rows = index - np.maximum.accumulate(index * begins_run) + 1 - length
        return np.flatnonzero(is_complete & (spare_rows >= 0) & (spare_rows % step == 0))

    def windows(self, ends: Array, length: int) -> Array:
        return np.asarray(np.lib.stride_tricks.sliding_window_view(self.values, length, axis=0)[ends - length + 1])


def machine_of_group(group: str, windowing: Windowing) -> str:
    if windowing.is_recorded:
        return machine_of_series(group)
    return "" if names_recordings(split_words(windowing.group)) else group


def machine_numbers(columns: SeriesColumns) -> tuple[int, ...]:
    """Return a number for the machine of each of `Series.groups`."""
    groups = sorted(columns.group.words, key=natural_sort_key) if columns.group else ()
    numbers: dict[str, int] = {}
    return tuple(numbers.setdefault(machine_of_group(group, columns.windowing), len(numbers)) for group in groups)


def rows_by_group(columns: SeriesColumns, features: Sequence[str]) -> Iterator[GroupRows]:
    series = columns.series
    runs = np.searchsorted(series.runs[:, 0], np.arange(len(series.rows)), "right")
    for first, end in pairwise([0, *(np.flatnonzero(np.diff(series.groups)) + 1).tolist(), len(series.rows)]):
        rows = series.rows[first:end]
        values = np.full((len(features), len(rows)), np.nan)
        for index, name in enumerate(features):
            if name in columns.features and columns.features[name].kind != "word":
                values[index] = columns.features[name].values[rows]
        group = "" if columns.group is None else columns.group.words[columns.group.values[rows[0]]]
        times = rows + 1.0 if columns.time is None else columns.time.values[rows]
        yield GroupRows(group, machine_of_group(group, columns.windowing), rows, times, values.T, runs[first:end])


class _HeldReadings:
    """Lets the quantities of a group keep their values from the part before, until they have a reading or are overdue."""

    def __init__(self, features: Sequence[str]) -> None:
        self._features = features
        self._last: Array | float = np.nan
        self._readings = defaultdict[str, Array](lambda: np.empty((0, 2)))
        """The latest ones, with their rows counted back from the next part. A part has too few to show a slow timer."""

    def continue_in(self, part: GroupRows, columns: SeriesColumns) -> None:
        np.copyto(part.values, self._last, where=np.logical_and.accumulate(np.isnan(part.values)))
        may_pause, count = columns.windowing.gap or columns.windowing.changes_only, RHYTHM_READINGS + 2
        for name, values in () if may_pause else zip(self._features, part.values.T, strict=True):
            rows = np.flatnonzero(columns.is_read[name][part.rows] if name in columns.is_read else ())
            readings = np.vstack([self._readings[name], np.c_[rows, values[rows]]])
            if len(self._readings[name]):  # from `count` readings on, the part has found overdue rows by itself
                end = rows[count] if len(rows) > count else len(values)
                first = readings[: 2 * count]
                values[:end][overdue_rows(np.arange(end), first[:, 0], first[:, 1], 1)] = np.nan
            self._readings[name] = readings[-count:] - (len(values), 0)
        self._last = part.values[-1].copy()


class MachineReader:
    """Reads a table for training. `first` is its first part, which settles the period."""

    def __init__(self, files: Sequence[Path], options: LoadOptions) -> None:
        assert options.windows is not None
        source = open_series(files, options, options.windows)
        is_in_parts = source.is_large() and _is_log(source, options)
        self._parts = source.parts() if is_in_parts else iter([source])
        self._read = partial(read_open_series, keeps_missing=True, tallies=(tallies := MarkTallies()))
        sampled = None
        if is_in_parts and _needs_sample(source, options.windows):
            with suppress(DataError):  # a part will show the fault
                sample, rows = source.sample()
                sampled = self._read(sample, options, options.windows, "training")
                tallies.scale_to(rows)
        self.first = self._next_part(options, options.windows, "training")
        features = {*self.first.features}
        if sampled and sampled.windowing.quantity and not features >= {*sampled.features}:
            self.first, features = replace(self.first, notes=sampled.notes), features | {*sampled.features}
        self.later_warnings: list[str] = []
        """Those of the further parts, once `groups` has read them."""
        self.features = options.features or tuple(sorted(features, key=natural_sort_key))
        self.conventions = table_conventions(filter(None, [self.first.time]), options)
        self._options = replace(options, features=self.features, conventions=self.conventions)

    def groups(self) -> Iterator[GroupRows]:
        """Yield each group of each part. It can be called once."""
        windowing = self.first.windowing
        columns, earlier_rows = self.first, 0
        held = defaultdict[str, _HeldReadings](lambda: _HeldReadings(self.features))
        while True:
            for found in rows_by_group(columns, self.features):
                if windowing.resampled:
                    held[found.group].continue_in(found, columns)
                yield found if windowing.time else found._replace(times=found.times + earlier_rows)
            earlier_rows += columns.rows
            try:
                columns = self._next_part(self._options, windowing, "testing")
            except NoUsableRowsError:
                return
            self.later_warnings += columns.warnings

    def _next_part(self, options: LoadOptions, windowing: Windowing, purpose: Purpose) -> SeriesColumns:
        """Read the next part that does not lie within an outage."""
        failure = NoUsableRowsError(public("the table has no rows"))
        for part in self._parts:
            try:
                return self._read(part, options, windowing, purpose)
            except NoUsableRowsError as error:
                failure = error
        raise failure


def _needs_sample(source: TableFiles, windowing: Windowing) -> bool:
    """Whether a column may name the quantities or mark bad readings, which the first part need not show in full."""
    others = [position for position, name in enumerate(source.names) if name != windowing.group]
    has_few_values = any(len({*each}) <= MAX_MARKS for each in source.first_texts(others))
    is_long = bool(windowing.quantity or quantity_columns(source.names))
    return (has_few_values or is_long) and not is_recorded_table(source.names)


def _is_log(source: TableFiles, options: LoadOptions) -> bool:
    """Whether the rows follow the time, unlike those of an export that lists one quantity after another."""
    windowing = options.windows
    assert windowing is not None
    if is_recorded_table(source.names) or not windowing.time:
        return True
    if windowing.time not in source.names:
        return False
    naming = [name for name in windowing.quantity or quantity_columns(source.names)[:1] if name in source.names]
    try:
        table = next(source.parts()).read({source.names.index(name): None for name in (windowing.time, *naming)})
    except DataError:  # a later row may settle the order of day and month
        return False
    time, *quantities = table.columns.values()
    steps = np.diff(time.values)
    is_ordered = min((steps < 0).mean(), (steps > 0).mean()) <= MAX_DISORDER
    is_mixed = not quantities or any((np.diff(column.values) != 0).mean() > MAX_DISORDER for column in quantities)
    return bool(is_ordered and is_mixed)
