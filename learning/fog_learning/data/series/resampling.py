"""Turn readings that come at uneven times into rows at a fixed period. Does no I/O.

`Resampler` takes live readings one by one, and `resample_series` all those of a file at once. Both give the same rows:

- Rows lie at the multiples of the period. A row has the mean of each quantity's readings since the row before.
- A quantity without a new reading keeps its last one, since many sensors report only changes.
- Of several readings of a quantity with the same time, the last one counts.
- Once a quantity is reported as missing, its last reading is held for at most `gap`.
- There are no rows while all quantities have been silent for longer than `gap`.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil, inf, isnan, nan
from typing import Final, NamedTuple

import numpy as np

from fog_learning.array_type import Array

_TOLERANCE: Final = 1e-3
"""A time that is late by this share of a period still counts as punctual, since timestamps are rounded."""
RHYTHM_READINGS: Final = 60
"""So many readings show whether a quantity follows a timer."""


class Row(NamedTuple):
    """The values of all quantities at the time `tick * period`, with NaN for those that have none."""

    tick: int
    values: list[float]


class Resampler:
    """Resamples one series, whose readings must come in the order of their times.

    Args:
        period: The time between two rows.
        gap: The longest silence that is bridged.
        features: The number of measured quantities. They are numbered from 0.
        labels: The number of further quantities, which follow those. They are never averaged, and end no silence.
    """

    def __init__(self, period: float, gap: float, features: int, labels: int = 0) -> None:
        self.late_readings = 0
        """The number of readings that came too late for their row."""
        self._period = period
        self._gap = max(gap, period)
        self._features = features
        self._values = [nan] * (features + labels)
        self._times = [-inf] * (features + labels)
        self._expiry_times: dict[int, float] = {}
        self._last_reading_time = -inf
        self._open_tick: int | None = None
        # For each feature with readings in the open row, the sum and the number of all but the last one.
        self._earlier_readings: dict[int, tuple[float, int]] = {}

    def add(self, time: float, quantity: int, value: float) -> list[Row]:
        """Take a reading, which is NaN if it is reported as missing. Return the rows that lie before it."""
        if time < self._times[quantity]:
            self.late_readings += 1
            return []
        tick = self._tick_of(time)
        rows = [] if tick == self._open_tick else self._close_rows_before(tick)
        if isnan(value):
            self._expiry_times.setdefault(quantity, time + self._gap)
            return rows
        if quantity < self._features:
            self._last_reading_time = max(self._last_reading_time, time)
            if tick != self._open_tick:  # its row is gone, but the value is still held from now on
                self.late_readings += 1
            elif quantity not in self._earlier_readings:
                self._earlier_readings[quantity] = (0.0, 0)
            elif time != self._times[quantity]:
                total, count = self._earlier_readings[quantity]
                self._earlier_readings[quantity] = (total + self._values[quantity], count + 1)
        self._values[quantity] = value
        self._times[quantity] = time
        self._expiry_times.pop(quantity, None)
        return rows

    def advance(self, time: float) -> list[Row]:
        """Return the rows that are complete if no reading will come any more with a time before `time`."""
        return self._close_rows_before(self._tick_of(time))

    def completion_time(self, rows: int) -> float:
        """Return the time after which `advance` has given so many more rows. It is infinite if they need a reading."""
        if self._open_tick is None:
            return inf
        tick = self._open_tick + rows - 1
        is_bridged = (tick - _TOLERANCE) * self._period <= self._last_reading_time + self._gap
        return (tick + _TOLERANCE) * self._period if is_bridged else inf

    def finish(self) -> list[Row]:
        """Return the row of the last readings, at the end of a file."""
        return [] if self._open_tick is None else self._close_rows_before(self._open_tick + 1)

    def _tick_of(self, time: float) -> int:
        return ceil(time / self._period - _TOLERANCE)

    def _close_rows_before(self, end_tick: int) -> list[Row]:
        first_tick = end_tick if self._open_tick is None else self._open_tick
        self._open_tick = max(first_tick, end_tick)
        rows = []
        for tick in range(first_tick, end_tick):
            row_time = (tick - _TOLERANCE) * self._period
            if row_time > self._last_reading_time + self._gap:
                break
            values = self._values.copy()
            for quantity, (total, count) in self._earlier_readings.items():
                values[quantity] = (total + values[quantity]) / (count + 1)
            self._earlier_readings.clear()
            for quantity, expiry_time in self._expiry_times.items():
                if row_time > expiry_time:
                    values[quantity] = nan
            rows.append(Row(tick, values))
        return rows


def resample_series(
    quantities: Sequence[tuple[Array, Array]], features: int, period: float, gap: float
) -> tuple[Array, Array]:
    """Return the ticks and the values of the rows. Each quantity comes as its sorted times and its values."""
    gap = max(gap, period)
    reading_times = np.concatenate([times[~np.isnan(values)] for times, values in quantities[:features]])
    if not len(reading_times):
        return np.zeros(0, np.int64), np.zeros((0, len(quantities)))
    reading_times.sort(kind="stable")
    last_tick = max(_ticks_of(times[-1:], period)[0] for times, _ in quantities if len(times))
    # Each reading gives the rows from its own up to that of the next reading, for as long as `gap` allows.
    first_ticks = _ticks_of(reading_times, period)
    counts = np.minimum(np.diff(first_ticks, append=last_tick + 1), gap // period + 2).astype(np.int64)
    ticks = np.repeat(first_ticks - (counts.cumsum() - counts), counts) + np.arange(counts.sum())
    ticks = ticks[(ticks - _TOLERANCE) * period <= np.repeat(reading_times, counts) + gap]
    rows = np.empty((len(ticks), len(quantities)))
    for index, (times, values) in enumerate(quantities):
        rows[:, index] = _values_at(ticks, times, values, period, gap, averages=index < features)
    return ticks, rows


def overdue_rows(ticks: Array, times: Array, values: Array, period: float) -> Array:
    """Return the mask of the rows in which a quantity that follows a timer has missed two readings or more.

    A sensor that reports only changes is regular too, while it rises to its set point or until it falls to 0.
    """
    times, values = times[np.isfinite(values)], values[np.isfinite(values)]
    if len(times) <= RHYTHM_READINGS:
        return np.zeros(len(ticks), bool)
    pauses, steps = np.diff(times), np.diff(values)
    shorter = np.minimum(pauses[1:], pauses[:-1])
    signs = np.stack([abs(np.diff(pauses)) < 0.2 * shorter, steps[1:] * steps[:-1] <= 0]).cumsum(1)
    signs[:, RHYTHM_READINGS:] -= signs[:, :-RHYTHM_READINGS].copy()
    has_timer = (signs[0] > 0.8 * RHYTHM_READINGS) & (signs[1] > 0.1 * RHYTHM_READINGS) & (values[2:] != 0)
    due = np.where(has_timer, times[2:] + 2.5 * np.maximum(shorter, period), inf)
    return np.asarray(ticks * period > np.append(inf, due)[_ticks_of(times[2:], period).searchsorted(ticks, "right")])


def rows_with_readings(ticks: Array, times: Array, values: Array, period: float) -> Array:
    """Return the mask of the rows in which a quantity has a new reading."""
    return np.diff(_ticks_of(times[np.isfinite(values)], period).searchsorted(ticks, "right"), prepend=0) > 0


def _ticks_of(times: Array, period: float) -> Array:
    return np.asarray(np.ceil(times / period - _TOLERANCE), np.int64)


def _values_at(ticks: Array, times: Array, values: Array, period: float, gap: float, averages: bool) -> Array:
    is_missing = np.isnan(values)
    expiry_times = np.append(np.where(is_missing, times + gap, inf)[1:], inf)[: len(times)][~is_missing]
    times, values = times[~is_missing], values[~is_missing]
    reading_ticks = _ticks_of(times, period)
    latest = np.searchsorted(reading_ticks, ticks, "right") - 1
    column = np.append(values, nan)[latest]
    if averages:
        is_last_of_time = np.diff(times, append=inf) > 0
        rows = np.searchsorted(ticks, reading_ticks[is_last_of_time])
        counts = np.bincount(rows, minlength=len(ticks))[: len(ticks)]
        totals = np.bincount(rows, values[is_last_of_time], len(ticks))[: len(ticks)]
        np.divide(totals, counts, out=column, where=counts > 0)
    column[(ticks - _TOLERANCE) * period > np.append(expiry_times, inf)[latest]] = nan
    return np.asarray(column)
