"""Infers the kind of a table's column from its texts, and parses them into values.

A column arrives as chunks, which are Arrow arrays of strings. Some functions also return a note that tells the user
what was guessed. Notes quote no values, since they leave the node.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final
from unicodedata import normalize

import numpy as np
import pyarrow as pa

from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import ColumnKind
from fog_common.wire.data.readings import units_per_second
from fog_learning.data.tables.reader.arrays import arrow_to_numpy, cast_with_nulls
from fog_learning.data.tables.reader.digit_times import parse_digit_times
from fog_learning.data.tables.reader.field_values import (
    BOOLEANS,
    detect_decimal_marks,
    has_unit,
    is_missing,
    is_missing_word,
    is_number,
    parse_number,
)
from fog_learning.data.tables.reader.source import ArrowArray
from fog_learning.data.tables.reader.table import Column
from fog_learning.data.tables.reader.times import is_time, names_zone, parse_timestamp, parse_timestamp_as
from fog_learning.job.table_format import TableFormat

if TYPE_CHECKING:
    from fog_learning.data.tables.reader.table import Array

_REMEDY: Final = "correct or remove the row, or leave the column out with data.ignore"
DECIMAL_COMMA_NOTE: Final = "the decimal mark is a comma"
_SHORT_DATE: Final = re.compile(r"(\d\d)[-/.]\d\d[-/.](\d\d)(?!\d)")
_DECIMAL_MARK_NAMES: Final = {".": "point", ",": "comma"}
_SAMPLE_ROWS: Final = 1000
"""The number of rows, spread over the column, from which its kind is inferred."""


class Wrong(Exception):
    """A value cannot be parsed. The caller adds the file and the column, and raises a `DataError`.

    `reason` may quote the value. `public_message` quotes none, so a node with private data can report it. `ambiguous`
    means that a setting in the job file would settle how to read the value.
    """

    def __init__(self, row: int, reason: str, public_message: str, ambiguous: bool = False) -> None:
        self.row = row
        self.reason = reason
        self.public_message = public_message
        self.ambiguous = ambiguous


@dataclass(frozen=True, slots=True)
class DistinctTexts:
    """A dictionary-encoded column, so that each distinct text is parsed only once. `codes` indexes `distinct`."""

    distinct: list[str]
    """The stripped texts, in order of first appearance."""
    codes: Array

    @staticmethod
    def from_chunks(chunks: Sequence[ArrowArray]) -> DistinctTexts:
        """Encode a sequence of Arrow string arrays."""
        encoded = pa.chunked_array(chunks, pa.string()).cast(pa.large_string()).dictionary_encode().chunks
        if not encoded:
            return DistinctTexts([], np.empty(0, np.int32))
        distinct = [text.strip() for text in encoded[-1].dictionary.to_pylist()]
        return DistinctTexts(distinct, np.concatenate([arrow_to_numpy(chunk.indices, "int32", 0) for chunk in encoded]))

    def parse_all(self, parse: Callable[[str], float | None], reason: str) -> Array:
        """Return the float64 value of every row. Raise `Wrong` for the first text for which `parse` returns None."""
        values = []
        for text in self.distinct:
            value = np.nan if is_missing(text) else parse(text)
            if value is None:
                raise self.error_for(text, reason)
            values.append(value)
        return np.array(values, np.float64)[self.codes]

    def are_booleans(self) -> bool:
        return all(_parse_boolean(text) is not None or is_missing(text) for text in self.distinct)

    def first_row(self, text: str) -> int:
        return int(np.argmax(self.codes == self.distinct.index(text)))

    def error_for(self, text: str, reason: str, ambiguous: bool = False) -> Wrong:
        """Return an error about the first row with this text. `reason` follows the text, and must quote no value."""
        return Wrong(self.first_row(text), f"{text[:40]!r} {reason}", f"a value {reason}", ambiguous)


def infer_kind(chunks: Sequence[ArrowArray], format: TableFormat) -> ColumnKind:
    """Return the kind of the majority of values, so that a typo among numbers is an error and not a word column."""
    step = max(1, sum(map(len, chunks)) // _SAMPLE_ROWS)
    sample = [chunk[index].as_py().strip() for chunk in chunks for index in range(0, len(chunk), step)]
    present = [text for text in sample if not is_missing(text)]
    if not present and step > 1:
        present = [text for text in DistinctTexts.from_chunks(chunks).distinct if not is_missing(text)][:_SAMPLE_ROWS]
    if not present:
        return "word" if any(not is_missing_word(text) and text.isalpha() for text in sample) else "number"
    if format.time_format:
        time_count = sum(parse_timestamp_as(text, format.time_format) is not None for text in present)
        if 2 * time_count > len(present):
            return "time"
    if any(text.lower() in BOOLEANS for text in present) and DistinctTexts.from_chunks(chunks).are_booleans():
        return "boolean"
    # A measurement with a unit, such as `1.5 bar`, counts as a number.
    if 2 * sum(is_number(text) or has_unit(text) for text in present) > len(present):
        return "number"
    return "time" if 2 * sum(map(is_time, present)) > len(present) else "word"


def parse_words(chunks: Sequence[ArrowArray], format: TableFormat, missing_numbers: Collection[float]) -> Column:
    """Return a column of words, keeping their spelling apart from Unicode normalisation (NFC).

    `missing_numbers` count as missing however they are spelled, since the values of a long table mix numbers and words.
    """
    texts = DistinctTexts.from_chunks(chunks)
    code_by_word: dict[str, int] = {}
    not_missing = {text.lower() for text in format.not_missing if text}
    missing_markers = dict.fromkeys(
        text for text in texts.distinct if is_missing_word(text) and text.lower() not in not_missing
    )
    missing = {
        text
        for text in texts.distinct
        if missing_numbers and parse_number(text.replace(",", "."), ".") in missing_numbers
    }
    missing.update(missing_markers)
    codes = [
        -1 if text in missing else code_by_word.setdefault(normalize("NFC", text), len(code_by_word))
        for text in texts.distinct
    ]
    return Column(
        "word", np.array(codes, np.int32)[texts.codes], tuple(code_by_word), tuple(filter(None, missing_markers))
    )


def parse_booleans(chunks: Sequence[ArrowArray]) -> Array:
    """Parse booleans to 0 and 1."""
    return DistinctTexts.from_chunks(chunks).parse_all(
        _parse_boolean, f"is not true or false (or yes/no, on/off, 1/0); {_REMEDY}"
    )


def _parse_boolean(text: str) -> float | None:
    value = BOOLEANS.get(text.lower(), parse_number(text, "."))
    return value if value in (0, 1) else None


def parse_numbers(
    chunks: Sequence[ArrowArray], configured_decimal: str | None, file_decimal: str | None, default_decimal: str
) -> tuple[Array, str]:
    """Parse one file's column of numbers, working out its decimal mark.

    `configured_decimal` is the mark that the user has set, `file_decimal` the one that the rest of the file shows, and
    `default_decimal` the one that the field separator suggests. The note that comes with the values may be empty.
    """
    texts = DistinctTexts.from_chunks(chunks)
    # This file may write the numbers 0 and 1 as booleans. Looking at a few texts first rules that out cheaply.
    if any(text.lower() in BOOLEANS for text in texts.distinct[:8]) and texts.are_booleans():
        return parse_booleans(chunks), ""
    decimal_marks = {configured_decimal} if configured_decimal else detect_decimal_marks(texts.distinct)
    if len(decimal_marks) > 1:  # use the more common mark, so that values with the other one are errors
        counts = np.bincount(texts.codes)
        rows = {mark: counts @ [parse_number(text, mark) is not None for text in texts.distinct] for mark in ".,"}
        decimal_marks = {max(rows, key=rows.__getitem__)}
    decimal = next(iter(decimal_marks), file_decimal)
    if decimal is None:  # digits that are grouped twice, as in 1,000,000, show which mark it is not
        grouped = (text for text in texts.distinct if max(text.count(","), text.count(".")) > 1 and is_number(text))
        decimal = next(("." if "," in text else "," for text in grouped), None)
    for text in texts.distinct if decimal is None else ():
        if "," in text or ("." in text and default_decimal == ","):
            point, comma = parse_number(text, "."), parse_number(text, ",")
            if point is not None and comma is not None:
                remedy = "set data.format.decimal to '.' or ','"
                reason = f"{text[:40]!r} may be {point:g} or {comma:g}; {remedy}"
                raise Wrong(texts.first_row(text), reason, f"the decimal mark is unclear; {remedy}", ambiguous=True)
    mark = decimal or "."
    reason = f"is not a number; {_REMEDY}; if it means no value, list it in data.format.missing"
    values = texts.parse_all(lambda text: parse_number(text, mark), reason)
    thousands_mark = "," if mark == "." else "."
    if not configured_decimal and any(thousands_mark in text and not is_missing(text) for text in texts.distinct):
        note = (
            f"the decimal mark is a {_DECIMAL_MARK_NAMES[mark]}, "
            f"and {_DECIMAL_MARK_NAMES[thousands_mark]}s group digits (data.format.decimal overrides this)"
        )
    elif mark == "," and not configured_decimal:
        note = DECIMAL_COMMA_NOTE
    else:
        note = ""
    return values, note


def parse_times(chunks: Sequence[ArrowArray], format: TableFormat, known_day_first: bool | None) -> tuple[Column, str]:
    """Parse a column of times, and return it with a note that may be empty.

    `known_day_first` is the order in a model's training tables. It decides where the dates themselves do not.
    """
    texts_in_order = (text.as_py().strip() for chunk in chunks for text in chunk)
    is_local = not names_zone(next((text for text in texts_in_order if not is_missing(text)), "0:00z"))
    if format.time_format is None and (values := _parse_iso_8601(chunks)) is not None:
        return Column("time", values, is_local=is_local), ""
    texts = DistinctTexts.from_chunks(chunks)
    time_format = format.time_format
    reason = (
        f"is not a time{f' of the form {time_format}' if time_format else ''}; "
        "correct or remove the row, or set data.format.time_format"
    )
    present = [text for text in texts.distinct if not is_missing(text)]
    if time_format and any(parse_timestamp_as(text, time_format) is not None for text in present[:_SAMPLE_ROWS]):
        values = texts.parse_all(lambda text: parse_timestamp_as(text, time_format), reason)
        conventions = TableConventions(time_format=time_format)
        return Column(
            "time", values, conventions=conventions, is_local="%z" not in time_format.lower() and is_local
        ), ""
    if 2 * sum(map(is_number, present[:_SAMPLE_ROWS])) > len(present[:_SAMPLE_ROWS]):
        decimal = format.decimal or ("," if "," in detect_decimal_marks(present[:_SAMPLE_ROWS]) else ".")
        numbers = texts.parse_all(lambda text: parse_number(text, decimal), reason)
        if parsed := parse_digit_times(numbers):
            values, digit_format = parsed
            column = Column("time", values, conventions=TableConventions(time_format=digit_format), is_local=True)
            return column, f"the digits are read as times ({digit_format})"
        values, note = to_epoch_seconds(numbers)
        return Column("time", values), note
    day_first, note = format.day_first, ""
    if day_first is None:
        day_first, note = _infer_day_first(texts, present, known_day_first)
    values = texts.parse_all(lambda text: parse_timestamp(text, day_first is not False), reason)
    return Column("time", values, conventions=TableConventions(day_first), is_local=is_local), note


def to_epoch_seconds(values: Array) -> tuple[Array, str]:
    """Convert numeric timestamps to seconds, and return them with a note that may be empty.

    Numbers that would lie after the year 5000 as seconds are taken as milli-, micro- or nanoseconds.
    """
    finite = np.abs(values[np.isfinite(values)])
    median = float(np.median(finite)) if len(finite) else 0.0
    per_second = units_per_second(median)
    unit = {1e3: "milli", 1e6: "micro", 1e9: "nano"}.get(per_second)
    return values / per_second, f"the times are read as {unit}seconds since 1970" if unit else ""


def _infer_day_first(texts: DistinctTexts, present: list[str], known: bool | None) -> tuple[bool | None, str]:
    """Return whether the dates begin with the day, or None if that makes no difference, and a note.

    `present` are the texts that are not missing values. `known` decides if they allow both orders.
    """
    short_dates = [match for text in present if (match := _SHORT_DATE.match(text))]
    first_parts = {match[1] for match in short_dates}
    last_parts = {match[2] for match in short_dates}
    # If the last part varies more than the first, it is probably the day and not the year.
    if known is None and len(first_parts) <= 2 and len(first_parts) < len(last_parts):
        raise texts.error_for(
            short_dates[0].string,
            "may begin with the year; set data.format.time_format, or day_first if it does not",
            ambiguous=True,
        )
    ambiguous_value = None
    readings = []
    for text in present:
        by_day, by_month = parse_timestamp(text, True), parse_timestamp(text, False)
        readings.append((by_day, by_month))
        if (by_day is None) != (by_month is None):
            return by_month is None, f"dates are read with the {'day' if by_month is None else 'month'} first"
        if by_day != by_month:
            ambiguous_value = ambiguous_value or text
    if ambiguous_value is None:
        return None, ""
    if known is not None:
        return (
            known,
            f"dates are read with the {'day' if known else 'month'} first (data.format.day_first overrides this)",
        )
    if "." in ambiguous_value[:3]:  # the month rarely comes first with points
        times_by_day, times_by_month = np.array(readings, np.float64).T
        if are_days_in_a_row(times_by_month, times_by_day):
            return False, (
                "dates are read with the month first, since the days then follow each other "
                "(data.format.day_first overrides this)"
            )
        return True, "dates with points are read with the day first (data.format.day_first overrides this)"
    raise texts.error_for(
        ambiguous_value,
        "may begin with the day or with the month; set data.format.day_first to true or false",
        ambiguous=True,
    )


def are_days_in_a_row(times: Array, other_reading: Array) -> bool:
    """Whether `times` are those of a logger that ran for some days, which the other reading spreads over months.

    With only one time a day, they could as well be monthly values.
    """
    times = np.unique(times[~np.isnan(times)])
    has_several_times_a_day = len(times) >= 2 * len(np.unique(times // 86_400)) > 0
    return has_several_times_a_day and bool(np.nanmax(other_reading) - np.nanmin(other_reading) > 10 * np.ptp(times))


def _parse_iso_8601(chunks: Sequence[ArrowArray]) -> Array | None:
    """Parse a column with Arrow if all of it is in ISO 8601, and return None otherwise."""
    parts = [np.empty(0)]
    for chunk in chunks:
        timestamps = cast_with_nulls(chunk, pa.timestamp("ns"))
        if timestamps is None:
            timestamps = cast_with_nulls(chunk, pa.timestamp("ns", "UTC"))
        if timestamps is None:
            return None
        null_sentinel = np.iinfo(np.int64).min
        nanoseconds = arrow_to_numpy(timestamps, "int64", null_sentinel)
        whole_seconds, fraction_ns = np.divmod(nanoseconds, 10**9)
        parts.append(np.where(nanoseconds == null_sentinel, np.nan, whole_seconds + fraction_ns / 1e9))
    return np.concatenate(parts)
