"""Find the columns of a table that only count: record numbers, uptimes, seconds since 1970, and a meter's total.

A sorted measurement or a ramp rises too. Where the values cannot tell these apart, the column's name decides. Columns
are first screened together on a few rows, so that a large or wide table costs little.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

import numpy as np

from fog_common.wire.data.name_words import split_words, suggests_measurement
from fog_learning.array_type import Array
from fog_learning.data.tables.reader.table import Column

_MIN_ROWS: Final = 12
_SCREENED_ROWS: Final = 128
_EXAMINED_ROWS: Final = 4096
_MAX_DRIFT: Final = 0.05
_MAX_EVEN_STEPS: Final = 20
_COLUMNS_AT_ONCE: Final = 512
_MAX_DEVICES: Final = 16
"""How many devices may take turns in writing rows, each with its own counter."""
_CALENDAR_NAME: Final = re.compile(r"(hour|minute|day|week)( of \w+)?|month|doy|hr")
"""Names of columns that count in a cycle, which is a useful feature."""
_COUNTER_NAME: Final = re.compile(
    r"(record|rec|row|seq|sequence|sample|scan|frame|packet|msg|message) ?(no|nr|num|number|id|index|counter)"
    r"|record|row|seq|sequence|index|idx|unnamed 0|uptime( \w+)?|millis|(timestamp|epoch|unix ?time)( \w+)?"
)
"""Matches a whole name that leaves little doubt, whatever the order of the rows."""
_COUNTING_WORD: Final = re.compile(
    r"total|count|cumul|energ|meter\b|z(ä|ae)hler|time|zeit|elapsed|epoch|consum|verbrauch|mileage|pulses|cycles|bytes"
    r"|\b([kmg]?(wh|varh|vah)|m3|m³|sum|cum|acc|cnt|odo|seq|ticks?|t$|ts|ms|s|secs?|seconds|hours|volume|lit(re|er)s)\b"
)
"""Matches a part of a name that suggests a counter, if the values also move in one direction."""


def find_counters(columns: Mapping[str, Array]) -> list[str]:
    """Return the names of the columns that only count. All have the same rows, with NaN for a missing value."""
    names = list(columns)
    if not names or len(columns[names[0]]) < _MIN_ROWS:
        return []
    counters = []
    for start in range(0, len(names), _COLUMNS_AT_ONCE):
        batch = names[start : start + _COLUMNS_AT_ONCE]
        with np.errstate(all="ignore"):  # values may be infinite
            is_directed, may_number_rows = _screen([columns[name] for name in batch])
            for name, directed, distinct in zip(batch, is_directed, may_number_rows, strict=True):
                if _is_counter(split_words(name), columns[name], directed, distinct):
                    counters.append(name)
    return counters


def counting_features(columns: Mapping[str, Column], label: str | None = None) -> tuple[str, ...]:
    """Return the counters among a model's columns, whose rows are taken to be in the order of time if none has times.

    The `label` may count, as a remaining life does.
    """
    numbers = {name: column.values for name, column in columns.items() if column.kind == "number" and name != label}
    times = next((column.values for column in columns.values() if column.kind == "time"), None)
    return tuple(name for name in find_counters(numbers) if not sinks(numbers[name], times))


def oldest_first(times: Array) -> slice:
    """Return the slice that reverses the rows of a table that begins with its newest."""
    steps = np.diff(times)
    return slice(None, None, -1 if (steps < 0).sum() > (steps > 0).sum() else 1)


def sinks(values: Array, times: Array | None) -> bool:
    """Whether values fall unevenly as time goes on, as a tank's level does. `find_counters` takes them for a total."""
    with np.errstate(all="ignore"):
        steps = np.diff(values[:_EXAMINED_ROWS]) * (1 if times is None else np.sign(np.diff(times[:_EXAMINED_ROWS])))
    return bool((steps < 0).mean() > 0.9) and len(np.unique(steps)) > _MAX_EVEN_STEPS


def _middle(values: Array, rows: int) -> Array:
    start = max(0, (len(values) - rows) // 2)
    return values[start : start + rows]


def _screen(columns: list[Array]) -> tuple[list[bool], list[bool]]:
    """Return for each column whether its middle rows move in one direction, and whether they may number the rows."""
    sample = np.stack([_middle(values, _SCREENED_ROWS) for values in columns], axis=1)
    is_directed = np.zeros(len(columns), bool)
    for lag in _lags(len(sample)):
        rises = (sample[lag:] > sample[:-lag]).sum(0, dtype=np.int16)
        falls = (sample[lag:] < sample[:-lag]).sum(0, dtype=np.int16)
        # A meter may stand still for all of these rows, so a column that does not move passes too.
        is_directed |= 8 * np.minimum(rises, falls) <= np.maximum(rises, falls)
    has_fractions = (sample > np.floor(sample)).any(0)
    steps = np.diff(np.sort(sample, axis=0), axis=0)
    has_repeats = 10 * (steps == 0).sum(0) > len(sample)
    may_number_rows = ~has_fractions & ~has_repeats
    # Distinct integers can number the rows only if they lie as close together as so many rows require.
    whole_steps = np.nan_to_num(steps[:, may_number_rows]).astype(np.int64)
    max_median_step = 2.0 * np.gcd.reduce(whole_steps, axis=0) * len(columns[0]) / len(sample)
    may_number_rows[may_number_rows] = np.median(whole_steps, axis=0) <= max_median_step
    return is_directed.tolist(), may_number_rows.tolist()


def _lags(rows: int) -> range:
    """Return the distances at which rows are compared: 1 for a single device, 2 for two that take turns, and so on."""
    return range(1, min(_MAX_DEVICES, max(1, rows // _MIN_ROWS)) + 1)


def _is_counter(words: str, values: Array, is_directed: bool, may_number_rows: bool) -> bool:
    has_counter_name = _COUNTER_NAME.fullmatch(words) is not None
    if not (is_directed or may_number_rows or has_counter_name) or _CALENDAR_NAME.fullmatch(words):
        return False
    has_hint = has_counter_name or _COUNTING_WORD.search(words) is not None
    if not has_hint and suggests_measurement(words):
        return False
    spread_sample = _finite(values[:: max(1, len(values) // _EXAMINED_ROWS) | 1])
    distinct_count = len(np.unique(spread_sample))
    if distinct_count < _MIN_ROWS:
        return False
    if has_counter_name and distinct_count >= min(200, len(spread_sample) / _MAX_DEVICES):
        is_whole = (spread_sample == np.floor(spread_sample)).all()
        if is_whole or spread_sample.min() > 1e9:  # seconds since 1970 may have fractions
            return True
    if may_number_rows and _numbers_each_row(values, spread_sample):
        return True
    if not is_directed:
        return False
    # Hours and minutes start again after at most 60 values, and are useful features.
    steps = np.diff(spread_sample)
    if not has_hint and distinct_count <= 60 and min((steps < 0).sum(), (steps > 0).sum()) >= 2:
        return False
    rows = _middle(values, _EXAMINED_ROWS)
    steps_by_lag = (_forward_steps(_finite(rows) if lag == 1 else rows, lag) for lag in _lags(len(rows)))
    directed_steps = [steps for steps in steps_by_lag if steps is not None]
    if has_hint:
        return bool(directed_steps) or _forward_steps(spread_sample, 1) is not None
    if any(_are_ticks(steps, spread_sample) for steps in directed_steps):
        return True
    return _are_amounts(_forward_steps(_finite(rows), 1))


def _finite(values: Array) -> Array:
    finite: Array = values[np.isfinite(values)]
    return finite


def _numbers_each_row(values: Array, sample: Array) -> bool:
    """Whether the values would rise in equal steps if they were sorted, as in a shuffled file. Rows may be lost."""
    if len(values) > len(sample):  # sort only a narrow range of the values
        low, high = np.quantile(sample, [0.3, 0.3 + min(0.7, _EXAMINED_ROWS / len(values))])
        values = values[(values >= low) & (values <= high)]
    steps = np.diff(np.sort(_finite(values)))
    if len(steps) < _MIN_ROWS - 1:
        return False
    is_usual = steps == np.sort(steps)[len(steps) // 2]
    min_share = 0.6 if len(steps) >= 50 else 0.9  # a few measurements can be evenly spaced by chance
    return bool((steps == 0).mean() <= 0.05 and is_usual.mean() >= min_share)


def _forward_steps(rows: Array, lag: int) -> Array | None:
    """Return the steps between rows that lie `lag` apart, or None unless they go one way, apart from a few resets."""
    steps = _finite(rows[lag:] - rows[:-lag])
    if (steps < 0).sum() > (steps > 0).sum():  # the newest row may come first
        steps = -steps
    rise_count = (steps > 0).sum()
    return steps if rise_count >= _MIN_ROWS - 1 and (steps < 0).sum() <= lag + rise_count // 12 else None


def _are_ticks(steps: Array, sample: Array) -> bool:
    """Whether the steps are even, and the values are whole numbers, or seconds since the start or since 1970."""
    usual_step = np.median(steps)
    if usual_step <= 0 or (np.abs(steps - usual_step) <= 0.1 * usual_step).mean() < 0.7:
        return False
    is_short_cycle = (steps < 0).sum() > _MAX_DEVICES + len(steps) / 60  # a useful feature, as the minutes are
    starts_at_zero = (
        not is_short_cycle and 0 <= sample.min() <= 1.1 * usual_step and abs(usual_step - round(usual_step, 3)) < 1e-9
    )
    # A historian draws straight lines between the readings of a pressure, which moves little against its level.
    is_slow_drift = usual_step != 1 and np.ptp(sample) < _MAX_DRIFT * abs(sample).max() and np.ptp(steps) > 0
    return bool(((sample == np.floor(sample)).all() and not is_slow_drift) or starts_at_zero or sample.min() > 1e9)


def _are_amounts(steps: Array | None) -> bool:
    """Whether the steps are what a total adds in each row: less smooth than a ramp, more even than sorted values."""
    if steps is None or len(steps) < 50 or (steps > 0).mean() < 0.95:
        return False
    usual_step = np.median(steps)
    is_smooth = np.median(np.abs(np.diff(steps))) <= 0.05 * usual_step
    # Of the steps of a sorted measurement, at least a third are this far from the median.
    extreme_share = ((steps < usual_step / 3) | (steps > 3 * usual_step)).mean()
    return bool(not is_smooth and extreme_share < 0.2)
