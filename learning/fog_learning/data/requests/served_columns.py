"""The named columns of a served model: which input holds each, and what a client may give as a value. Pure."""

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
EXPECTED: Final = {"number": "a number", "boolean": "true or false", "time": "a time in ISO 8601, or seconds since 1970", "word": "a string"}
MOST_NAMED: Final = 32
NAMES_CHARS: Final = 400
"""With MOST_NAMED, of the names in one text."""
_ISO: Final = re.compile(r"(\d{4})-?(\d\d)-?(\d\d)(?:[T ](\d\d)(?::?(\d\d)(?::?(\d\d(?:[.,]\d+)?))?)? ?(?:Z|([+-])(\d\d)(?::?(\d\d))?)?)?")


def served_columns(columns: Sequence[InputColumn]) -> tuple[ServedColumn, ...]:
    """What may be told of a model's columns to all who read the broker."""
    return tuple(ServedColumn(column.name, column.kind, column.kind == "word" or column.fill is not None) for column in columns)


def column_inputs(signature: Signature) -> list[tuple[TensorSpec, tuple[ServedColumn, ...]]]:
    """Each input whose second axis has named columns, with these in their order; [] if the model names none."""
    if not signature.columns:
        kind: ColumnKind = "word" if signature.inputs[0].datatype == "BYTES" else "number"
        return [(signature.inputs[0], tuple(ServedColumn(name, kind) for name in signature.features))] if signature.features else []
    return [(spec, tuple(each for each in signature.columns if (each.kind == "word") == (spec.datatype == "BYTES"))) for spec in signature.inputs]


def inputs_are_columns(signature: Signature) -> bool:
    """Whether the model has an input for each column of a table, as one that was converted for a DataFrame has."""
    return len(signature.inputs) > 1 and not signature.features and all(spec.shape[1:] == (1,) for spec in signature.inputs)


def is_by_name(given: Collection[object], signature: Signature) -> bool:
    """Whether values with these names are meant as columns, and not as the model's inputs."""
    inputs = {spec.name for spec in signature.inputs}
    if set(given) == inputs:
        return len(signature.features) == len(inputs) and set(signature.features) == inputs
    return any(name in given and name not in inputs for name in signature.features)


def lacking_columns(given: Collection[object], signature: Signature) -> str | None:
    """Why values with these names are not all columns of the model, as the end of a sentence; None if they are."""
    if lacking := [name for name in signature.features if name not in given]:
        return f"has no column {some_names(lacking)}, which the model takes"
    return "cannot name the model's columns, since two have the same name" if len(set(signature.features)) < len(signature.features) else None


def column_order(signature: Signature) -> str:
    """The order in which unnamed values are taken, for a person and of a bounded length; '' if the model names no columns."""
    if not signature.columns or len(signature.inputs) == 1:
        return some_names(signature.features)
    return "; ".join(f"{spec.name}: {some_names([column.name for column in columns])}" for spec, columns in column_inputs(signature))


def some_names(names: Sequence[str]) -> str:
    """'a, b, c', or 'a, b and 559 more'."""
    shown = list(names[:MOST_NAMED])
    while len(text := ", ".join(shown)) > NAMES_CHARS and len(shown) > 1:
        del shown[len(shown) * 3 // 4 :]
    return printable(text, NAMES_CHARS) + (f" and {len(names) - len(shown)} more" if len(shown) < len(names) else "")


def cells(values: Sequence[object], column: ServedColumn) -> list[float] | list[str]:
    """The values as the model takes them; None and NaN are missing. ValueError, which names the column and the place but no value."""
    done: list[float] | list[str] = []
    convert = _word if column.kind == "word" else _time if column.kind == "time" else _boolean if column.kind == "boolean" else _number
    try:
        for value in values:
            done.append(convert(value))  # type: ignore[arg-type]
    except (ValueError, TypeError, OverflowError):
        raise ValueError(f"column {printable(column.name, 128)!r}, value {len(done) + 1}: expected {EXPECTED[column.kind]}") from None
    return done


def _word(value: object) -> str:
    """As the reader of tables spells it. pandas holds whole numbers as floats if one of them is missing."""
    if isinstance(value, str | bytes):
        return normalize("NFC", (value if isinstance(value, str) else value.decode()).strip())
    if isinstance(value, bool):  # its spelling in the training table is unknown
        raise TypeError
    number = _number(value)
    return "" if isnan(number) else str(value) if isinstance(value, int) else repr(number).removesuffix(".0")


def _number(value: object) -> float:
    if value is None or (isinstance(value, str) and not value.strip()):
        return nan
    return float(value)  # type: ignore[arg-type]


def _boolean(value: object) -> float:
    return _number(BOOLEANS.get(value.strip().lower(), value) if isinstance(value, str) else value)


def _time(value: object) -> float:
    """A time without a zone is in UTC, as in a table."""
    if isinstance(value, str) or hasattr(value, "isoformat"):
        if (text := str(value).strip().upper()) == "NAT":
            return nan
        if text[4:5] == "-" or "T" in text:
            return _seconds(text)
        if len(text) == len("YYYYMMDD"):  # a date, or seconds
            raise ValueError
    return _number(value)


def _seconds(text: str) -> float:
    """Since 1970, of a time in ISO 8601. ValueError. The worker's pure core reaches this module, so it must not import datetime."""
    if not (found := _ISO.fullmatch(text)):
        raise ValueError
    year, month, day, hour, minute, zone_hour, zone_minute = (int(found[at] or 0) for at in (1, 2, 3, 4, 5, 8, 9))
    second, leap = float((found[6] or "0").replace(",", ".")), year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)
    lengths = (31, 28 + leap, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
    if not (1 <= month <= 12 and 1 <= day <= lengths[month - 1] and max(hour, zone_hour) < 24 and max(minute, second, zone_minute) < 60):
        raise ValueError
    leap_days = (year - 1) // 4 - (year - 1) // 100 + (year - 1) // 400 - 477  # 477 lie before 1970
    days = (year - 1970) * 365 + leap_days + sum(lengths[: month - 1]) + day - 1
    offset = (zone_hour * 60 + zone_minute) * (-1 if found[7] == "-" else 1)
    return ((days * 24 + hour) * 60 + minute - offset) * 60 + second


def fits(shape: Sequence[int], wanted: Sequence[int]) -> bool:
    """wanted: -1 for an axis of any length."""
    return len(shape) == len(wanted) and all(want in (-1, length) for length, want in zip(shape, wanted, strict=True))
