"""Finds out whether the rows of a table are readings that follow each other in time, and of what kind."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from fog_common.wire.data.name_words import names_series, split_words
from fog_common.wire.data.recorded_tables import SERIES_COLUMN, is_recorded_table
from fog_common.wire.data.table_patterns import MAX_STEADY_ROWS, ColumnRole, SeriesPattern
from fog_common.wire.types import MAX_ITEMS
from fog_learning.data.series.timeline import HOUR_S, repeated_hours
from fog_learning.data.stats.source import MAX_NAME_CHARS, DatasetColumns
from fog_learning.data.tables.counters import counting_features, oldest_first
from fog_learning.data.tables.long_layout import quantity_columns, value_column
from fog_learning.data.tables.reader import Column
from fog_learning.data.tables.reader.field_values import detect_decimal_marks, parse_number

Array = np.ndarray[Any, Any]

DAY_S: Final = 86_400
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


def find_series(source: DatasetColumns, roles: Mapping[str, ColumnRole]) -> SeriesPattern | None:
    """Return the pattern of a time series, or None if the rows have no times or are independent of each other."""
    time_names = [name for name, role in roles.items() if role == "time" and name != source.label]
    if not time_names:
        return None
    time, times = _times(source, time_names)
    if source.columns[time].kind == "time":  # reading the series will undo them too
        times = times + HOUR_S * np.append(0, repeated_hours(times, float(np.median(np.diff(times)))).cumsum())
    layout = _long_layout(source, roles)
    quantity = source.columns[layout[0]].values if layout else np.zeros(source.rows, np.int32)
    is_recorded = is_recorded_table(list(source.columns)) and source.label != SERIES_COLUMN
    group = SERIES_COLUMN if is_recorded else _find_group(source, roles, times, quantity, layout)
    series = _joined(quantity, source.columns[group].values) if group else quantity
    has_usable_times = bool(layout) or not _has_repeats(times, series)
    order = np.lexsort((times, series)) if has_usable_times else np.arange(source.rows)
    order = order[np.isfinite(times[order])]

    # A long table is resampled at the rate of its busiest quantity.
    busiest = order[quantity[order] == np.bincount(quantity.clip(0)).argmax()][:MAX_EXAMINED_ROWS]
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
    if not (layout or is_smooth or (is_even and has_usable_times)):
        return None
    if is_even and not layout and _skips_readings(steps / period, is_same_series):
        is_even = False  # so that the rows are resampled
    is_break = ~is_same_series | (steps > (1.5 if is_even and not layout else 30) * period)
    if roles.get(source.label) == "category":
        is_break |= np.diff(source.columns[source.label].values[busiest]) != 0
    is_fast = source.columns[time].kind == "time" and (period <= MAX_FAST_PERIOD_S or not has_usable_times)
    return SeriesPattern(
        time=time if has_usable_times else "",
        group=group,
        period=float(f"{period:.3g}") if has_usable_times else 0.0,
        is_even=is_even or not has_usable_times,
        quantities=len(source.columns[layout[0]].words) if layout else 0,
        layout=layout,
        counters=_counting_quantities(source, layout, oldest_first(times)) if layout else (),
        steady_rows=_usual_run(is_break, by_rows=is_recorded),
        vibrates=2 * sum(_vibrates(signal, is_fast) for signal in signals) > len(signals),
        oscillates=2 * sum(_vibrates(signal, is_fast=False) for signal in signals) > len(signals),
    )


def _times(source: DatasetColumns, names: list[str]) -> tuple[str, Array]:
    """Return the column that orders the rows, and its times. A date is joined with a clock beside it."""
    values = {name: source.columns[name].values for name in names}
    timestamps = [name for name in names if source.columns[name].kind == "time"]
    clocks = [name for name in timestamps if np.nanmax(np.abs(values[name])) <= DAY_S]
    dates = [name for name in timestamps if name not in clocks and not np.nansum(values[name] % DAY_S)]
    if clocks and dates:
        return clocks[0], values[clocks[0]] + values[dates[0]]
    finest = max(timestamps + names, key=lambda name: len(np.unique(values[name][:MAX_EXAMINED_ROWS])))
    return finest, values[finest]


def _long_layout(source: DatasetColumns, roles: Mapping[str, ColumnRole]) -> tuple[str, ...]:
    """Return the columns with the name and the value of each reading, or () for a wide table."""
    names = [name for name in roles if name != source.label]
    value = value_column(names)
    quantities = quantity_columns(name for name in names if source.columns[name].kind == "word")
    if not value or not quantities:
        return ()
    has_other_measurements = any(roles[name] == "measurement" for name in names if name != value)
    return () if has_other_measurements and quantities[0] != "entity_id" else (quantities[0], value)


def _counting_quantities(source: DatasetColumns, layout: tuple[str, ...], direction: slice) -> tuple[str, ...]:
    names, column = (source.columns[name] for name in layout)
    values = column.values
    if column.kind == "word":  # some quantities have words, and the last entry is for the index -1 of a missing one
        decimal = "," if detect_decimal_marks(column.words) == {","} else "."
        values = np.array([*(parse_number(word, decimal) for word in column.words), None], np.float64)[values]
    order = np.argsort(names.values, kind="stable")
    _, *readings = np.split(values[order], np.searchsorted(names.values[order], np.arange(len(names.words))))
    columns = ({name: Column("number", each[direction])} for name, each in zip(names.words, readings, strict=True))
    counters = [name for each in columns for name in counting_features(each) if len(name) <= MAX_NAME_CHARS]
    return tuple(counters[:MAX_ITEMS])


def _find_group(
    source: DatasetColumns, roles: Mapping[str, ColumnRole], times: Array, quantity: Array, layout: tuple[str, ...]
) -> str:
    """Return the column that is named like a machine, or else one that tells rows with the same time apart."""
    free = [
        name for name, role in roles.items() if role not in ("time", "empty") and name not in (source.label, *layout)
    ]
    named = [name for name in free if names_series(split_words(name))]
    if _has_repeats(times, quantity):
        candidates = [name for name in free if name in named or roles[name] in ("category", "identifier")]
    else:  # a number in a column `pump` may be its speed
        candidates = [name for name in named if source.columns[name].kind == "word" or roles[name] == "identifier"]
        if source.all_rows:  # a sample may lack the rows whose times repeat
            candidates += [name for name in free if _changes_as_time_returns(source.columns[name].values, times)]
    # Words come first, because a whole number that differs between machines may be a reading.
    candidates.sort(key=lambda name: (name not in named, source.columns[name].kind != "word"))
    for name in candidates[:MAX_GROUP_CANDIDATES]:
        values = source.columns[name].values
        has_long_series = source.rows >= MIN_SERIES_ROWS * len(np.unique(values))
        if has_long_series and not _has_repeats(times, _joined(quantity, values)):
            return name
    return ""


def _changes_as_time_returns(values: Array, times: Array) -> bool:
    changes = np.diff(values) != 0
    return bool(changes.any() and (np.diff(times)[changes] < 0).all())


def _joined(quantity: Array, group: Array) -> Array:
    """Return a number for each pair of a quantity and a group."""
    return np.asarray(np.unique(group, return_inverse=True)[1] * (int(quantity.max()) + 2) + quantity)


def _has_repeats(times: Array, series: Array) -> bool:
    """Whether more than a few rows of one series have the same time."""
    order = np.lexsort((times, series))
    return bool(((np.diff(times[order]) == 0) & (np.diff(series[order]) == 0)).mean() > 0.05)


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
