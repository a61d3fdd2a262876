"""Parse the timestamps in users' data files, in their common spellings, to seconds since 1970.

A time without a zone is taken as UTC.
"""

from __future__ import annotations

import re
from calendar import month_name
from datetime import datetime, timezone
from functools import lru_cache
from typing import Final

_ZONES_BY_OFFSET_H: Final = {
    0: "z utc gmt wet",
    1: "west cet",
    2: "cest eet",
    3: "eest",
    9: "jst",
    -4: "edt",
    -5: "est",
    -6: "mdt",
    -7: "mst pdt",
    -8: "pst",
}
_ZONE_OFFSETS_H: Final = {zone: hours for hours, zones in _ZONES_BY_OFFSET_H.items() for zone in zones.split()}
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
_DATES: Final = tuple(
    map(
        re.compile,
        [
            r"(?P<year>\d{4})([-/.])(?P<month>\d\d?)\2(?P<day>\d\d?)",
            # What is as short as 1.2.10 is a version.
            r"(?!\d\.\d\d?\.\d\d$|\d\d\.\d\.\d\d$)(?P<day>\d\d?)([-/.])(?P<month>\d\d?)\2(?P<year>\d{4}|\d\d)",
            r"(?P<day>\d\d?)(?:st|nd|rd|th|\.)?[-/ ]?(?P<month>[a-z]{3,9})\.?,?[-/ ]?(?P<year>\d{4}|\d\d)",
            r"(?P<month>[a-z]{3,9})\.?[- ]+(?P<day>\d\d?)(?:st|nd|rd|th)?,?[- ](?P<year>\d{4})",
        ],
    )
)


def is_time(text: str) -> bool:
    """Whether a text is a timestamp, with either the day or the month first."""
    return parse_timestamp(text, True) is not None or parse_timestamp(text, False) is not None


def is_clock(text: str) -> bool:
    """Whether a text is a time of day without a date."""
    return len(text) <= 60 and _CLOCK.match(text.lower()) is not None and is_time(text)


def names_zone(text: str) -> bool:
    """Whether a time has an offset from UTC or the name of a zone."""
    clock = _CLOCK.search(_with_colons(text))
    return clock is not None and bool(clock["zone"] or clock["sign"])


def _with_colons(text: str) -> str:
    return _COMPACT.sub(lambda match: "{}-{}-{} {}:{}:{}".format(*match.groups("00")), text.lower())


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
    text = _with_colons(text)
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
    if not (match := next(filter(None, (pattern.fullmatch(date) for pattern in _DATES)), None)):
        return None
    year, month, day = match.group("year", "month", "day")
    if match.re is _DATES[1] and not day_first:
        month, day = day, month
    if month.isalpha():
        month = str(next((number for number, name in enumerate(month_name) if name.lower().startswith(month)), 0))
    return parse_timestamp_as(f"{year} {month} {day}", "%Y %m %d" if len(year) == 4 else "%y %m %d")
