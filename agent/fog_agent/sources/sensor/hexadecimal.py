"""Finds the fields of a sensor whose texts are hexadecimal. Does no I/O.

`0398` alone does not show its base. So the hexadecimal value is a quantity of its own, `NAME.hex`, and a model that has
learned it asks for that name from the first message on.
"""

from __future__ import annotations

import re
from typing import Final

MAX_DIGITS: Final = 8
"""A longer text packs several values, in a layout that only the device's manual knows."""
MIN_LETTERED_TEXTS: Final = 3
"""Fewer different texts with letters may be error codes among decimal numbers, such as `E1`."""

HEX_OR_DECIMAL_CHARS: Final = "0123456789abcdefABCDEFxX.-"
"""A text with any other says nothing about its field."""
_HEX: Final = re.compile(r"0[xX][0-9a-fA-F]+|(?:[0-9a-fA-F]{2})+")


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
