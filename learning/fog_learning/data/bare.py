"""Rows about which a model is asked, without labels and ids: an npy file or JSON."""

from __future__ import annotations

import json
from itertools import chain
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fog_learning.data.arrays import check_numbers
from fog_learning.data.base import DataError
from fog_learning.data.npz import channels_first
from fog_learning.data.served_columns import fits

if TYPE_CHECKING:
    import numpy as np

    Array = np.ndarray[Any, Any]


def npy_rows(file: Path) -> Array:
    """The array of an npy file. DataError, OSError."""
    import numpy as np

    try:
        return np.array(np.lib.format.open_memmap(file, mode="r"))  # a header cannot claim more than the file holds
    except (ValueError, EOFError) as error:
        raise _no_rows(file, error) from None


def json_rows(file: Path, features: tuple[str, ...]) -> tuple[Any, bool]:
    """(the values of a JSON file, whether it names them). DataError, OSError.

    Named values become rows in the order of `features`. They are an object for each row, an object with a list or an object for each column, or
    `columns` beside `data`: the forms that pandas writes.
    """
    try:
        value = json.loads(file.read_bytes())
    except (ValueError, RecursionError) as error:
        raise _no_rows(file, error) from None
    rows = _records(file, value, features) if isinstance(value, dict) else value
    if not (isinstance(rows, list) and rows and all(isinstance(row, dict) for row in rows)):
        return rows, False
    if not features:
        raise DataError(f"{file}: the model was not trained on named columns; give an array of numbers")
    try:
        return [[row[name] for name in features] for row in rows], True
    except KeyError as error:
        raise DataError(f"{file}: a row has no key {error}, on which the model was trained") from None


def _records(file: Path, value: dict[str, Any], features: tuple[str, ...]) -> list[Any]:
    """An object for each row."""
    own = {name: value[name] for name in features if name in value}
    try:
        if not own and isinstance(value.get("data"), list):
            return [dict(zip(value["columns"], row, strict=True)) for row in value["data"]] if "columns" in value else value["data"]
        if not own and value and all(isinstance(row, dict) for row in value.values()):
            return list(value.values())
        if own and all(isinstance(column, list) for column in own.values()):
            return [dict(zip(own, row, strict=True)) for row in zip(*own.values(), strict=True)]
        if own and all(isinstance(column, dict) for column in own.values()):
            return [{name: column[key] for name, column in own.items()} for key in dict.fromkeys(chain.from_iterable(own.values()))]
    except (ValueError, KeyError, TypeError):
        raise DataError(f"{file}: the columns have different lengths; each needs one value for every row") from None
    return [value]


def _no_rows(file: Path, error: Exception) -> DataError:
    return DataError(f"{file} holds no rows of numbers of equal length: {str(error).partition(';')[0][:200]}")


def shaped(file: Path, values: Any, shape: tuple[int, ...]) -> Array:
    """(rows, *shape) if the values are one row or several, flat or in that shape; otherwise their array as it is. DataError.

    shape: of a row, -1 for an axis of any length.
    """
    import numpy as np

    try:
        x = np.asarray(values)
    except ValueError as error:
        raise _no_rows(file, error) from None
    if x.dtype == object and None in x.flat:
        raise DataError(
            f"{file}, row {np.argwhere(np.equal(np.atleast_2d(x), np.array(None)))[0][0] + 1}: a value is missing; correct or remove the row"
        )
    check_numbers(file, x.dtype)
    if not x.size:
        raise DataError(f"{file} has no rows")
    x = np.atleast_1d(x)
    for rows in (x, x[None], x[:, None], x[None, None]):
        if fits(rows.shape[1:], shape):
            return rows
    if x.ndim <= 2 and -1 not in shape and x.shape[-1] == prod(shape):
        return x.reshape(-1, *shape)
    return channels_first(x[None] if x.ndim in (1, len(shape)) else x)
