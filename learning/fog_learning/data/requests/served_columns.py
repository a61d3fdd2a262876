"""Map the named table columns in a prediction request to a served model's input tensors. Does no I/O.

A `Signature` describes the model: `inputs` are its tensors, and `features` are the names of its columns. Unless all
columns are plain numbers, `columns` gives the kind of each: `number`, `boolean`, `time` or `word` (a categorical
value). Words travel in a tensor of datatype BYTES, and all other kinds in a numeric one.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from math import isnan, nan
from typing import Final
from unicodedata import normalize

from fog_common.wire.data.inputs import ColumnKind, InputColumn
from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_common.wire.text import printable

BOOLEANS: Final = {"true": 1.0, "yes": 1.0, "on": 1.0, "false": 0.0, "no": 0.0, "off": 0.0}
EXPECTED_BY_KIND: Final = {
    "number": "a number",
    "boolean": "true or false",
    "time": "a time in ISO 8601, or seconds since 1970",
    "word": "a string",
}
MAX_LISTED_NAMES: Final = 32
MAX_NAME_LIST_CHARS: Final = 400
"""Together with `MAX_LISTED_NAMES`, this bounds a list of names in a message."""
_ISO_8601_PATTERN: Final = re.compile(
    r"(\d{4})-?(\d\d)-?(\d\d)(?:[T ](\d\d)(?::?(\d\d)(?::?(\d\d(?:[.,]\d+)?))?)? ?(?:Z|([+-])(\d\d)(?::?(\d\d))?)?)?"
)


def served_columns(columns: Sequence[InputColumn]) -> tuple[ServedColumn, ...]:
    """Return the part of a model's column descriptions that may be shown to any client of the fleet's MQTT broker.

    That is each column's name, its kind and whether its value may be missing, but no vocabulary or fill value.
    """
    return tuple(
        ServedColumn(column.name, column.kind, column.kind == "word" or column.fill is not None) for column in columns
    )


def column_inputs(signature: Signature) -> list[tuple[TensorSpec, tuple[ServedColumn, ...]]]:
    """Pair each input, as a request may give it, with the named columns along its second axis.

    Return [] if the model names no columns.
    """
    inputs = signature.request_inputs
    if not signature.columns:
        kind: ColumnKind = "word" if inputs[0].datatype == "BYTES" else "number"
        columns = tuple(ServedColumn(name, kind) for name in signature.features)
        return [(inputs[0], columns)] if columns else []
    return [
        (spec, tuple(column for column in signature.columns if (column.kind == "word") == (spec.datatype == "BYTES")))
        for spec in inputs
    ]


def sensor_inputs(signature: Signature) -> list[tuple[TensorSpec, tuple[ServedColumn, ...]]]:
    """Pair each input with the columns that a sensor gives it. Several inputs may share a column."""
    if not (names_by_input := signature.input_features):
        return column_inputs(signature)
    return [(spec, tuple(map(ServedColumn, names_by_input.get(spec.name, ())))) for spec in signature.request_inputs]


def inputs_are_columns(signature: Signature) -> bool:
    """Whether the model has an input for each column of a table, as one that was converted for a DataFrame has."""
    return (
        len(signature.inputs) > 1
        and not signature.features
        and all(spec.shape[1:] == (1,) for spec in signature.inputs)
    )


def is_keyed_by_column(provided_names: Collection[object], signature: Signature) -> bool:
    """Whether values with these names are meant as columns, and not as the model's inputs."""
    inputs = {spec.name for spec in signature.inputs}
    if set(provided_names) == inputs:  # they are column names only if the inputs are named after the columns
        return len(signature.features) == len(inputs) and set(signature.features) == inputs
    return any(name in provided_names and name not in inputs for name in signature.features)


def missing_columns_problem(provided_names: Collection[object], signature: Signature) -> str | None:
    """Return why these names do not cover the model's columns, as the end of a sentence, or None if they do."""
    if missing := [name for name in signature.features if name not in provided_names]:
        return f"has no column {format_names(missing)}, which the model takes"
    if len(set(signature.features)) < len(signature.features):
        return "cannot name the model's columns, since two have the same name"
    return None


def describe_column_order(signature: Signature) -> str:
    """Describe briefly the order in which unnamed values are taken. The text is empty if the model names no columns."""
    if not signature.columns or len(signature.inputs) == 1:
        return format_names(signature.features)
    return "; ".join(
        f"{spec.name}: {format_names([column.name for column in columns])}"
        for spec, columns in column_inputs(signature)
    )


def unnamed_values_problem(features: Sequence[str]) -> str:
    """Return why a model with `needs_names` refuses values without names."""
    return (
        "the model takes its values only by name, because its training tables have the columns in another order than "
        f"it has; name them ({format_names(features)}), or train it with their order in data.features"
    )


def format_names(names: Sequence[str]) -> str:
    """Format names as 'a, b, c', or as 'a, b and 559 more' if there are too many."""
    count = min(len(names), MAX_LISTED_NAMES)
    while len(text := ", ".join(names[:count])) > MAX_NAME_LIST_CHARS and count > 1:
        count = count * 3 // 4
    more = f" and {len(names) - count} more" if count < len(names) else ""
    return printable(text, MAX_NAME_LIST_CHARS) + more


def convert_cells(values: Sequence[object], column: ServedColumn) -> list[float] | list[str]:
    """Convert a column's values to what the model takes. None and NaN count as missing.

    Raises:
        ValueError: A value is of the wrong kind. The message gives the column and the position, but not the value.
    """
    converted: list[float] | list[str] = []
    converters = {"word": _to_word, "time": _to_timestamp, "boolean": _to_boolean}
    convert = converters.get(column.kind, _to_number)
    try:
        for value in values:
            converted.append(convert(value))  # type: ignore[arg-type]
    except (ValueError, TypeError, OverflowError):
        raise ValueError(
            f"column {printable(column.name, 128)!r}, value {len(converted) + 1}: "
            f"expected {EXPECTED_BY_KIND[column.kind]}"
        ) from None
    return converted


def _to_word(value: object) -> str:
    """Spell a value as the table reader would. pandas stores integers as floats if one of them is missing."""
    if isinstance(value, str | bytes):
        return normalize("NFC", (value if isinstance(value, str) else value.decode()).strip())
    if isinstance(value, bool):  # its spelling in the training table is unknown
        raise TypeError
    number = _to_number(value)
    if isnan(number):
        return ""
    return str(value) if isinstance(value, int) else repr(number).removesuffix(".0")


def _to_number(value: object) -> float:
    if value is None or (isinstance(value, str) and not value.strip()):
        return nan
    return float(value)  # type: ignore[arg-type]


def _to_boolean(value: object) -> float:
    return _to_number(BOOLEANS.get(value.strip().lower(), value) if isinstance(value, str) else value)


def _to_timestamp(value: object) -> float:
    """Return seconds since 1970. A time without a zone counts as UTC, as it does in a table."""
    if isinstance(value, str) or hasattr(value, "isoformat"):
        if (text := str(value).strip().upper()) == "NAT":  # NaT ("not a time") is a missing time in pandas
            return nan
        if text[4:5] == "-" or "T" in text:
            return _parse_iso_8601(text)
        if len(text) == len("YYYYMMDD"):  # ambiguous: a date, or seconds
            raise ValueError
    return _to_number(value)


def _parse_iso_8601(text: str) -> float:
    """Parse an ISO 8601 time to seconds since 1970, or raise `ValueError`.

    `datetime` is not used, because this module is imported by code that is forbidden to import any access to a clock.
    """
    if not (match := _ISO_8601_PATTERN.fullmatch(text)):
        raise ValueError
    year, month, day, hour, minute, zone_hour, zone_minute = (int(match[index] or 0) for index in (1, 2, 3, 4, 5, 8, 9))
    second = float((match[6] or "0").replace(",", "."))
    is_leap_year = year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)
    month_lengths = (31, 29 if is_leap_year else 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
    is_valid_date = 1 <= month <= 12 and 1 <= day <= month_lengths[month - 1]
    is_valid_time = max(hour, zone_hour) < 24 and max(minute, second, zone_minute) < 60
    if not (is_valid_date and is_valid_time):
        raise ValueError
    leap_days = (year - 1) // 4 - (year - 1) // 100 + (year - 1) // 400 - 477  # 477 leap days precede 1970
    days = (year - 1970) * 365 + leap_days + sum(month_lengths[: month - 1]) + day - 1
    zone_offset_minutes = (zone_hour * 60 + zone_minute) * (-1 if match[7] == "-" else 1)
    return ((days * 24 + hour) * 60 + minute - zone_offset_minutes) * 60 + second


def shape_matches(shape: Sequence[int], expected_shape: Sequence[int]) -> bool:
    """Whether `shape` equals `expected_shape`, in which -1 matches any length."""
    return len(shape) == len(expected_shape) and all(
        expected in (-1, length) for length, expected in zip(shape, expected_shape, strict=True)
    )
