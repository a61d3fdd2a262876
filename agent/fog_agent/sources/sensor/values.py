"""Reads the values in a sensor's messages as numbers and times."""

from __future__ import annotations

from math import isfinite, nan
from typing import Final

from fog_agent.sources.sensor.hexadecimal import HexText
from fog_common.wire.data.readings import MAX_EPOCH_S, MIN_EPOCH_S, units_per_second
from fog_common.wire.serving.deployment import ServedColumn
from fog_learning.data.requests.served_columns import BOOLEANS, convert_cells

Value = float | str
Fields = dict[str, Value]
"""The values of one reading by their name or their dotted path in the JSON. A bare value has the empty path."""

BAD_QUALITY: Final = float("nan")
"""Replaces a value that its sender marks as bad. `is` tells it from other missing values."""
MISSING_WORDS: Final = frozenset(["", "nan", "-nan", "null", "n/a", "na", "unavailable"])
_MISSING_NUMBER_WORDS: Final = MISSING_WORDS | {"none", "nil", "unknown", "undefined", "-", "--"}
_TIME_COLUMN: Final = ServedColumn("time", "time")


def to_number(value: Value) -> float | None:
    """Return a value as a number, which is NaN if it is reported as missing. Return None for any other word."""
    if isinstance(value, str):
        try:
            if "_" in value or isinstance(value, HexText):  # Python would read 1_2 as 12
                return None
            value = float(value)
        except ValueError:
            word = str(value).lower()
            return nan if word in _MISSING_NUMBER_WORDS else BOOLEANS.get(word)
    return value if isfinite(value) else nan


def to_time(value: Value | None) -> float | None:
    """Return a timestamp in seconds since 1970, or None if the value is none. A time without a zone counts as UTC."""
    if isinstance(value, str):
        try:
            value = convert_cells([value], _TIME_COLUMN)[0]
        except ValueError:
            return None
    if not isinstance(value, float) or not 0 <= value < MAX_EPOCH_S * 1e9:
        return None
    return value / units_per_second(value)


def is_timestamp(value: Value) -> bool:
    """Whether a value is a date or a time since 1970, rather than a duration."""
    time = to_time(value)
    return time is not None and (time >= MIN_EPOCH_S or to_number(value) is None)
