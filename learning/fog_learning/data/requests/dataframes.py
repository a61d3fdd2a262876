"""Encode the rows that a program passes to a trained model, as a DataFrame or a mapping from names to columns.

Each `InputColumn` describes one column on which the model was trained. Its kind is `number`, `boolean`, `time` or
`word` (a categorical value), and its `fill`, if any, replaces a missing value. A `Column` holds parsed values, with
words stored as indices and -1 for a missing word.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date, datetime, time, timezone
from typing import Any

import numpy as np

from fog_common.wire.data.inputs import InputColumn
from fog_common.wire.serving.deployment import ServedColumn
from fog_learning.data.requests.served_columns import convert_cells
from fog_learning.data.tables.encoding import encode_columns
from fog_learning.data.tables.reader.field_values import BOOLEANS, is_missing
from fog_learning.data.tables.reader.table import Column
from fog_learning.data.tables.reader.times import parse_timestamp

Array = np.ndarray[Any, Any]


def encode_dataframe(inputs: Sequence[InputColumn], frame: Any) -> Array:
    """Encode the columns of `frame` that `inputs` names as an unscaled float64 matrix, with words one-hot.

    Raises:
        ValueError: A column is missing, or a value does not fit its column.
    """
    if missing := [input_column.name for input_column in inputs if input_column.name not in frame]:
        raise ValueError(f"the rows have no column {', '.join(missing[:8])}, on which the model was trained")
    columns = [_convert_column(input_column, frame[input_column.name]) for input_column in inputs]
    name_by_length = {
        len(column.values): input_column.name for input_column, column in zip(inputs, columns, strict=True)
    }
    if len(name_by_length) > 1:
        raise ValueError(
            "the columns need the same number of rows "
            f"({', '.join(f'{name}: {rows}' for rows, name in name_by_length.items())})"
        )
    return encode_columns(inputs, columns)


def _convert_column(input_column: InputColumn, raw_values: Any) -> Column:
    values = np.atleast_1d(np.asarray(raw_values, dtype=None if hasattr(raw_values, "dtype") else object))
    if values.ndim != 1:
        raise ValueError(f"column {input_column.name} has shape {values.shape}; give one value for each row")
    if values.dtype.kind == "M":
        values = values.astype("datetime64[us]").astype(object)
    if input_column.kind == "word":
        code_by_word: dict[str, int] = {}
        # Turn the values into text in the same way as for a request to a served model.
        texts = convert_cells(
            [None if _is_missing(value) else value for value in values.tolist()],
            ServedColumn(input_column.name, "word"),
        )
        codes = [code_by_word.setdefault(str(text), len(code_by_word)) if text else -1 for text in texts]
        return Column("word", np.array(codes, np.int32), tuple(code_by_word))
    is_numeric = values.dtype.kind in "biuf" and input_column.kind != "boolean"
    if is_numeric:
        numbers = values.astype(np.float64)
    else:
        parsed = [_parse_number(input_column, row, value) for row, value in enumerate(values.tolist())]
        numbers = np.array(parsed, np.float64)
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


def _is_missing(value: Any) -> bool:
    try:
        if value is None or value != value:  # noqa: PLR0124 (NaN, NaT)
            return True
        return isinstance(value, str) and not value.strip()
    except TypeError:  # pandas.NA is neither true nor false
        return True


def _parse_number(input_column: InputColumn, row: int, value: Any) -> float:
    if _is_missing(value) or (isinstance(value, str) and is_missing(value.strip())):
        return float("nan")
    try:
        if input_column.kind == "time":
            return _parse_timestamp(value)
        if input_column.kind == "number":
            return float(value)
        text = str(value).strip().lower()
        number = BOOLEANS[text] if text in BOOLEANS else float(value)
        if number in (0.0, 1.0):
            return number
    except (TypeError, ValueError, OverflowError):
        pass
    hint = "; give a datetime, ISO 8601 text, or seconds since 1970" if input_column.kind == "time" else ""
    raise ValueError(
        f"column {input_column.name}, row {row}: {str(value)[:40]!r} cannot be read as a {input_column.kind}{hint}"
    )


def _parse_timestamp(value: Any) -> float:
    """Return seconds since 1970. A time without a zone counts as UTC, as it does in a table."""
    if isinstance(value, np.datetime64):
        value = value.astype("datetime64[us]").item()
    if isinstance(value, str):
        if value.strip().isdecimal() and len(value.strip()) == len("YYYYMMDD"):  # ambiguous: a date, or seconds
            raise ValueError
        interpretations = {parse_timestamp(value.strip(), day_first) for day_first in (True, False)} - {None}
        # Unpacking raises ValueError for a date with two interpretations, such as 03/04/2024.
        (value,) = interpretations or {float(value)}
    if not isinstance(value, date):
        return float(value)
    timestamp = value if isinstance(value, datetime) else datetime.combine(value, time())
    return (timestamp if timestamp.tzinfo else timestamp.replace(tzinfo=timezone.utc)).timestamp()
