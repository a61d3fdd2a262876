"""Parse the timestamps in users' data files, in their common spellings, to seconds since 1970.

A time without a zone is taken as UTC.
"""

from __future__ import annotations

import re
from datetime import datetime, timezone
from functools import lru_cache
from typing import Final

_MONTHS: Final = (
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
)
_ZONE_OFFSETS_H: Final = {
    "z": 0,
    "utc": 0,
    "gmt": 0,
    "wet": 0,
    "west": 1,
    "cet": 1,
    "cest": 2,
    "eet": 2,
    "eest": 3,
    "jst": 9,
}
_ZONE_OFFSETS_H.update({"est": -5, "edt": -4, "mst": -7, "mdt": -6, "pst": -8, "pdt": -7})
_ZONE: Final = (
    rf"\s?(?P<zone>{'|'.join(_ZONE_OFFSETS_H)})?"
    r"\s?(?:(?P<sign>[+-])(?P<zone_h>[01]?\d)(?::?(?P<zone_m>[0-5]\d))?)?(?: utc)?"
)
_CLOCK: Final = re.compile(
    r"(?:^|(?<=\d)[t_:]|,?\s+)"  # what separates the time from the date
    r"(?P<h>\d\d?):(?P<m>[0-5]\d)(?::(?P<s>[0-5]\d|60)(?P<fraction>[.,]\d+)?)?"
    rf"(?:\s?(?P<am_pm>[ap])\.?m\.?)?{_ZONE}"
    r"(?P<year> \d{4})?$"  # the year may come last, as in "jan 5 10:30:00 2026"
)
_COMPACT: Final = re.compile(r"^(\d{4})(\d\d)(\d\d)[t_ ](\d\d):?(\d\d)(?::?(\d\d))?")
_WEEKDAY: Final = re.compile(r"^(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,?\s+")
_YEAR_FIRST: Final = re.compile(r"(\d{4})([-/.])(\d\d?)\2(\d\d?)")
_YEAR_LAST: Final = re.compile(r"(\d\d?)([-/.])(\d\d?)\2(\d{4}|\d\d)")
_DAY_NAME: Final = re.compile(
    r"(?P<day>\d\d?)(?:st|nd|rd|th|\.)?[-/ ]?(?P<month>[a-z]{3,9})\.?,?[-/ ]?(?P<year>\d{4}|\d\d)"
)
_NAME_DAY: Final = re.compile(r"(?P<month>[a-z]{3,9})\.?[- ]+(?P<day>\d\d?)(?:st|nd|rd|th)?,?[- ](?P<year>\d{4})")


def is_time(text: str) -> bool:
    """Whether a text is a timestamp, with either the day or the month first."""
    return parse_timestamp(text, True) is not None or parse_timestamp(text, False) is not None


def is_clock(text: str) -> bool:
    """Whether a text is a time of day without a date."""
    return len(text) <= 60 and _CLOCK.match(text.lower()) is not None and is_time(text)


def is_date(text: str) -> bool:
    """Whether a text is a day, which spreadsheets may write with the time of its midnight."""
    if len(text) == 8 and text.isdigit():
        return text[:2] in ("19", "20") and parse_timestamp_as(text, "%Y%m%d") is not None
    seconds = (parse_timestamp(text, day_first) for day_first in (True, False))
    return not is_clock(text) and any(value is not None and value % 86_400 == 0 for value in seconds)


def parse_timestamp(text: str, day_first: bool) -> float | None:
    """Parse a stripped text, or return None if it is not a time. A time of day alone falls on 1 January 1970."""
    if not 4 <= len(text) <= 60:
        return None
    text = _COMPACT.sub(lambda match: "{}-{}-{} {}:{}:{}".format(*match.groups("00")), text.lower())
    clock = _CLOCK.search(text)
    if clock is None:
        return _parse_date(text, day_first)
    date = text[: clock.start()] + (clock["year"] or "")
    midnight = _parse_date(date, day_first) if date else 0.0
    hour = int(clock["h"])
    max_hour = 12 if clock["am_pm"] else 24
    if midnight is None or hour > max_hour:
        return None
    if clock["am_pm"]:
        hour %= 12
        if clock["am_pm"] == "p":
            hour += 12
    utc_offset_s = _ZONE_OFFSETS_H.get(clock["zone"], 0) * 3600
    if clock["sign"]:
        sign = -1 if clock["sign"] == "-" else 1
        utc_offset_s = sign * (int(clock["zone_h"]) * 3600 + int(clock["zone_m"] or 0) * 60)
    fraction_s = float("0." + clock["fraction"][1:]) if clock["fraction"] else 0.0
    return midnight + hour * 3600 + int(clock["m"]) * 60 + int(clock["s"] or 0) - utc_offset_s + fraction_s


def parse_timestamp_as(text: str, time_format: str) -> float | None:
    """Parse a text with a `strptime` format, or return None if it does not match."""
    try:
        time = datetime.strptime(text, time_format)
    except (ValueError, re.error):
        return None
    # `strptime` also takes fields of one digit, and would make a date of the number 101325.
    if text.isdigit() and time_format.startswith("%Y") and len(f"{time:{time_format}}") != len(text):
        return None
    return time.replace(tzinfo=time.tzinfo or timezone.utc).timestamp()


@lru_cache(maxsize=4096)
def _parse_date(date: str, day_first: bool) -> float | None:
    """Return the midnight at which a lower-case date begins, in seconds since 1970, or None if it is not a date."""
    date = _WEEKDAY.sub("", date)
    if match := _YEAR_FIRST.fullmatch(date):
        year, month, day = match[1], int(match[3]), int(match[4])
    elif match := _YEAR_LAST.fullmatch(date):
        first_field, separator, second_field, year = match.groups()
        if separator == "." and len(year) == 2 and len(date) < 8:
            return None  # a version, such as 1.2.10
        day, month = int(first_field), int(second_field)
        if not day_first:
            month, day = day, month
    elif match := _DAY_NAME.fullmatch(date) or _NAME_DAY.fullmatch(date):
        year, day = match["year"], int(match["day"])
        month = next(
            (month_number for month_number, name in enumerate(_MONTHS, 1) if name.startswith(match["month"])), 0
        )
    else:
        return None
    if len(year) == 4:
        century = 0
    elif int(year) >= 69:  # as in strptime
        century = 1900
    else:
        century = 2000
    try:
        return datetime(century + int(year), month, day, tzinfo=timezone.utc).timestamp()
    except ValueError:
        return None
