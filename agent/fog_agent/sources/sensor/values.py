"""Reads the values in a sensor's messages as numbers, times and hexadecimal texts.

`0398` alone does not show its base. So the hexadecimal value is a quantity of its own, `NAME.hex`, and a model that has
learned it asks for that name from the first message on.
"""

from __future__ import annotations

import re
from math import isfinite, nan
from typing import Final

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
MAX_DIGITS: Final = 8
"""A longer text packs several values, in a layout that only the device's manual knows."""
MIN_LETTERED_TEXTS: Final = 3
"""Fewer different texts with letters may be error codes among decimal numbers, such as `E1`."""

HEX_OR_DECIMAL_CHARS: Final = "0123456789abcdefABCDEFxX.-"
"""A text with any other says nothing about its field."""
_HEX: Final = re.compile(r"0[xX][0-9a-fA-F]+|(?:[0-9a-fA-F]{2})+")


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


class HexText(str):
    """A text that must not be read as a decimal number. To a column of words it is a word like any other."""

    __slots__ = ()


class HexField:
    """Follows the texts of one field."""

    def __init__(self) -> None:
        self.is_hex = False
        self._width = 0
        self._has_one_width = True
        self._lettered: set[str] = set()

    def mark(self, text: str) -> str:
        """Take the field's next text, and return it as `HexText` if it is one."""
        if not _HEX.fullmatch(text):
            self._has_one_width &= not text.lstrip("-").replace(".", "").isdecimal()
            return HexText(text) if self.is_hex and text[:1].isdigit() else text
        self._width = self._width or len(text)
        self._has_one_width &= len(text) == self._width
        has_letters = (self._has_one_width or text[1] in "xX") and not text.isdecimal()
        if has_letters and not self.is_hex:
            self._lettered.add(text)
            self.is_hex = text[0] == "0" or len(self._lettered) >= MIN_LETTERED_TEXTS
        return HexText(text) if self.is_hex or has_letters else text  # 12E4 would pass for 120 000


def hex_value(text: str) -> float | HexText:
    """Return the unsigned number that a text spells, or the text if it spells none or several."""
    is_number = re.fullmatch(rf"(0[xX])?[0-9a-fA-F]{{1,{MAX_DIGITS}}}", text)
    return float(int(text, 16)) if is_number else HexText(text)
