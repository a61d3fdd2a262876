"""Find the columns of a table that only count: record numbers, uptimes, seconds since 1970, and a meter's total.

A sorted measurement or a ramp rises too. Where the values cannot tell these apart, the column's name decides. Columns
are first screened together on a few rows, so that a large or wide table costs little.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import numpy as np

Array = np.ndarray[Any, Any]

_MIN_ROWS: Final = 12
_SCREENED_ROWS: Final = 128
_EXAMINED_ROWS: Final = 4096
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
    r"|\b([kmg]?(wh|varh|vah)|m3|m³|sum|cum|acc|cnt|odo|seq|ticks?|t|ts|ms|s|secs?|seconds|hours|volume|lit(re|er)s)\b"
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
            is_directed, are_distinct_integers = _screen([columns[name] for name in batch])
            for name, directed, distinct in zip(batch, is_directed, are_distinct_integers, strict=True):
                if _is_counter(_split_words(name), columns[name], directed, distinct):
                    counters.append(name)
    return counters


def _split_words(name: str) -> str:
    """Return a name as lower-case words, so that `SeqNo` and `seq_no` both become `seq no`."""
    return " ".join(re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z]{2})(?=[A-Z])", " ", name).lower()))


def _middle(values: Array, rows: int) -> Array:
    start = max(0, (len(values) - rows) // 2)
    return values[start : start + rows]


def _screen(columns: list[Array]) -> tuple[list[bool], list[bool]]:
    """Return for each column whether its middle rows move in one direction, and whether they are distinct integers."""
    sample = np.stack([_middle(values, _SCREENED_ROWS) for values in columns], axis=1)
    is_directed = np.zeros(len(columns), bool)
    for lag in _lags(len(sample)):
        rises = (sample[lag:] > sample[:-lag]).sum(0, dtype=np.int16)
        falls = (sample[lag:] < sample[:-lag]).sum(0, dtype=np.int16)
        # A meter may stand still for all of these rows, so a column that does not move passes too.
        is_directed |= 8 * np.minimum(rises, falls) <= np.maximum(rises, falls)
    has_fractions = (sample > np.floor(sample)).any(0)
    ordered = np.sort(sample, axis=0)
    has_repeats = 10 * (ordered[1:] == ordered[:-1]).sum(0) > len(sample)
    return is_directed.tolist(), (~has_fractions & ~has_repeats).tolist()


def _lags(rows: int) -> range:
    """Return the distances at which rows are compared: 1 for a single device, 2 for two that take turns, and so on."""
    return range(1, min(_MAX_DEVICES, max(1, rows // _MIN_ROWS)) + 1)


def _is_counter(words: str, values: Array, is_directed: bool, are_distinct_integers: bool) -> bool:
    has_counter_name = _COUNTER_NAME.fullmatch(words) is not None
    if not (is_directed or are_distinct_integers or has_counter_name) or _CALENDAR_NAME.fullmatch(words):
        return False
    spread_sample = _finite(values[:: max(1, len(values) // _EXAMINED_ROWS) | 1])
    distinct_count = len(np.unique(spread_sample))
    if distinct_count < _MIN_ROWS:
        return False
    if has_counter_name and distinct_count >= min(200, len(spread_sample) / _MAX_DEVICES):
        is_whole = (spread_sample == np.floor(spread_sample)).all()
        if is_whole or spread_sample.min() > 1e9:  # seconds since 1970 may have fractions
            return True
    if are_distinct_integers and _numbers_each_row(values, spread_sample):
        return True
    if not is_directed:
        return False
    has_hint = has_counter_name or _COUNTING_WORD.search(words) is not None
    # Hours and minutes start again after at most 60 values, and are useful features.
    if not has_hint and distinct_count <= 60 and 2 * distinct_count <= len(spread_sample):
        return False
    rows = _middle(values, _EXAMINED_ROWS)
    if any(_steps_count(rows, lag, has_hint) for lag in _lags(len(rows))):
        return True
    return has_hint and _steps_count(spread_sample, 1, has_hint)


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


def _steps_count(rows: Array, lag: int, has_hint: bool) -> bool:
    """Whether the steps between rows that lie `lag` apart are those of a counter. It may be reset now and then."""
    if lag == 1:
        rows = _finite(rows)
    steps = _finite(rows[lag:] - rows[:-lag])
    is_falling = (steps < 0).sum() > (steps > 0).sum()
    if is_falling:  # the newest row may come first
        steps = -steps
    rises = steps[steps > 0]
    if len(rises) < _MIN_ROWS - 1 or (steps < 0).sum() > lag + len(rises) // 20:
        return False
    if has_hint:
        return True
    if len(rises) < 0.8 * len(steps):
        return False
    usual_step = np.median(rises)
    if (np.abs(rises - usual_step) <= 0.1 * usual_step).mean() >= 0.7:
        # Even steps with fractions are a ramp, unless they are seconds since the start or since 1970.
        lowest = np.nanmin(rows)
        return bool(not (rows > np.floor(rows)).any() or 0 <= lowest <= 1.1 * usual_step or lowest > 1e9)
    # A total grows by uneven amounts, whereas a warm-up curve is smooth. The steps of a sorted measurement are more
    # uneven still: about 4 in 10 are less than a third of the median or more than three times as much.
    is_uneven = np.median(np.abs(np.diff(rises))) > 0.05 * usual_step
    extreme_share = ((rises < usual_step / 3) | (rises > 3 * usual_step)).mean()
    is_long_enough = len(rises) >= 50
    return bool(is_long_enough and is_uneven and extreme_share < 0.2 and len(rises) >= 0.95 * len(steps))
