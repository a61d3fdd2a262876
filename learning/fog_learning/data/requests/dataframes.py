"""Raw rows that a program hands to a model: a mapping of names to columns, or a DataFrame."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date, datetime, time, timezone
from typing import Any

import numpy as np

from fog_common.wire.data.inputs import InputColumn
from fog_common.wire.serving.deployment import ServedColumn
from fog_learning.data.requests.served_columns import cells
from fog_learning.data.tables.encoding import encoded
from fog_learning.data.tables.reader.field_values import BOOLEANS, is_missing
from fog_learning.data.tables.reader.table import Column
from fog_learning.data.tables.reader.times import seconds

Array = np.ndarray[Any, Any]


def encoded_columns(inputs: Sequence[InputColumn], given: Any) -> Array:
    """As `encoded`, of the columns that `given` has under the names of `inputs`. ValueError names a column or a value that does not fit."""
    if lacking := [wanted.name for wanted in inputs if wanted.name not in given]:
        raise ValueError(f"the rows have no column {', '.join(lacking[:8])}, on which the model was trained")
    columns = [_column(wanted, given[wanted.name]) for wanted in inputs]
    if len(lengths := {len(column.values): wanted.name for wanted, column in zip(inputs, columns, strict=True)}) > 1:
        raise ValueError(f"the columns need the same number of rows ({', '.join(f'{name}: {rows}' for rows, name in lengths.items())})")
    return encoded(inputs, columns)


def _column(wanted: InputColumn, given: Any) -> Column:
    values = np.atleast_1d(np.asarray(given, dtype=None if hasattr(given, "dtype") else object))
    if values.ndim != 1:
        raise ValueError(f"column {wanted.name} has shape {values.shape}; give one value for each row")
    if values.dtype.kind == "M":
        values = values.astype("datetime64[us]").astype(object)
    if wanted.kind == "word":
        words: dict[str, int] = {}
        texts = cells([None if _is_missing(value) else value for value in values.tolist()], ServedColumn(wanted.name, "word"))
        places = [words.setdefault(str(text), len(words)) if text else -1 for text in texts]
        return Column("word", np.array(places, np.int32), tuple(words))
    plain = values.dtype.kind in "biuf" and wanted.kind != "boolean"
    numbers = values.astype(np.float64) if plain else np.array([_number(wanted, row, value) for row, value in enumerate(values.tolist())], np.float64)
    if (wrong := np.isinf(numbers) if wanted.fill is not None else ~np.isfinite(numbers)).any():
        row = int(wrong.argmax())
        why = "infinite" if np.isinf(numbers[row]) else "missing, and the model has nothing to fill in (data.missing)"
        raise ValueError(f"column {wanted.name}, row {row}: the value is {why}")
    if wanted.kind == "time":
        from fog_learning.data.tables.reader.typed import since_1970

        numbers = since_1970(numbers)[0]
    return Column(wanted.kind, numbers)


def _is_missing(value: Any) -> bool:
    try:
        return value is None or bool(value != value) or (isinstance(value, str) and not value.strip())  # noqa: PLR0124 (NaN, NaT)
    except TypeError:  # pandas.NA is neither true nor false
        return True


def _number(wanted: InputColumn, row: int, value: Any) -> float:
    if _is_missing(value) or (isinstance(value, str) and is_missing(value.strip())):
        return float("nan")
    try:
        if wanted.kind == "time":
            return _seconds(value)
        if wanted.kind == "number":
            return float(value)
        number = BOOLEANS[text] if (text := str(value).strip().lower()) in BOOLEANS else float(value)
        if number in (0.0, 1.0):
            return number
    except (TypeError, ValueError, OverflowError):
        pass
    hint = "; give a datetime, ISO 8601 text, or seconds since 1970" if wanted.kind == "time" else ""
    raise ValueError(f"column {wanted.name}, row {row}: {str(value)[:40]!r} cannot be read as a {wanted.kind}{hint}")


def _seconds(value: Any) -> float:
    """A time without a zone counts as UTC, as it does in a table."""
    if isinstance(value, np.datetime64):
        value = value.astype("datetime64[us]").item()
    if isinstance(value, str):
        if value.strip().isdecimal() and len(value.strip()) == len("YYYYMMDD"):  # a date, or seconds
            raise ValueError
        (either,) = {seconds(value.strip(), day_first) for day_first in (True, False)} - {None} or {float(value)}  # ValueError for 03/04/2024
        value = either
    if not isinstance(value, date):
        return float(value)
    moment = value if isinstance(value, datetime) else datetime.combine(value, time())
    return (moment if moment.tzinfo else moment.replace(tzinfo=timezone.utc)).timestamp()
