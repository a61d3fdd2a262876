"""Encode the rows that a program passes to a trained model, as a DataFrame or a mapping from names to columns.

A `Column` holds parsed values, with words stored as indices and -1 for a missing word.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from datetime import date, datetime, time, timezone
from typing import Any, Final

import numpy as np

from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import UNKNOWN_WORD_EFFECT, InputColumn
from fog_common.wire.serving.deployment import ServedColumn
from fog_common.wire.text import format_list
from fog_learning.array_type import Array
from fog_learning.data.requests.served_columns import convert_cells, format_names
from fog_learning.data.tables.encoding import encode_columns
from fog_learning.data.tables.known_words import KnownWords
from fog_learning.data.tables.reader.field_values import BOOLEANS, is_missing
from fog_learning.data.tables.reader.table import Column
from fog_learning.data.tables.reader.times import parse_timestamp, parse_timestamp_as

MAX_QUOTED_WORDS: Final = 5


def encode_dataframe(
    inputs: Sequence[InputColumn], frame: Any, conventions: TableConventions = TableConventions()
) -> Array:
    """Encode the columns of `frame` that `inputs` names as an unscaled float64 matrix, with words one-hot.

    `conventions` says how the training tables wrote times and missing values. An unknown word gives a Python warning.

    Raises:
        ValueError: A column is missing, or a value does not fit its column.
    """
    if missing := [input_column.name for input_column in inputs if input_column.name not in frame]:
        raise ValueError(f"the rows have no column {', '.join(missing[:8])}, on which the model was trained")
    columns = [_convert_column(input_column, frame[input_column.name], conventions) for input_column in inputs]
    name_by_length = {
        len(column.values): input_column.name for input_column, column in zip(inputs, columns, strict=True)
    }
    if len(name_by_length) > 1:
        raise ValueError(
            "the columns need the same number of rows "
            f"({', '.join(f'{name}: {rows}' for rows, name in name_by_length.items())})"
        )
    return encode_columns(inputs, columns)


def _convert_column(input_column: InputColumn, raw_values: Any, conventions: TableConventions) -> Column:
    values = np.atleast_1d(np.asarray(raw_values, dtype=None if hasattr(raw_values, "dtype") else object))
    if values.ndim != 1:
        raise ValueError(f"column {input_column.name} has shape {values.shape}; give one value for each row")
    if values.dtype.kind == "M":
        values = values.astype("datetime64[us]").astype(object)
    if input_column.kind == "word":
        return _convert_words(input_column, values.tolist(), conventions)
    has_time_format = input_column.kind == "time" and conventions.time_format
    is_numeric = values.dtype.kind in "biuf" and input_column.kind != "boolean" and not has_time_format
    if is_numeric:
        numbers = values.astype(np.float64)
    else:
        parsed = [_parse_number(input_column, row, value, conventions) for row, value in enumerate(values.tolist())]
        numbers = np.array(parsed, np.float64)
    numbers[np.isin(numbers, conventions.missing_numbers)] = np.nan
    invalid = np.isinf(numbers) if input_column.fill is not None else ~np.isfinite(numbers)
    if invalid.any():
        row = int(invalid.argmax())
        reason = (
            "infinite" if np.isinf(numbers[row]) else "missing, and the model has nothing to fill in (data.missing)"
        )
        raise ValueError(f"column {input_column.name}, row {row}: the value is {reason}")
    if input_column.kind == "time":
        from fog_learning.data.tables.reader.typed import to_epoch_seconds

        numbers = to_epoch_seconds(numbers)[0]  # very large numbers are taken as milli-, micro- or nanoseconds
    return Column(input_column.kind, numbers)


def _convert_words(input_column: InputColumn, values: list[Any], conventions: TableConventions) -> Column:
    # Turn the values into text in the same way as for a request to a served model.
    cells = convert_cells(
        [None if _is_missing(value) else value for value in values], ServedColumn(input_column.name, "word")
    )
    known = KnownWords(input_column.words)
    code_by_text: dict[str, int] = {}
    codes = [code_by_text.setdefault(str(text), len(code_by_text)) if text else -1 for text in cells]
    words = tuple(map(known.spelling, code_by_text))
    numbers = {str(text) for text, value in zip(cells, values, strict=True) if not isinstance(value, str | bytes)}
    ambiguous = [word for word in words if word in numbers and known.is_ambiguous(word)]
    unknown = [word for word in words if word not in known and word not in (*ambiguous, *conventions.missing)]
    if ambiguous:
        warnings.warn(
            f"column {input_column.name}: several of the model's words have the value of {_quote(ambiguous)}; "
            f"give the column as text, as with pandas.read_csv(…, dtype={{{input_column.name!r}: str}})",
            stacklevel=1,
        )
    if unknown:
        warnings.warn(
            f"column {input_column.name}: the model does not know {_quote(unknown)}, "
            f"and {UNKNOWN_WORD_EFFECT}; it knows {format_names(input_column.words)}",
            stacklevel=1,
        )
    return Column("word", np.array(codes, np.int32), words)


def _quote(words: list[str]) -> str:
    return format_list([repr(word[:40]) for word in words], MAX_QUOTED_WORDS)


def _is_missing(value: Any) -> bool:
    try:
        if value is None or value != value:  # noqa: PLR0124 (NaN, NaT)
            return True
        return isinstance(value, str) and not value.strip()
    except TypeError:  # pandas.NA is neither true nor false
        return True


def _parse_number(input_column: InputColumn, row: int, value: Any, conventions: TableConventions) -> float:
    if _is_missing(value) or (
        isinstance(value, str) and (is_missing(value.strip()) or value.strip() in conventions.missing)
    ):
        return float("nan")
    try:
        if input_column.kind == "time":
            return _parse_timestamp(value, conventions)
        if input_column.kind == "number":
            return float(value)
        text = str(value).strip().lower()
        number = BOOLEANS[text] if text in BOOLEANS else float(value)
        if number in (0.0, 1.0, *conventions.missing_numbers):
            return number
    except (TypeError, ValueError, OverflowError):
        pass
    hint = "; give a datetime, ISO 8601 text, or seconds since 1970" if input_column.kind == "time" else ""
    raise ValueError(
        f"column {input_column.name}, row {row}: {str(value)[:40]!r} cannot be read as a {input_column.kind}{hint}"
    )


def _parse_timestamp(value: Any, conventions: TableConventions) -> float:
    """Return seconds since 1970. A time without a zone counts as UTC, as it does in a table."""
    if isinstance(value, np.datetime64):
        value = value.astype("datetime64[us]").item()
    if conventions.time_format and isinstance(value, str | int | float):
        # pandas reads a time such as 202603140030 as a number. Seconds since 1970 would give a year before 1970.
        seconds = parse_timestamp_as(str(value).strip().removesuffix(".0"), conventions.time_format)
        if seconds is not None and (isinstance(value, str) or 0 <= seconds < 2**32):
            return seconds
    if isinstance(value, str):
        if value.strip().isdecimal() and len(value.strip()) == len("YYYYMMDD"):  # ambiguous: a date, or seconds
            raise ValueError
        orders = (True, False) if conventions.day_first is None else (conventions.day_first,)
        interpretations = {parse_timestamp(value.strip(), day_first) for day_first in orders} - {None}
        # Unpacking raises ValueError for a date with two interpretations, such as 03/04/2024.
        (value,) = interpretations or {float(value)}
    if not isinstance(value, date):
        return float(value)
    timestamp = value if isinstance(value, datetime) else datetime.combine(value, time())
    return (timestamp if timestamp.tzinfo else timestamp.replace(tzinfo=timezone.utc)).timestamp()
