"""Wall clocks of different machines, compared and put into words. Pure."""

from __future__ import annotations

from typing import Final

AGREE_S: Final = 60.0
"""Difference up to which two clocks agree; a reading is also late by the time that its message takes."""
DAY_S: Final = 86_400.0


def utc(at: float) -> str:
    """Unix time as '2026-03-01 12:00 UTC'. Pure code cannot import `datetime`."""
    days, minutes = divmod(int(at // 60), 1440)
    cycles, days = divmod(days, 146_097)  # the calendar repeats every 400 years
    year, month = 1970 + 400 * cycles, 0
    while days >= (length := _month_days(year, month)):
        days, year, month = days - length, year + (month == 11), (month + 1) % 12
    return f"{year}-{month + 1:02}-{days + 1:02} {minutes // 60:02}:{minutes % 60:02} UTC"


def _month_days(year: int, month: int) -> int:
    is_leap = year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)
    return (31, 28 + is_leap, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)[month]


def lead_text(lead_s: float) -> str:
    """How one clock stands to another: '400 days ahead of', '10 min behind'."""
    size_s = abs(lead_s)
    size = f"{size_s / DAY_S:.0f} days" if size_s >= 2 * DAY_S else f"{size_s / 3600:.0f} h" if size_s >= 7200 else f"{size_s / 60:.0f} min"
    return f"{size} {'ahead of' if lead_s > 0 else 'behind'}"
