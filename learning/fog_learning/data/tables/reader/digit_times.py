"""Recognise times that are written as digits alone, such as 202603140030, which a reader first takes for numbers."""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.data.tables.reader.times import parse_timestamp_as

_FORMAT_BY_DIGITS: Final = {8: "%Y%m%d", 10: "%Y%m%d%H", 12: "%Y%m%d%H%M", 14: "%Y%m%d%H%M%S"}
_MIN_DISTINCT_HOURS: Final = 25
"""Ten digits may also be seconds since 1970, but those cannot all spell an hour if there are this many of them."""
_AMBIGUOUS_FORMATS: Final = {
    "%y%m%d%H%M": 10,
    "%y%m%d%H%M%S": 12,
    "%d%m%Y%H%M": 12,
    "%m%d%Y%H%M": 12,
    "%d%m%Y%H%M%S": 14,
    "%m%d%Y%H%M%S": 14,
}
"""Formats that digits alone do not prove, with their lengths."""


def possible_digit_format(numbers: Array) -> str | None:
    """Return a format that a sample of the numbers fits, though they do not begin with a year of four digits."""
    distinct = np.unique(numbers[np.isfinite(numbers)])
    # Seconds or milliseconds since 1970 may also fit for a minute, but hardly for this many values.
    if len(distinct) <= 60 or distinct[0] < 1e9 or (distinct % 1).any():
        return None
    sample = distinct[np.linspace(0, len(distinct) - 1, 61).astype(int)]
    for time_format, length in _AMBIGUOUS_FORMATS.items():
        texts = [f"{number:0{length}.0f}" for number in sample]
        if all(len(text) == length and text[-2] < "6" and parse_timestamp_as(text, time_format) for text in texts):
            return time_format
    return None


def parse_digit_times(numbers: Array) -> tuple[Array, str] | None:
    """Return the seconds since 1970 and the `strptime` format, or None unless all numbers spell a time. NaN stays."""
    is_present = ~np.isnan(numbers)
    present = numbers[is_present]
    if not len(present) or not 0 < present[0] < 1e14:
        return None
    digits = len(str(int(present[0])))
    years = present / 10.0 ** (digits - 4)
    if digits not in _FORMAT_BY_DIGITS or years.min() < 1900 or years.max() >= 2100 or (present % 1).any():
        return None
    if digits == 10 and len(np.unique(present)) < _MIN_DISTINCT_HOURS:
        return None
    padded = present.astype(np.int64) * 10 ** (14 - digits)
    year = padded // 10**10
    month, day, hour, minute, second = (padded // 10**place % 100 for place in (8, 6, 4, 2, 0))
    months = ((year - 1970) * 12 + month - 1).astype("datetime64[M]")
    dates = months.astype("datetime64[D]") + (day - 1).astype("timedelta64[D]")
    clock_s = hour * 3600 + minute * 60 + second
    is_date = (month >= 1) & (month <= 12) & (dates.astype("datetime64[M]") == months)
    is_clock = (clock_s <= 86_400) & (minute < 60) & (second < 60)  # some loggers end a day at 24:00
    if not (is_date & is_clock).all():
        return None
    seconds = np.full(len(numbers), np.nan)
    seconds[is_present] = dates.astype(np.int64) * 86_400 + clock_s
    return seconds, _FORMAT_BY_DIGITS[digits]
