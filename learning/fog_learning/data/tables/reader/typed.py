"""From the texts of a column to its values, and which kind they are of. Notes quote no value, since they leave the node."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final
from unicodedata import normalize

import numpy as np
import pyarrow as pa

from fog_common.wire.data.inputs import ColumnKind
from fog_learning.data.tables.reader.arrays import cast_present, values_of
from fog_learning.data.tables.reader.field_values import BOOLEANS, has_unit, is_missing, is_missing_word, is_number, number, shown_decimals
from fog_learning.data.tables.reader.source import Arrow
from fog_learning.data.tables.reader.table import Column
from fog_learning.data.tables.reader.times import is_time, seconds, seconds_as
from fog_learning.job.table_format import TableFormat

if TYPE_CHECKING:
    from fog_learning.data.tables.reader.table import Array

_REMEDY: Final = "correct or remove the row, or leave the column out with data.ignore"
DECIMAL_COMMA: Final = "the decimal mark is a comma"
_SHORT_DATE: Final = re.compile(r"(\d\d)[-/.]\d\d[-/.](\d\d)(?!\d)")
_MARKS: Final = {".": "point", ",": "comma"}
_SAMPLE: Final = 1000
"""Rows, spread over the column, that decide its kind."""


class Wrong(Exception):
    """A value cannot be read. The caller knows the file and the column. fault: as of DataError."""

    def __init__(self, row: int, why: str, fault: str, unclear: bool = False) -> None:
        self.row, self.why, self.fault, self.unclear = row, why, fault, unclear


@dataclass(frozen=True, slots=True)
class Texts:
    """A column as its different texts, so that each is read once."""

    each: list[str]
    """Stripped, in the order in which they first stand."""
    codes: Array

    @staticmethod
    def of(chunks: Sequence[Arrow]) -> Texts:
        """Of Arrow arrays of text."""
        encoded = pa.chunked_array(chunks, pa.string()).cast(pa.large_string()).dictionary_encode().chunks
        if not encoded:
            return Texts([], np.empty(0, np.int32))
        each = [text.strip() for text in encoded[-1].dictionary.to_pylist()]
        return Texts(each, np.concatenate([values_of(chunk.indices, "int32", 0) for chunk in encoded]))

    def values(self, read: Callable[[str], float | None], why: str) -> Array:
        """float64 of all rows. Wrong for the first text of which `read` makes None."""
        values = []
        for text in self.each:
            value = np.nan if is_missing(text) else read(text)
            if value is None:
                raise self.wrong(text, why)
            values.append(value)
        return np.array(values, np.float64)[self.codes]

    def first_row(self, text: str) -> int:
        return int(np.argmax(self.codes == self.each.index(text)))

    def wrong(self, text: str, why: str, unclear: bool = False) -> Wrong:
        """About the first row with this text. why: follows the text, and holds no value itself."""
        return Wrong(self.first_row(text), f"{text[:40]!r} {why}", f"a value {why}", unclear)


def infer(chunks: Sequence[Arrow], format: TableFormat) -> ColumnKind:
    """The kind of most values, so that a typing error in a column of numbers is refused and does not turn them into words."""
    step = max(1, sum(map(len, chunks)) // _SAMPLE)
    sample = [chunk[at].as_py().strip() for chunk in chunks for at in range(0, len(chunk), step)]
    present = [text for text in sample if not is_missing(text)]
    if not present and step > 1:
        present = [text for text in Texts.of(chunks).each if not is_missing(text)][:_SAMPLE]
    if not present:
        return "word" if any(not is_missing_word(text) and text.isalpha() for text in sample) else "number"
    if format.time_format and 2 * sum(seconds_as(text, format.time_format) is not None for text in present) > len(present):
        return "time"
    if any(text.lower() in BOOLEANS for text in present) and all(_boolean(text) is not None or is_missing(text) for text in Texts.of(chunks).each):
        return "boolean"
    if 2 * sum(is_number(text) or has_unit(text) for text in present) > len(present):
        return "number"
    return "time" if 2 * sum(map(is_time, present)) > len(present) else "word"


def words(chunks: Sequence[Arrow], format: TableFormat) -> Column:
    """The texts as they are written, with an accent and its letter as one character."""
    texts, found = Texts.of(chunks), dict[str, int]()
    kept = {text.lower() for text in format.not_missing if text}
    marks = dict.fromkeys(text for text in texts.each if is_missing_word(text) and text.lower() not in kept)
    codes = [-1 if text in marks else found.setdefault(normalize("NFC", text), len(found)) for text in texts.each]
    return Column("word", np.array(codes, np.int32)[texts.codes], tuple(found), tuple(filter(None, marks)))


def booleans(chunks: Sequence[Arrow]) -> Array:
    """0 and 1."""
    return Texts.of(chunks).values(_boolean, f"is not true or false (or yes/no, on/off, 1/0); {_REMEDY}")


def _boolean(text: str) -> float | None:
    value = BOOLEANS.get(text.lower(), number(text, "."))
    return value if value in (0, 1) else None


def numbers(chunks: Sequence[Arrow], given: str | None, around: str | None, usual: str) -> tuple[Array, str]:
    """(values, a note or '') of a column of one file.

    Args:
        chunks: Its texts.
        given: The decimal mark that the user names.
        around: The one that the rest of the file shows.
        usual: The one that the separator suggests.
    """
    texts = Texts.of(chunks)
    if any(text.lower() in BOOLEANS for text in texts.each[:8]) and all(_boolean(text) is not None or is_missing(text) for text in texts.each):
        return booleans(chunks), ""
    shown = {given} if given else shown_decimals(texts.each)
    if len(shown) > 1:  # the rarer is refused
        counts = np.bincount(texts.codes)
        shown = {
            max(".,", key=lambda mark: sum(int(count) for text, count in zip(texts.each, counts, strict=True) if number(text, mark) is not None))
        }
    decimal = next(iter(shown), around)
    if decimal is None:
        both = ((text, number(text, "."), number(text, ",")) for text in texts.each if "," in text or "." in text)
        readings = [(text, point, comma) for text, point, comma in both if point is not None or comma is not None]
        decimal = next(("." if comma is None else "," for _, point, comma in readings if None in (point, comma)), None)
        if decimal is None and (doubt := next((each for each in readings if "," in each[0] or usual == ","), None)):
            remedy = "set data.format.decimal to '.' or ','"
            why = f"{doubt[0][:40]!r} may be {doubt[1]:g} or {doubt[2]:g}; {remedy}"
            raise Wrong(texts.first_row(doubt[0]), why, f"the decimal mark is unclear; {remedy}", unclear=True)
    mark = decimal or "."
    values = texts.values(lambda text: number(text, mark), f"is not a number; {_REMEDY}")
    other = "," if mark == "." else "."
    if not given and any(other in text and not is_missing(text) for text in texts.each):
        return values, f"the decimal mark is a {_MARKS[mark]}, and {_MARKS[other]}s group digits (data.format.decimal overrides this)"
    return values, DECIMAL_COMMA if mark == "," and not given else ""


def times(chunks: Sequence[Arrow], format: TableFormat) -> tuple[Array, str]:
    """(seconds since 1970, a note or '')."""
    if format.time_format is None and (values := _iso(chunks)) is not None:
        return values, ""
    texts, spelling = Texts.of(chunks), format.time_format
    why = f"is not a time{f' of the form {spelling}' if spelling else ''}; correct or remove the row, or set data.format.time_format"
    present = [text for text in texts.each if not is_missing(text)]
    if spelling and any(seconds_as(text, spelling) is not None for text in present[:_SAMPLE]):
        return texts.values(lambda text: seconds_as(text, spelling), why), ""
    if 2 * sum(map(is_number, present[:_SAMPLE])) > len(present[:_SAMPLE]):
        if all(len(text) == 8 and text[:2] in ("19", "20") and seconds_as(text, "%Y%m%d") is not None for text in present):
            return texts.values(lambda text: seconds_as(text, "%Y%m%d"), why), "eight digits are read as year, month and day"
        decimal = format.decimal or ("," if "," in shown_decimals(present[:_SAMPLE]) else ".")
        return since_1970(texts.values(lambda text: number(text, decimal), why))
    day_first, note = (format.day_first, "") if format.day_first is not None else _day_first(texts, present)
    return texts.values(lambda text: seconds(text, day_first), why), note


def since_1970(values: Array) -> tuple[Array, str]:
    """(seconds, a note or '') of numbers that count seconds or, if those would lie after the year 5000, a smaller unit."""
    finite = np.abs(values[np.isfinite(values)])
    usual = float(np.median(finite)) if len(finite) else 0.0
    for least, per_second, unit in ((1e17, 1e9, "nano"), (1e14, 1e6, "micro"), (1e11, 1e3, "milli")):
        if usual >= least:
            return values / per_second, f"the times are read as {unit}seconds since 1970"
    return values, ""


def _day_first(texts: Texts, present: list[str]) -> tuple[bool, str]:
    short = [found for text in present if (found := _SHORT_DATE.match(text))]
    firsts, lasts = ({found[at] for found in short} for at in (1, 2))
    if len(firsts) <= 2 and len(firsts) < len(lasts):  # the years would change more often than the days
        raise texts.wrong(short[0].string, "may begin with the year; set data.format.time_format, or day_first if it does not", unclear=True)
    doubt = None
    for text in present:
        by_day, by_month = seconds(text, True), seconds(text, False)
        if (by_day is None) != (by_month is None):
            return by_month is None, f"dates are read with the {'day' if by_month is None else 'month'} first"
        if by_day != by_month:
            doubt = doubt or text
    if doubt is None:
        return True, ""
    if "." in doubt[:3]:  # nobody writes the month first with points
        return True, "dates with points are read with the day first (data.format.day_first overrides this)"
    raise texts.wrong(doubt, "may begin with the day or with the month; set data.format.day_first to true or false", unclear=True)


def _iso(chunks: Sequence[Arrow]) -> Array | None:
    """The times of a column in ISO 8601, which Arrow reads; None for another."""
    parts = [np.empty(0)]
    for chunk in chunks:
        stamps = cast_present(chunk, pa.timestamp("ns"))
        stamps = cast_present(chunk, pa.timestamp("ns", "UTC")) if stamps is None else stamps
        if stamps is None:
            return None
        least = np.iinfo(np.int64).min
        nanoseconds = values_of(stamps, "int64", least)
        whole, part = np.divmod(nanoseconds, 10**9)
        parts.append(np.where(nanoseconds == least, np.nan, whole + part / 1e9))
    return np.concatenate(parts)
