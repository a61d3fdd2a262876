"""Interprets the text of one field as a missing value, a boolean or a number, in the spellings of many tools."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from fog_learning.data.tables.reader.times import is_time

_SHEET_ERRORS: Final = (
    *("#div/0!", "#value!", "#ref!", "#num!", "#name?", "#null!", "#spill!", "#calc!", "#error!"),
    *("#wert!", "#bezug!", "#zahl!", "#valeur!", "#nombre!", "#valore!", "#valor!", "#¡valor!", "#¡div/0!", "#n/d"),
)
MISSING_MARKERS: Final = frozenset(
    ["", "#n/a", "#na", "#nv", "n/a", "na", "<na>", "nan", "-nan", "nat", "null", "(null)", "?", "\\n", "unavailable"]
).union(_SHEET_ERRORS)
"""The spellings of a missing value, in lower case. A backslash followed by N is the NULL of database dumps."""
NUMERIC_MISSING_MARKERS: Final = MISSING_MARKERS | {
    "none",
    "nil",
    "unknown",
    "undefined",
    "missing",
    "n.a.",
    "-",
    "--",
    "---",
    "\u2013",
    "\u2014",
    ".",
}
"""Some of these are good names of classes, so they stand for a missing value only among numbers, booleans and times."""
BOOLEANS: Final = {"true": 1.0, "false": 0.0, "yes": 1.0, "no": 0.0, "on": 1.0, "off": 0.0}

_UNICODE_SIGNS: Final = str.maketrans("\u2212\uff0d\uff0b\uff0e", "--+.")
"""Maps the Unicode minus and the full-width signs and point to ASCII. `float` reads full-width digits itself."""
_SPACE_GROUPED_NUMBER: Final = re.compile(r"[+-]?\d{1,3}(?:[ \u00a0\u202f\u2009'\u2019]\d{3})+(?:[.,]\d*)?")
_UNDERSCORE_GROUPED_NUMBER: Final = re.compile(r"[+-]?[1-9]\d{0,2}(?:_\d{3})+(?:[.,]\d*)?")
_GROUPED_NUMBER: Final = {
    ".": re.compile(r"[+-]?[1-9]\d{0,2}(?:,\d{2,3})*,\d{3}(?:\.\d*)?"),
    ",": re.compile(r"[+-]?[1-9]\d{0,2}(?:\.\d{3})+(?:,\d*)?"),
}
"""For each decimal mark, the pattern of a number with thousands separators."""
_WITH_UNIT: Final = re.compile(
    r"[+-]?(?:[$€£¥] ?-?\d[\d.,]*|\d[\d.,]*\s?(?:[%$€£¥]|°.?)|\d+[.,]\d+\s?[^\W\d][\w/]{0,5})"
)
"""Matches a number with a currency sign, a percent sign or degrees, or a decimal fraction with a short unit."""


def is_missing_word(text: str) -> bool:
    """Whether a stripped text stands for no value in any column."""
    return text.lower() in MISSING_MARKERS and text != "Na"  # sodium


def is_missing(text: str) -> bool:
    """Whether a stripped text stands for no value in a column of numbers, booleans or times."""
    return text.lower() in NUMERIC_MISSING_MARKERS


def parse_number(text: str, decimal: str) -> float | None:
    """Parse a stripped text with this decimal mark, or return None if it is not a number."""
    if "_" in text and not _UNDERSCORE_GROUPED_NUMBER.fullmatch(text):  # `float` would take the code 1_12 for 112
        return None
    if not text.isascii():
        text = text.translate(_UNICODE_SIGNS)
    thousands_mark = "," if decimal == "." else "."
    if thousands_mark in text:
        if not _GROUPED_NUMBER[decimal].fullmatch(text):
            return None
        text = text.replace(thousands_mark, "")
    try:
        return float(text.replace(",", "."))
    except ValueError:
        if not _SPACE_GROUPED_NUMBER.fullmatch(text):
            return None
        return float(re.sub(r"[^\d.+-]", "", text.replace(",", ".")))


def is_number(text: str) -> bool:
    """Whether a text is a number with either a decimal point or a decimal comma."""
    return parse_number(text, ".") is not None or parse_number(text, ",") is not None


def has_unit(text: str) -> bool:
    """Whether a text is a measurement such as `12 %` or `1.5 bar`, which would be useless as a word."""
    return _WITH_UNIT.fullmatch(text) is not None


def is_typed_value(text: str) -> bool:
    """Whether a stripped text is a number, a boolean or a time."""
    return is_number(text) or text.lower() in BOOLEANS or is_time(text)


def detect_decimal_marks(texts: Iterable[str]) -> set[str]:
    """Return the decimal marks that these texts prove. `1,5` proves the comma, whereas `1,500` proves nothing."""
    decimal_marks: set[str] = set()
    for text in texts:
        for mark, other in ((".", ","), (",", ".")):
            if (
                mark not in decimal_marks
                and mark in text
                and parse_number(text, mark) is not None
                and parse_number(text, other) is None
            ):
                decimal_marks.add(mark)
    return decimal_marks
