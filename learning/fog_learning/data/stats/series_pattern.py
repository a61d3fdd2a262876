"""Finds out whether the rows of a table are readings that follow each other in time, and of what kind."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

import numpy as np

from fog_common.wire.data.data_stats import MIN_REPORTED_COUNT
from fog_common.wire.data.name_words import (
    may_mark_faults,
    names_recordings,
    names_series,
    split_words,
    suggests_measurement,
)
from fog_common.wire.data.readings import MIN_EPOCH_S
from fog_common.wire.data.recorded_tables import SERIES_COLUMN, is_recorded_table
from fog_common.wire.data.table_patterns import MAX_STEADY_ROWS, ColumnRole, SeriesPattern
from fog_common.wire.types import MAX_ITEMS
from fog_learning.array_type import Array
from fog_learning.data.series.column_matching import split_tags
from fog_learning.data.series.layout import (
    as_numbers,
    changes_as_time_returns,
    find_layout,
    has_repeats,
    is_written_on_change,
    joined,
    names_tags,
    split_by,
    varies_within,
)
from fog_learning.data.series.quality import bad_readings, bad_wide_readings, quality_columns
from fog_learning.data.series.time_column import read_numbers_as_times
from fog_learning.data.series.timeline import DAY_S, HOUR_S, undo_clock_changes
from fog_learning.data.stats.source import MAX_NAME_CHARS, DatasetColumns
from fog_learning.data.tables.counters import counting_features, oldest_first
from fog_learning.data.tables.reader import Column, Table

MAX_EXAMINED_ROWS: Final = 200_000
MAX_EXAMINED_SIGNALS: Final = 32
MAX_GROUP_CANDIDATES: Final = 8
MIN_SERIES_ROWS: Final = 16
MIN_EVEN_SHARE: Final = 0.9
MIN_NEIGHBOUR_CORRELATION: Final = 0.5
MAX_SKIPPED_ROWS: Final = 5
MIN_UNBROKEN_ROWS: Final = 128
STRETCH_ROWS: Final = 32
"""A vibration is what varies within this many rows, apart from a straight line."""
MIN_SWING_SHARE: Final = 0.3
"""The least share of a signal's variance that a vibration has."""
MAX_SWING_CORRELATION: Final = -0.3
"""A vibration is this opposite to itself half a swing later. Noise is not."""
MAX_HALF_SWING_ROWS: Final = 8
MAX_FAST_PERIOD_S: Final = 0.05
"""At such rates, noise that makes up much of a signal counts as a vibration too."""
_NO_TIME: Final = re.compile(r"\b(id|no|nr|num|number|serial|total|count\w*|bytes)\b")


def find_series(source: DatasetColumns, roles: Mapping[str, ColumnRole]) -> SeriesPattern | None:
    """Return the pattern of a time series, or None if the rows have no times or are independent of each other."""
    free = {name: column for name, column in source.columns.items() if name != source.label}
    time_names = [name for name in free if roles[name] == "time"]
    time_names = time_names or [name for name in free if _holds_times(name, free[name], roles[name])][:1]
    if not time_names:
        return None
    roles = {**roles, **dict.fromkeys(time_names, "time")}
    free = {name: column for name, column in free.items() if name not in time_names}
    time, clock = _times(source, time_names)
    is_recorded = is_recorded_table(list(source.columns)) and source.label != SERIES_COLUMN
    found = find_layout(free, clock.values)
    layout = (*found.quantity, found.value) if found else ()
    if layout and (timestamps := [name for name in time_names if source.columns[name].kind == "time"]):
        time, clock = _times(source, timestamps)  # a number beside them is the same in the logger's own unit
    quantity = joined([source.columns[layout[0]].values]) if layout else np.zeros(source.rows, np.int32)
    times = _steady_times(source, clock, quantity)
    qualities = () if layout else _qualities(free, quantity)
    roles = {**roles, **dict.fromkeys(qualities, "empty")}
    group = SERIES_COLUMN if is_recorded else _find_group(source, roles, times, quantity, layout)
    series = joined([source.columns[group].values, quantity]) if group else quantity
    on_change = [
        name
        for name, column in free.items()
        if not layout
        and name not in qualities
        and not may_mark_faults(split_words(name))
        and is_written_on_change(column, series)
    ]
    roles = {**roles, **dict.fromkeys(on_change, "measurement")}
    has_usable_times = bool(layout) or not has_repeats(times, series)
    order = np.lexsort((times, series)) if has_usable_times else np.arange(source.rows)
    order = order[np.isfinite(times[order])]

    # A long table is resampled at the rate of its busiest quantity.
    busiest = order[quantity[order] == np.bincount(quantity).argmax()][:MAX_EXAMINED_ROWS]
    steps = np.diff(times[busiest])
    is_same_series = np.diff(series[busiest]) == 0
    forward_steps = steps[is_same_series & (steps > 0)]
    has_short_series = len(busiest) < MIN_SERIES_ROWS * (1 + (~is_same_series).sum())
    if not len(forward_steps) or (has_short_series and not is_recorded):
        return None
    period = float(np.median(forward_steps))
    is_even = bool((np.abs(forward_steps - period) <= 0.25 * period).mean() >= MIN_EVEN_SHARE)

    signals = _signals(source, roles, layout, order, quantity)
    is_smooth = any(_correlation(signal[1:], signal[:-1]) > MIN_NEIGHBOUR_CORRELATION for signal in signals)
    if not (layout or on_change or is_smooth or (is_even and has_usable_times)):
        return None
    if is_even and not layout and (on_change or _skips_readings(steps / period, is_same_series)):
        is_even = False  # so that the rows are resampled
    is_break = ~is_same_series | (steps > (1.5 if is_even and not layout else 30) * period)
    steady_rows = _usual_run(is_break, by_rows=True)  # a few dropouts do not count
    if roles.get(source.label) == "category":
        is_new = ~is_same_series | (np.diff(source.columns[source.label].values[busiest]) != 0)
        steady_rows = (
            _usual_run(is_break | is_new, by_rows=True) if is_recorded else min(steady_rows, _usual_run(is_new))
        )
    tags = source.columns[layout[0]].words if layout and not group else ()
    is_fast = clock.kind == "time" and (period <= MAX_FAST_PERIOD_S or not has_usable_times)
    return SeriesPattern(
        time=time if has_usable_times else "",
        group=group,
        machine_share=_machine_share(source, group),
        period=float(f"{period:.3g}") if has_usable_times else 0.0,
        is_even=is_even or not has_usable_times,
        quantities=int(quantity.max()) + 1 if layout else 0,
        machines=len({machine for machine, _ in split_tags(tags).values()}),
        qualities=qualities,
        on_change=tuple(on_change),
        layout=layout,
        counters=_counting_quantities(source, layout, oldest_first(times)) if layout else (),
        steady_rows=steady_rows,
        vibrates=2 * sum(_vibrates(signal, is_fast) for signal in signals) > len(signals),
        oscillates=2 * sum(_vibrates(signal, is_fast=False) for signal in signals) > len(signals),
    )


def _machine_share(source: DatasetColumns, group: str) -> float:
    if not group or group == SERIES_COLUMN or names_recordings(split_words(group)):
        return 1.0
    counts = np.unique(source.columns[group].values, return_counts=True)[1]
    return float(np.quantile(counts, 0.5, method="lower") / counts.sum())


def by_quantity(source: DatasetColumns) -> DatasetColumns:
    """Give each frequent quantity of a long table a column with its readings, in which the bad ones are missing."""
    free = {name: column for name, column in source.columns.items() if name != source.label}
    if source.shape or not any(column.kind == "word" or names_tags(name) for name, column in free.items()):
        return source
    time_names = [name for name in free if free[name].kind == "time" or _holds_times(name, free[name], "measurement")]
    free = {name: column for name, column in free.items() if name not in time_names}
    found = find_layout(free, _times(source, time_names)[1].values) if time_names else None
    if found is None or (values := as_numbers(free[found.value])) is None:
        return source
    names = free[found.quantity[0]]
    for name in sorted(free.keys() - {*found.quantity, found.value}):
        values = np.where(bad_readings(name, free[name], values, names.values), np.nan, values)
    columns = {name: column for name, column in source.columns.items() if name != found.value}
    for name, column in _quantity_columns(names, values).items():
        if len(column.values) >= MIN_REPORTED_COUNT and len(columns) < MAX_ITEMS:
            columns.setdefault(name[:MAX_NAME_CHARS], column)
    return replace(source, columns=columns)


def _quantity_columns(names: Column, values: Array) -> dict[str, Column]:
    found = split_by(np.flatnonzero(~names.missing), names.values[~names.missing])
    codes = [int(names.values[rows[0]]) for rows in found]
    return {
        names.words[code] if names.words else str(code): Column("number", values[rows])
        for code, rows in zip(codes, found, strict=True)
    }


def _holds_times(name: str, column: Column, role: ColumnRole) -> bool:
    """Whether numbers under whatever name are times of these decades, which mostly go one way."""
    words = split_words(name)
    if column.kind != "number" or role not in ("identifier", "measurement") or suggests_measurement(words):
        return False
    values = column.values[:MAX_EXAMINED_ROWS]
    if _NO_TIME.search(words) or column.missing.any() or (np.diff(values[oldest_first(values)]) < 0).mean() > 0.1:
        return False
    found, _ = read_numbers_as_times(values)
    return found is not None and found.values.min() > MIN_EPOCH_S and found.values.max() < 2.5 * MIN_EPOCH_S


def _times(source: DatasetColumns, names: list[str]) -> tuple[str, Column]:
    """Return the column that orders the rows, and its times. A date is joined with a clock beside it."""
    values = {name: source.columns[name].values for name in names}
    timestamps = [name for name in names if source.columns[name].kind == "time"]
    clocks = [name for name in timestamps if np.nanmax(np.abs(values[name])) <= DAY_S]
    dates = [name for name in timestamps if name not in clocks and not np.nansum(values[name] % DAY_S)]
    if clocks and dates:
        return clocks[0], Column("time", values[clocks[0]] + values[dates[0]])
    finest = max(timestamps + names, key=lambda name: len(np.unique(values[name][:MAX_EXAMINED_ROWS])))
    column = source.columns[finest]
    return finest, column if column.kind == "time" else read_numbers_as_times(column.values)[0] or column


def _steady_times(source: DatasetColumns, clock: Column, quantity: Array) -> Array:
    """Undo the end of summer time, as reading the series will. Where the time begins anew, so does a series."""
    direction = oldest_first(clock.values).step
    stretches = np.cumsum(np.diff(clock.values, prepend=np.nan) * direction <= -HOUR_S)
    table = Table(source.rows, dict(enumerate(source.columns.values())), str)
    return undo_clock_changes(table, clock, stretches, quantity).times


def _qualities(columns: Mapping[str, Column], series: Array) -> tuple[str, ...]:
    """Return the columns of a wide table that mark some readings as bad."""
    marks = quality_columns([*columns], {name for name, column in columns.items() if column.kind == "number"})
    return tuple(name for name in marks if bad_wide_readings(name, marks, columns, series).any())


def _counting_quantities(source: DatasetColumns, layout: tuple[str, ...], direction: slice) -> tuple[str, ...]:
    names, values = source.columns[layout[0]], as_numbers(source.columns[layout[1]])
    if values is None:
        return ()
    columns = _quantity_columns(replace(names, values=names.values[direction]), values[direction])
    counters = [counter for name, column in columns.items() for counter in counting_features({name: column})]
    return tuple(name for name in counters if len(name) <= MAX_NAME_CHARS)[:MAX_ITEMS]


def _find_group(
    source: DatasetColumns, roles: Mapping[str, ColumnRole], times: Array, quantity: Array, layout: tuple[str, ...]
) -> str:
    """Return the column that is named like a machine, or else one that tells rows with the same time apart."""
    free = [
        name for name, role in roles.items() if role not in ("time", "empty") and name not in (source.label, *layout)
    ]
    if layout:  # not a unit or a description, which goes with the tag
        free = [
            name for name in free if varies_within(source.columns[name].values, quantity) or roles[name] == "constant"
        ]
    named = [name for name in free if names_series(split_words(name))]
    if has_repeats(times, quantity):
        candidates = [name for name in free if name in named or roles[name] in ("category", "identifier")]
    else:  # a number in a column `pump` may be its speed
        candidates = [name for name in named if source.columns[name].kind == "word" or roles[name] == "identifier"]
        if source.all_rows:  # a sample may lack the rows whose times repeat
            candidates += [name for name in free if changes_as_time_returns(source.columns[name].values, times)]
    # Words come first, because a whole number that differs between machines may be a reading.
    candidates.sort(key=lambda name: (name not in named, source.columns[name].kind != "word"))
    for name in candidates[:MAX_GROUP_CANDIDATES]:
        values = source.columns[name].values
        has_long_series = source.rows >= MIN_SERIES_ROWS * len(np.unique(values))
        if has_long_series and not has_repeats(times, joined([values, quantity])):
            return name
    return ""


def _signals(
    source: DatasetColumns, roles: Mapping[str, ColumnRole], layout: tuple[str, ...], order: Array, quantity: Array
) -> list[Array]:
    """Return the first readings of the quantities that vary, each in the order of series and time."""
    if not layout:
        names = [name for name, role in roles.items() if role == "measurement"][:MAX_EXAMINED_SIGNALS]
        signals = [source.columns[name].values[order[:MAX_EXAMINED_ROWS]] for name in names]
    elif (column := source.columns[layout[1]]).kind == "number":
        ordered_quantity = quantity[order]
        numbers = np.unique(quantity)[:MAX_EXAMINED_SIGNALS]
        signals = [column.values[order[ordered_quantity == number][:MAX_EXAMINED_ROWS]] for number in numbers]
    else:
        return []
    finite_signals = (signal[np.abs(signal) < 1e30] for signal in signals)
    return [signal for signal in finite_signals if len(signal) >= MIN_SERIES_ROWS and signal.min() < signal.max()]


def _correlation(one: Array, other: Array) -> float:
    one, other = one - one.mean(), other - other.mean()
    spread = float(np.sqrt(np.square(one).sum() * np.square(other).sum()))
    return float((one * other).sum()) / spread if spread else 0.0


def _vibrates(signal: Array, is_fast: bool) -> bool:
    stretches = signal[: len(signal) // STRETCH_ROWS * STRETCH_ROWS].reshape(-1, STRETCH_ROWS)
    if not len(stretches):
        return False
    ramp = np.linspace(-1, 1, STRETCH_ROWS)
    swings = stretches - stretches.mean(1, keepdims=True) - np.outer(stretches @ ramp / (ramp @ ramp), ramp)
    if swings.var() < MIN_SWING_SHARE * signal.var():
        return False
    lags = range(1, MAX_HALF_SWING_ROWS + 1)
    return is_fast or min(_correlation(swings[:, lag:], swings[:, :-lag]) for lag in lags) < MAX_SWING_CORRELATION


def _skips_readings(periods: Array, is_same_series: Array) -> bool:
    """Whether so many single rows are missing that a good part of the windows would be lost at these gaps."""
    unbroken_rows = _usual_run(~is_same_series | (periods > 1.5))
    bridged_rows = _usual_run(~is_same_series | (periods > MAX_SKIPPED_ROWS + 1.5))
    return unbroken_rows < min(MIN_UNBROKEN_ROWS, bridged_rows)


def _usual_run(is_break: Array, by_rows: bool = False) -> int:
    """Return the median number of rows between two breaks, rounded down to a power of two.

    With `by_rows`, a run counts once for each of its rows, so that stray readings of other machines do not decide.
    """
    lengths = np.diff(np.concatenate([[-1], np.flatnonzero(is_break), [len(is_break)]]))
    return min(MAX_STEADY_ROWS, 1 << int(np.log2(np.median(np.repeat(lengths, lengths) if by_rows else lengths))))
