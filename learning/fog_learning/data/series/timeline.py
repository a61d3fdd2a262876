"""Order the rows of a table as time series, and find their gaps and the positions of windows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import floor, log10
from typing import Final, NamedTuple

import numpy as np

from fog_common.disclosure import Problem
from fog_common.wire.data.windows import GAP_PERIODS, MAX_PERIOD_RATIO, Windowing, is_same_rate
from fog_learning.array_type import Array
from fog_learning.data.base import DataError
from fog_learning.data.labels import natural_sort_key
from fog_learning.data.tables.counters import oldest_first
from fog_learning.data.tables.reader import Column, Table

HOUR_S: Final = 3600
DAY_S: Final = 86_400
_CLOCK_CHANGE_MONTHS: Final = (3, 4, 9, 10, 11)
"""The months in which summer time may begin or end, in either hemisphere."""
_ROUND_PERIODS_S: Final = (
    1,
    2,
    5,
    10,
    15,
    30,
    60,
    120,
    300,
    600,
    900,
    1800,
    3600,
    7200,
    10_800,
    21_600,
    43_200,
    86_400,
)
DOCS_HINT: Final = "see `fogctl docs time-series`"


@dataclass(frozen=True, slots=True)
class Series:
    """The rows of a table, sorted by group and then by time. Positions refer to that order.

    A group is one series, such as one sensor's. A run is a stretch of a group's rows without a gap.
    """

    rows: Array
    """The table row at each position."""
    groups: Array
    """The group index at each position."""
    runs: Array
    """The first position and the exclusive end of each run, with shape (runs, 2)."""
    period: float
    """The usual time between consecutive rows, or 0 if it was not measured."""
    notes: tuple[str, ...]

    def window_starts(self, width: int, step: int, include_last: bool = False) -> tuple[Array, Array]:
        """Return the first position of each window of `width` rows, and the end of the run that it lies in.

        Windows begin `step` rows apart. With `include_last`, the last row of each run also ends a window, even if
        `step` would skip it.
        """
        first, end = self.runs[self.runs[:, 1] - self.runs[:, 0] >= width].T
        spare_rows = end - first - width
        steps_per_run = (spare_rows + step - 1) // step if include_last else spare_rows // step
        counts = steps_per_run + 1
        # Number the windows of each run from 0.
        window_index = np.arange(counts.sum()) - np.repeat(counts.cumsum() - counts, counts)
        ends = np.repeat(end, counts)
        return np.minimum(np.repeat(first, counts) + window_index * step, ends - width), ends


def build_series(
    location: object, table: Table, time: Column | None, group: Column | None, usable: Array, windowing: Windowing
) -> Series:
    """Put the rows of a table in order, and find the gaps.

    Args:
        location: The name of the table in messages.
        table: The rows. With a time column, a row that repeats another in all columns counts once.
        time: The column that `windowing.time` names.
        group: The column that `windowing.group` names.
        usable: A boolean per row. An unusable row leaves a gap.
        windowing: The settings. If they have a `period`, the rows must come at that rate.

    Raises:
        DataError: Two different rows of a group have the same time, or the rows come at another rate.
    """
    has_time_and_group = np.ones(table.rows, bool)
    for column in filter(None, (time, group)):
        has_time_and_group &= ~column.missing
    rows = np.flatnonzero(has_time_and_group)
    notes = []
    groups = np.zeros(table.rows, np.int64) if group is None else _group_ranks(group.words)[group.values]
    rows = rows[np.argsort(groups[rows], kind="stable")]
    if time is not None:
        original_time = time
        changes = undo_clock_changes(table, time, groups)
        time = replace(time, values=changes.times)
        notes += changes.notes
        rows = rows[np.lexsort((time.values[rows], groups[rows]))]
        out_of_order = (np.diff(rows) < 0) & (np.diff(groups[rows]) == 0)
        if out_of_order.any():
            notes.append(
                f"{table.locate_row(int(rows[out_of_order.argmax()]))} is out of order; "
                f"the rows are sorted by {windowing.time}"
            )
        unique_rows = _drop_duplicate_rows(table, rows, groups[rows], time, original_time, windowing)
        if len(unique_rows) < len(rows):
            notes.append(
                f"{location}: {len(rows) - len(unique_rows)} of {len(rows)} rows repeat another row and are left out"
            )
        rows = unique_rows
    contiguous = np.diff(groups[rows]) == 0  # for each pair of neighbouring rows, whether they are in one run
    period = 0.0
    if time is not None:
        time_deltas = np.diff(time.values[rows])
        is_rate_known = windowing.gap or windowing.resampled
        measured_period = 0.0 if is_rate_known else measure_period(time_deltas[contiguous])
        if not is_same_rate(measured_period, windowing.period) and len(rows) >= windowing.length:
            raise DataError(
                f"{location} has a row every {format_duration(measured_period, time)}, "
                f"but the model was trained on one every {format_duration(windowing.period, time)}; "
                f"give it rows at that rate, with {windowing.time} in the same unit"
            )
        period = windowing.period or measured_period
        contiguous &= time_deltas <= windowing.with_period(period).longest_row_distance
    else:
        contiguous &= np.diff(np.cumsum(~has_time_and_group)[rows]) == 0  # a row without a group might belong to any
    contiguous &= usable[rows[1:]] & usable[rows[:-1]]
    edges = np.concatenate([[0], np.flatnonzero(~contiguous) + 1, [len(rows)]])
    runs = (
        np.stack([edges[:-1], edges[1:]], axis=1)[usable[rows[edges[:-1]]]] if len(rows) else np.empty((0, 2), np.int64)
    )
    if time is not None and period:
        # Check only the runs that hold a window, and have enough rows to measure a rate.
        long_runs = runs[runs[:, 1] - runs[:, 0] >= max(windowing.length, 10)]
        _check_rate(table, rows, long_runs, time, period)
    return Series(rows, groups[rows], runs, period, tuple(notes))


def format_time(time: Column, row: int) -> str:
    """Write the time of a row: a timestamp as ISO 8601, in UTC unless it is local, and a number as it is."""
    value = float(time.values[row])
    if time.kind != "time":  # the column holds plain numbers, not timestamps
        return str(int(value)) if value.is_integer() else repr(value)
    return str(np.datetime64(round(value * 1e6), "us")).removesuffix("000").removesuffix(".000") + "Z" * (
        not time.is_local
    )


def _group_ranks(group_names: Sequence[str]) -> Array:
    """Number the groups by name, so that the order of the file does not matter. The last entry is for a missing one."""
    rank = {word: index for index, word in enumerate(sorted(group_names, key=natural_sort_key))}
    return np.array([*map(rank.__getitem__, group_names), -1], np.int64)


class ClockChanges(NamedTuple):
    """The times of a table as if its clock had never been put back."""

    times: Array
    shifts: Array
    """What has been added to each of them."""
    notes: list[str]

    def on_the_clock(self, times: Array, groups: Array, table_groups: Array) -> Array:
        """Return what the clock showed at such times, which is told by the group's latest row."""
        shown = times.copy()
        for group in np.unique(table_groups[self.shifts != 0]):
            rows = np.flatnonzero((table_groups == group) & ~np.isnan(self.times))
            rows = rows[np.argsort(self.times[rows])]
            latest = np.searchsorted(self.times[rows], times[groups == group], "right") - 1
            shown[groups == group] -= self.shifts[rows[latest.clip(0)]]
        return shown


def undo_clock_changes(table: Table, time: Column, groups: Array, quantities: Array | int = 0) -> ClockChanges:
    """Undo the backward jump of a local clock at the end of summer time. Rows of the group -1 are not looked at.

    Sorting would otherwise interleave the two repeated hours. Only the file's order tells them apart, so the rows of
    each quantity must otherwise be in order, oldest or newest first. If they are sorted by the clock, the second of
    two rows with one time is the later.
    """
    changes = ClockChanges(time.values, np.zeros(table.rows, np.int32), [])
    rows = np.flatnonzero((groups >= 0) & ~time.missing)
    if time.kind != "time" or len(rows) < 2:
        return changes
    series = groups * (np.max(quantities) + 1) + quantities
    rows = rows[np.argsort(series[rows], kind="stable")]
    rows = rows[oldest_first(time.values[rows])]
    times, series = time.values[rows], series[rows]
    steps = np.where(np.diff(series) == 0, np.diff(times), np.nan)
    if not (steps > 0).any():
        return changes
    period = float(np.median(steps[steps > 0]))
    is_night = is_night_of_change(times[1:])
    is_hour_short = abs(steps + HOUR_S - period) <= HOUR_S / 12  # within five minutes
    is_jump = is_night & (steps > -HOUR_S) & ((steps < 0) | (is_hour_short & (steps != 0)))
    # A step back by just an hour in the middle of a log counts on whatever date.
    is_jump |= (steps < 0) & (abs(steps + HOUR_S - period) <= period / 2) & (times[1:] > times[0])
    # Two rows that have changed places make a long step, a step back, and a long one again.
    is_double = abs(steps - 2 * period) <= period / 4
    is_jump[1:-1] &= ~(is_double[:-2] & is_double[2:] & (abs(steps[1:-1] + period) <= period / 4))
    if disorder := np.count_nonzero((steps < 0) & ~is_jump):
        is_jump &= is_hour_short & (100 * disorder < len(steps))
    is_twin = is_night & (steps == 0) & (2 * np.count_nonzero(is_night & (steps == 0)) > np.count_nonzero(steps == 0))
    places = np.flatnonzero(is_jump | is_twin) + 1
    days = times[places] // DAY_S
    for day in np.unique(days):
        found = places[days == day]
        jumps, first, last = found[is_jump[found - 1]], times[found].min(), times[found - 1].max()
        repeated = np.flatnonzero((times >= first) & (times <= last))
        repeated = repeated[np.lexsort((times[repeated], series[repeated]))]
        pairs = np.flatnonzero((np.diff(times[repeated]) == 0) & (np.diff(series[repeated]) == 0))
        are_copies = len(pairs) and not _rows_differ(table, rows[repeated[pairs]], rows[repeated[pairs + 1]]).any()
        if are_copies or not (len(jumps) or abs(last - first + period - HOUR_S) <= HOUR_S / 12):
            continue
        is_later = (time.values > last) & np.isin(groups, groups[rows[found]])
        is_later[rows[jumps if len(jumps) else found]] = True
        for place in jumps.tolist():
            is_later[rows[place:][series[place:] == series[place]]] = True
        changes = ClockChanges(changes.times + HOUR_S * is_later, changes.shifts + HOUR_S * is_later, changes.notes)
        row = int(rows[found].min())
        changes.notes.append(
            f"{table.locate_row(row)}: the clock goes back by an hour, as when summer time ends, "
            f"so the hour from {format_time(time, row)!r} is repeated; the rows keep their order"
        )
    return changes


def without_skipped_hours(changes: ClockChanges) -> ClockChanges:
    """Close the hour that a local clock skips in spring, into which resampling would hold the last readings."""
    times = np.unique(changes.times[~np.isnan(changes.times)])
    steps = np.diff(times)
    if not len(steps):
        return changes
    is_skip = (
        (steps > HOUR_S) & (abs(steps - HOUR_S - np.median(steps)) <= HOUR_S / 12) & is_night_of_change(times[:-1])
    )
    shifts = HOUR_S * np.searchsorted(times[:-1][is_skip], changes.times)
    return ClockChanges(changes.times - shifts, changes.shifts - shifts, changes.notes)


def is_night_of_change(times: Array) -> Array:
    """Clocks change on a Sunday before 04:00, and only in certain months. 1970 began on a Thursday."""
    is_night = (times - 3 * DAY_S) % (7 * DAY_S) < 4 * HOUR_S
    months = times[is_night].astype("datetime64[s]").astype("datetime64[M]").astype(int) % 12 + 1
    is_night[is_night] = np.isin(months, _CLOCK_CHANGE_MONTHS)
    return np.asarray(is_night)


def _rows_differ(table: Table, one: Array, other: Array) -> Array:
    """Return for each pair of rows whether any column differs."""
    differ = np.zeros(len(one), bool)
    for column in table.columns.values():
        differ |= (column.values[one] != column.values[other]) & ~(column.missing[one] & column.missing[other])
    return differ


def _drop_duplicate_rows(
    table: Table, rows: Array, groups: Array, time: Column, original_time: Column, windowing: Windowing
) -> Array:
    """Drop the sorted rows that repeat their predecessor. Raise `DataError` if two share a time but differ.

    `original_time` holds the times as written in the file, for the error message.
    """
    repeated = np.flatnonzero((np.diff(time.values[rows]) == 0) & (np.diff(groups) == 0))
    one, other = rows[repeated], rows[repeated + 1]
    differ = _rows_differ(table, one, other)
    if differ.any():
        first, second = int(one[differ.argmax()]), int(other[differ.argmax()])
        hint = ""
        if time.kind == "time" and np.abs(time.values[rows]).max() <= 48 * HOUR_S:
            hint += "the column has no date, and no other column holds one; "
        if not windowing.group:
            hint += "if the table holds several series, name their column with data.windows.group or quantity; "
        if time.kind == "time":
            hint += "if the clock was put back, write the times in UTC or with their offset; "
        raise DataError(
            Problem(
                f"{table.locate_row(second)}: {windowing.time} is {format_time(original_time, second)} as in "
                f"{table.locate_row(first)}, but the values differ; {hint}if the clock is coarser than the rows, "
                "leave data.windows.time out and ignore the column; "
                f"to let the last of such rows count, set data.windows.period; {DOCS_HINT}",
                f"two different rows have the same time in column {windowing.time}; "
                "if the table holds several series, set data.windows.group, and otherwise data.windows.period",
            ),
        )
    return np.delete(rows, repeated + 1)


def measure_period(steps: Array) -> float:
    """Return the mean of `steps`, the times between neighbouring rows, without the gaps."""
    if not len(steps):
        return 0.0
    median_delta = np.quantile(steps, 0.5, method="lower")
    return float(steps[abs(steps - median_delta) <= (GAP_PERIODS - 1) * median_delta].mean())


def round_period(period: float, time: Column) -> float:
    """Return the nearest period that a person would choose, so that nodes with similar rates agree on one."""
    if time.kind == "time" and 1 <= period <= _ROUND_PERIODS_S[-1]:
        choices = list(map(float, _ROUND_PERIODS_S))
    elif time.kind == "time" and period > 1:
        return round(period / _ROUND_PERIODS_S[-1]) * float(_ROUND_PERIODS_S[-1])  # whole days
    else:
        choices = [float(f"{digit}e{floor(log10(period))}") for digit in (1, 2, 5, 10)]
    return min(choices, key=lambda choice: abs(log10(choice / period)))


def _check_rate(table: Table, rows: Array, runs: Array, time: Column, period: float) -> None:
    """Raise DataError for a run whose windows would be much shorter or longer in time than the others."""
    first, last = rows[runs[:, 0]], rows[runs[:, 1] - 1]
    run_periods = (time.values[last] - time.values[first]) / (runs[:, 1] - 1 - runs[:, 0])
    is_off_rate = (run_periods * MAX_PERIOD_RATIO < period) | (run_periods > period * MAX_PERIOD_RATIO)
    if is_off_rate.any():
        raise DataError(
            f"{table.locate_row(int(first[is_off_rate.argmax()]))}: "
            f"from here on there is a row every {format_duration(run_periods[is_off_rate.argmax()], time)}, "
            f"but usually one every {format_duration(period, time)}; "
            "train with data.windows.period to resample the rows to one rate",
            "the rate of the rows changes; train with data.windows.period to resample them to one rate",
        )


def format_duration(duration: float, time: Column) -> str:
    return f"{duration:.4g}{' s' if time.kind == 'time' else ''}"
