"""Compares times, and formats wall-clock times and the skew between two clocks for messages to the user."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from fog_common.wire.text import duration_words

MAX_CLOCK_SKEW_S: Final = 60.0
"""The largest skew at which two clocks count as agreeing. It allows for the time that a reading spends in transit."""
DAY_S: Final = 86_400.0
_MINUTES_PER_DAY: Final = 1440
_DAYS_PER_400_YEARS: Final = 146_097


def earliest(times: Iterable[float | None]) -> float | None:
    """Return the earliest of the times that are not None, or None if there is none."""
    first = None
    for time in times:
        if time is not None and (first is None or time < first):
            first = time
    return first


def format_utc(timestamp: float) -> str:
    """Format Unix time as '2026-03-01 12:00 UTC'.

    The calendar is computed here because the project's import rules keep `datetime` out of code that is free of I/O.
    """
    days, minutes = divmod(int(timestamp // 60), _MINUTES_PER_DAY)
    cycles, days = divmod(days, _DAYS_PER_400_YEARS)  # the calendar repeats every 400 years
    year = 1970 + 400 * cycles
    month = 0
    while days >= (month_days := _days_in_month(year, month)):
        days -= month_days
        if month == 11:
            year += 1
        month = (month + 1) % 12
    return f"{year}-{month + 1:02}-{days + 1:02} {minutes // 60:02}:{minutes % 60:02} UTC"


def _days_in_month(year: int, month: int) -> int:
    """Return the length of a month, where January is 0."""
    is_leap = year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)
    february_days = 29 if is_leap else 28
    return (31, february_days, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)[month]


def format_clock_skew(skew_s: float) -> str:
    """Describe a skew in words, such as '400 days ahead of' or '10 minutes behind'."""
    return f"{duration_words(abs(skew_s))} {'ahead of' if skew_s > 0 else 'behind'}"
