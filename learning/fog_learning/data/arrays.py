"""Arrays in the form that torch takes, made of what files hold at little more than their own memory."""

from __future__ import annotations

import os
from collections.abc import Sequence
from math import isfinite
from typing import TYPE_CHECKING, Any, Final

from fog_learning.data.base import DataError
from fog_learning.data.lazy import LazyRows

if TYPE_CHECKING:
    import numpy as np

    Array = np.ndarray[Any, Any]

BLOCK: Final = 1024
"""Rows that are copied at a time."""
WIDER: Final = {"uint16": "int32", "uint32": "int64", "uint64": "int64", "float16": "float32", "longdouble": "float64", "bool": "uint8"}
"""dtype that torch cannot compute with -> one that holds its values."""
MOST: Final = 3.4028234663852886e38
"""Largest value of float32."""
LEAST_STEPS: Final = 1000
"""A column keeps float64 if float32 has fewer steps than this between its smallest and its largest value."""


def memory_bytes() -> int:
    """Memory of this machine: no file is unpacked beyond it."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def check_room(where: object, size: int) -> None:
    """DataError for contents of more bytes than this machine has memory. where: the file or array."""
    if size > memory_bytes():
        raise DataError(
            f"{where} unpacks to {size / 1e9:.1f} GB, this machine has {memory_bytes() / 1e9:.1f} GB of memory; divide it, or use a larger machine",
            "it needs more memory than this machine has; divide it, or use a larger machine",
        )


def check_numbers(where: object, dtype: np.dtype[Any]) -> None:
    """DataError for an array of anything but real numbers."""
    if dtype.kind not in "biuf":
        raise DataError(
            f"{where} holds {_kind(dtype)}; accepted: whole numbers and floats", "an array holds something else than whole numbers or floats"
        )


def _kind(dtype: np.dtype[Any]) -> str:
    kinds = {"U": "words", "S": "bytes", "O": "Python objects", "c": "complex numbers", "M": "dates", "m": "durations", "V": "records"}
    return f"{kinds.get(dtype.kind, 'values')} (dtype {str(dtype)[:40]})"


def for_torch(where: object, array: Array) -> Array:
    """The array in the machine's byte order and a dtype that torch computes with. DataError for other values than real numbers."""
    import numpy as np

    check_numbers(where, array.dtype)
    wider = next((np.dtype(target) for name, target in WIDER.items() if array.dtype.newbyteorder("=") == np.dtype(name)), None)
    if wider is not None and array.dtype.kind == "u" and array.size and array.max() > np.iinfo(wider).max:
        raise DataError(
            f"{where} holds {array.max()}; the largest whole number accepted is {np.iinfo(wider).max}",
            "an array holds a whole number that is too large",
        )
    with np.errstate(over="ignore", invalid="ignore"):  # a value that becomes infinite is found later, with its place
        return np.ascontiguousarray(array, dtype=wider or array.dtype.newbyteorder("="))


def holds(x: Array) -> bool:
    """Whether float32, in which models compute, holds all values: no NaN, no infinity, nothing beyond its range."""
    return x.dtype.kind != "f" or not x.size or bool(x.min() >= -MOST and x.max() <= MOST)  # false for NaN, too


def unusable(value: str | float) -> str | None:
    """Reason for which float32 does not hold a value: 'not a number'; None if it does."""
    try:
        number = float(value)
    except ValueError:
        return "not a number"
    if not isfinite(number):
        return "not a finite number"
    return None if abs(number) <= MOST else f"beyond {MOST:.1e}, the largest number that a model can hold"


def check_values(where: object, x: Array, offset: int = 0) -> None:
    """DataError with value and place of the first one that float32 does not hold. x: (rows, …), from row `offset` on."""
    import numpy as np

    if holds(x):
        return
    for first in range(0, len(x), BLOCK):
        wrong = np.argwhere(~(np.abs(x[first : first + BLOCK]) <= MOST))
        if len(wrong):
            row, *place = wrong[0].tolist()
            value = float(x[first + row][tuple(place)])
            raise DataError(
                f"{where}{[offset + first + row, *place]} is {value}, {unusable(value)}; correct or remove the row",
                "an array holds NaN, infinity or a number that is too large; correct or remove the row",
            )


def exact_dtype(x: Array) -> str:
    """float32 for (rows, columns) in float64, unless a column lies so far from zero that its differences would be lost."""
    import numpy as np

    low, high = x.min(0), x.max(0)
    step = np.maximum(np.abs(low), np.abs(high)) * np.finfo(np.float32).eps
    return "float64" if ((high > low) & (high - low < LEAST_STEPS * step)).any() else "float32"


def turned(x: Array, axes: Sequence[int]) -> Array:
    """x with its axes in this order, the first one in place, in the memory of x."""
    shape = tuple(x.shape[axis] for axis in axes)
    result = x.reshape(shape)
    for first in range(0, len(x), BLOCK):
        result[first : first + BLOCK] = x[first : first + BLOCK].transpose(axes).copy()
    return result


def divided(x: Array, rows: Array, held: Array) -> tuple[Array, Array]:
    """(x[rows], x[held]), the former in the memory of x. rows: in rising order, so that no row is overwritten before it has moved."""
    test = x[held]
    if isinstance(x, LazyRows):
        return x[rows], test
    for first in range(0, len(rows), BLOCK):
        x[first : first + BLOCK][: len(rows) - first] = x[rows[first : first + BLOCK]]
    return x[: len(rows)], test
