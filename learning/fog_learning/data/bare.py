"""Rows about which a model is asked, without labels and ids: an npy file, JSON, or lines of numbers."""

from __future__ import annotations

import json
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fog_learning.data.arrays import check_numbers
from fog_learning.data.base import DataError
from fog_learning.data.npz import channels_first
from fog_learning.inference.checks import fits

if TYPE_CHECKING:
    import numpy as np

    Array = np.ndarray[Any, Any]


def is_bare(file: Path, features: tuple[str, ...]) -> bool:
    """Whether `bare_rows` reads it; a CSV file only if its first line holds numbers that are not the names of `features`. OSError."""
    if file.suffix.lower() != ".csv":
        return file.suffix.lower() in (".npy", ".json")
    with file.open(encoding="utf-8-sig", errors="replace") as lines:
        fields = [field.strip() for field in lines.readline().split(",")]
    try:
        return bool([float(field) for field in fields]) and not (features and {*features} <= {*fields})
    except ValueError:
        return False


def bare_rows(file: Path, features: tuple[str, ...], shape: tuple[int, ...]) -> Array:
    """(rows, *shape) if the file holds one row or several, flat or in that shape; otherwise its array as it is. DataError, OSError.

    shape: of a row, -1 for an axis of any length. JSON may also hold an object for each row, with `features` as its keys.
    """
    import numpy as np

    try:
        if file.suffix.lower() == ".npy":
            x = np.array(np.lib.format.open_memmap(file, mode="r"))  # a header cannot claim more than the file holds
        elif file.suffix.lower() == ".json":
            x = np.array(_unnamed(file, json.loads(file.read_bytes()), features))
        else:
            x = np.loadtxt(file, delimiter=",", ndmin=2, encoding="utf-8-sig")
    except (ValueError, EOFError, RecursionError) as error:
        raise DataError(f"{file} holds no rows of numbers of equal length: {str(error).partition(';')[0][:200]}") from None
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


def _unnamed(file: Path, value: Any, features: tuple[str, ...]) -> Any:
    """Objects become lists in the order of `features`."""
    rows = [value] if isinstance(value, dict) else value
    if not (isinstance(rows, list) and rows and all(isinstance(row, dict) for row in rows)):
        return value
    if not features:
        raise DataError(f"{file}: the model was not trained on named columns; give an array of numbers")
    try:
        return [[row[name] for name in features] for row in rows]
    except KeyError as error:
        raise DataError(f"{file}: a row has no key {error}, on which the model was trained") from None
