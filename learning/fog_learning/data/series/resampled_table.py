"""Resample the readings of a file, by the rules of `resampling`, into a table with one row for each period."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from fog_common.wire.data.windows import Windowing
from fog_learning.array_type import Array
from fog_learning.data.arrays import check_fits_in_memory
from fog_learning.data.base import DataError
from fog_learning.data.series.long_table import Readings
from fog_learning.data.series.resampling import overdue_rows, resample_series, rows_with_readings
from fog_learning.data.series.timeline import (
    HOUR_S,
    format_duration,
    round_period,
    undo_clock_changes,
    without_skipped_hours,
)
from fog_learning.data.tables.column_roles import format_column_names
from fog_learning.data.tables.counters import oldest_first
from fog_learning.data.tables.reader import Column, Table

MAX_RESAMPLED_ROWS: Final = 20_000_000
_STUCK_INTERVALS: Final = 100
"""A quantity that is held for this many of its usual intervals may come from a dead sensor."""


@dataclass(frozen=True, slots=True)
class ResampledTable:
    """The rows at the fixed period, sorted by group and time."""

    time: Column
    steady_time: Column
    """The same, but without going back at the end of summer time."""
    group: Column | None
    columns: dict[str, Column]
    is_read: dict[str, Array]
    """For each quantity, the mask of the rows whose value is new."""
    period: float
    warnings: list[str]
    notes: list[str]


@dataclass(frozen=True, slots=True)
class _Timeline:
    """The time and the group of each row of the file, and each row's rank in the order of both."""

    times: Array
    groups: Array
    ranks: Array

    def intervals(self, rows: Array) -> Array:
        """Return the times between consecutive readings of one group."""
        rows = rows[np.argsort(self.ranks[rows], kind="stable")]
        return np.diff(self.times[rows])[np.diff(self.groups[rows]) == 0]


def resample_table(
    location: object,
    table: Table,
    time: Column,
    group: Column | None,
    readings: Mapping[str, Readings],
    features: int,
    windowing: Windowing,
    bad: Mapping[str, Array],
    keeps_missing: bool,
) -> ResampledTable:
    """Resample the `readings`, of which the first `features` are averaged and a further one is the label.

    Without `windowing.period`, the period is that of the quantity with the most readings, rounded. `bad` has the mask of
    the table's rows in which a quantity is missing because of its quality. With `keeps_missing`, so is one that is
    overdue, unless the job says that readings may pause.

    Raises:
        DataError: The period cannot be measured, or the rows would not fit into memory.
    """
    groups = np.zeros(table.rows, np.int64) if group is None else group.values.astype(np.int64)
    has_time_and_group = ~time.missing & (groups >= 0)
    rows = np.flatnonzero(has_time_and_group)
    rows = rows[np.argsort(groups[rows], kind="stable")]
    rows = rows[oldest_first(time.values[rows])]
    quantities = np.zeros(table.rows, np.int64)
    for number, found in enumerate([*readings.values()][:features] if windowing.quantity else (), 1):
        quantities[found.rows] = number
    is_used = has_time_and_group & ((quantities > 0) | (not windowing.quantity))
    follows_clock = time.is_local and windowing.period <= HOUR_S  # longer rows stay aligned with the local day
    changes = undo_clock_changes(table, time, np.where(is_used & follows_clock, groups, -1), quantities)
    changes = without_skipped_hours(changes) if follows_clock else changes
    time = replace(time, values=changes.times)
    ranks = np.zeros(table.rows, np.int64)
    ranks[rows[np.lexsort((time.values[rows], groups[rows]))]] = np.arange(len(rows))
    timeline = _Timeline(time.values, groups, ranks)
    readings = {name: found.where(has_time_and_group[found.rows]) for name, found in readings.items()}
    feature_rows = {name: found.rows[~found.column.missing] for name, found in list(readings.items())[:features]}
    intervals = {name: timeline.intervals(quantity_rows) for name, quantity_rows in feature_rows.items()}
    period = windowing.period or _busiest_period(location, intervals, time)
    gap = max(period, windowing.with_period(period).longest_silence)
    _check_size(location, timeline, rows, period, gap, len(readings))
    readings |= {
        name: _with_outages(timeline, readings[name], mask, period) for name, mask in bad.items() if mask.any()
    }
    finds_overdue = keeps_missing and not (windowing.gap or windowing.changes_only)
    ticks, row_groups, values, is_read = _resample(timeline, [*readings.values()], features, period, gap, finds_overdue)
    columns = {name: _to_column(found.column, values[:, index]) for index, (name, found) in enumerate(readings.items())}
    chosen = "" if windowing.period else "; data.windows.period sets another"
    notes = [
        f"{location}: the readings are resampled to a row every {format_duration(period, time)}{chosen}",
        *changes.notes,
    ]
    warnings = _stuck_warnings(location, timeline, feature_rows, intervals, gap)
    repeats = max((found == 0 for found in intervals.values()), key=np.count_nonzero)
    if repeats.any():
        note = f"{location}: up to {repeats.sum()} readings of a quantity repeat a time, where only the last one counts"
        if repeats.mean() > 0.1:
            warnings.append(
                f"{note}; check that the time has its date, and if the table holds several series, "
                "name their column in data.windows.group or data.windows.quantity"
            )
        else:
            notes.append(note)
    return ResampledTable(
        replace(time, values=changes.on_the_clock(ticks * period, row_groups, groups)),
        replace(time, values=ticks * period),
        None if group is None else replace(group, values=row_groups),
        columns,
        dict(zip(readings, is_read.T, strict=True)),
        period,
        warnings,
        notes,
    )


def _with_outages(timeline: _Timeline, readings: Readings, is_bad: Array, period: float) -> Readings:
    """Make the bad readings infinite that last for more than two rows. Holding a value would look like a stuck sensor."""
    order = np.argsort(timeline.ranks[readings.rows], kind="stable")
    rows, values = readings.rows[order], readings.column.values[order]
    good = rows[~np.isnan(values)]
    following = np.searchsorted(timeline.ranks[good], timeline.ranks[rows])
    # The entry -1 is for a reading before the first good one, or after the last.
    groups, times = np.append(timeline.groups[good], -1), np.append(timeline.times[good], np.inf)
    is_over_soon = (groups[following] == timeline.groups[rows]) & (
        times[following] - timeline.times[rows] < 2.5 * period
    )
    is_outage = is_bad[rows] & (groups[following - 1] == timeline.groups[rows]) & ~is_over_soon
    return Readings(rows, Column("number", np.where(is_outage, np.inf, values)))


def _busiest_period(location: object, intervals: Mapping[str, Array], time: Column) -> float:
    busiest = max((found[found > 0] for found in intervals.values()), key=len)
    if not len(busiest):
        raise DataError(
            f"{location}: no quantity has readings at two times; give more rows",
            "no quantity has readings at two times; give more rows",
        )
    return round_period(float(np.median(busiest)), time)


def _check_size(location: object, timeline: _Timeline, rows: Array, period: float, gap: float, columns: int) -> None:
    """Refuse a period at which the rows would be too many, before any is made."""
    intervals = timeline.intervals(rows)
    long_silences = np.count_nonzero(intervals > gap)
    row_count = np.minimum(intervals, gap).sum() / period + long_silences
    largest_tick = np.abs(timeline.times[rows]).max(initial=0) / period
    remedy = "raise data.windows.period, or use fewer rows"
    if row_count > MAX_RESAMPLED_ROWS or largest_tick > 2**48:  # beyond that, float64 blurs the times of the rows
        raise DataError(
            f"{location}: the period of {period:g} is too short for these times, "
            f"or gives more than {MAX_RESAMPLED_ROWS:,} rows; {remedy}",
            f"the period is too short for the table; {remedy}",
        )
    # Ordering the rows afterwards takes about ten more arrays of their length.
    check_fits_in_memory(f"{location}, once resampled,", int(row_count) * 8 * (2 * columns + 10), remedy=remedy)


def _resample(
    timeline: _Timeline, readings: list[Readings], features: int, period: float, gap: float, finds_overdue: bool
) -> tuple[Array, ...]:
    """Return each new row's multiple of the period, its group, its values, and which of them are new."""
    ordered = []
    for found in readings:
        order = np.argsort(timeline.ranks[found.rows], kind="stable")
        rows = found.rows[order]
        values = np.where(found.column.missing, np.nan, found.column.values)[order]
        ordered.append((timeline.groups[rows], timeline.times[rows], values))
    empty = np.zeros((0, len(readings)))
    parts = [(np.zeros(0, np.int64), np.zeros(0, np.int64), empty, empty.astype(bool))]
    for group in np.flatnonzero(np.bincount(np.concatenate([groups for groups, _, _ in ordered]))).tolist():
        quantities = []
        for groups, times, values in ordered:
            of_group = slice(*np.searchsorted(groups, [group, group + 1]))
            quantities.append((times[of_group], values[of_group]))
        ticks, row_values = resample_series(quantities, features, period, gap)
        for column, quantity in zip(row_values.T, quantities[: features * finds_overdue], strict=False):
            column[overdue_rows(ticks, *quantity, period) & np.isfinite(column)] = np.nan
        is_read = np.stack([rows_with_readings(ticks, *quantity, period) for quantity in quantities], 1)
        parts.append((ticks, np.full(len(ticks), group), row_values, is_read))
    return tuple(map(np.concatenate, zip(*parts, strict=True)))


def _to_column(original: Column, values: Array) -> Column:
    if original.kind != "word":
        return Column("number", values)
    codes = np.nan_to_num(values, nan=-1).astype(np.int32)
    return replace(original, values=codes)


def _stuck_warnings(
    location: object, timeline: _Timeline, rows: Mapping[str, Array], intervals: Mapping[str, Array], gap: float
) -> list[str]:
    """Name the quantities that used to report regularly, but fall silent long before the others."""
    end = max((timeline.times[found].max() for found in rows.values() if len(found)), default=0.0)
    stuck = [
        repr(name)
        for name, found in intervals.items()
        if len(found) >= 20
        and end - timeline.times[rows[name]].max() > max(gap, _STUCK_INTERVALS * np.median(found), 2 * found.max())
    ]
    if not stuck:
        return []
    return [
        f"{location}: the readings of {format_column_names(stuck, 3)} end long before the others; "
        "if a sensor is dead, leave it out with data.ignore"
    ]


def lost_row_warnings(location: object, columns: Mapping[str, Column]) -> list[str]:
    """Name the quantities that lack a value in more than a tenth of the rows."""
    sparse = [repr(name) for name, column in columns.items() if 10 * column.missing.sum() > len(column.values)]
    if not sparse:
        return []
    return [
        f"{location}: many rows have no value of {format_column_names(sparse, 3)}; "
        "to use these rows, leave the quantity out with data.ignore, or raise data.windows.gap"
    ]
