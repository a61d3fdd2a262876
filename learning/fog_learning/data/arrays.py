"""Validates the arrays that are read from a data set's files, and converts them for torch with little extra memory."""

from __future__ import annotations

from collections.abc import Sequence
from math import isfinite
from typing import TYPE_CHECKING, Any, Final

from fog_common.system import memory
from fog_common.system.headroom import SMALL_BYTES
from fog_common.system.heap import return_freed_memory
from fog_learning.data.errors import DataError
from fog_learning.data.lazy import LazyRows

if TYPE_CHECKING:
    import numpy as np

    from fog_learning.array_type import Array

BLOCK_ROWS: Final = 1024
"""Rows that are copied at a time."""
ROW_BYTES: Final = 52
"""What a row takes beside its values: its label, and the indices by which rows are held out, divided and shuffled."""
TORCH_DTYPE_PROMOTIONS: Final = {
    "uint16": "int32",
    "uint32": "int64",
    "uint64": "int64",
    "float16": "float32",
    "longdouble": "float64",
    "bool": "uint8",
}
"""Maps each dtype that torch cannot compute with to one that can hold its values."""
FLOAT32_MAX: Final = 3.4028234663852886e38
MIN_FLOAT32_STEPS: Final = 1000
"""A column keeps float64 if float32 can represent fewer values than this between its minimum and its maximum."""


def memory_bytes() -> int:
    """Return the memory that this process can still take. A small input is never refused."""
    return max(SMALL_BYTES, memory.available_bytes())


def check_fits_in_memory(location: object, size: int, *, remedy: str = "divide it") -> None:
    """Raise `DataError` if this process cannot take `size` more bytes.

    Args:
        location: Names the file or array. It stays on the node.
        size: The bytes that are about to be allocated, including any copies that follow.
        remedy: What makes the input smaller. It leaves the node, so it must quote no data.
    """
    if size > memory_bytes() and size > (free := reclaimed_memory_bytes()):
        raise out_of_memory_error(location, size, free, remedy)


def reclaimed_memory_bytes() -> int:
    """Return `memory_bytes()` after giving freed pages back to the system, since they count as used until then."""
    return_freed_memory()
    return memory_bytes()


def out_of_memory_error(location: object, size: int, free: int, remedy: str) -> DataError:
    """Return the error for an input that needs at least `size` bytes where `free` are left."""
    advice = f"{remedy}, or give it more memory (a larger machine, or a higher memory_mb or container limit)"
    if size < 1.05 * free:  # a reader stops counting as soon as it is too much, so the size says nothing
        problem = f"needs more than the {_format_size(free)} of memory that are free"
    else:
        problem = f"needs at least {_format_size(size)} of memory, but only {_format_size(free)} are free"
    return DataError(f"{location} {problem}; {advice}", f"it needs more memory than is free; {advice}")


def _format_size(size: int) -> str:
    return f"{size / 1e9:,.1f} GB" if size >= 1e10 else f"{size / 1e6:.0f} MB"


def check_numeric_dtype(location: object, dtype: np.dtype[Any]) -> None:
    """Raise `DataError` unless the dtype is boolean, integer or floating point."""
    if dtype.kind not in "biuf":
        raise DataError(
            f"{location} holds {_describe_dtype(dtype)}; accepted: whole numbers and floats",
            "an array holds something else than whole numbers or floats",
        )


def _describe_dtype(dtype: np.dtype[Any]) -> str:
    kinds = {
        "U": "words",
        "S": "bytes",
        "O": "Python objects",
        "c": "complex numbers",
        "M": "dates",
        "m": "durations",
        "V": "records",
    }
    return f"{kinds.get(dtype.kind, 'values')} (dtype {str(dtype)[:40]})"


def to_torch_compatible(location: object, array: Array) -> Array:
    """Return the array in native byte order and a dtype that torch supports. Raise `DataError` if it is not numeric."""
    import numpy as np

    check_numeric_dtype(location, array.dtype)
    native_dtype = array.dtype.newbyteorder("=")
    promotions = (np.dtype(target) for name, target in TORCH_DTYPE_PROMOTIONS.items() if native_dtype == np.dtype(name))
    promoted_dtype = next(promotions, None)
    if (
        promoted_dtype is not None
        and array.dtype.kind == "u"
        and array.size
        and array.max() > np.iinfo(promoted_dtype).max
    ):
        raise DataError(
            f"{location} holds {array.max()}; the largest whole number accepted is {np.iinfo(promoted_dtype).max}",
            "an array holds a whole number that is too large",
        )
    with np.errstate(over="ignore", invalid="ignore"):  # a value that becomes infinite is reported by a later check
        return np.ascontiguousarray(array, dtype=promoted_dtype or native_dtype)


def fits_float32(x: Array) -> bool:
    """Whether all values are finite and within the range of float32, in which models compute."""
    # The comparisons are false for NaN, too.
    return x.dtype.kind != "f" or not x.size or bool(x.min() >= -FLOAT32_MAX and x.max() <= FLOAT32_MAX)


def float32_problem(value: str | float) -> str | None:
    """Return why a value does not fit float32, such as 'not a number', or None if it fits."""
    try:
        number = float(value)
    except ValueError:
        return "not a number"
    if not isfinite(number):
        return "not a finite number"
    return None if abs(number) <= FLOAT32_MAX else f"beyond {FLOAT32_MAX:.1e}, the largest number that a model can hold"


def check_fits_float32(location: object, x: Array, offset: int = 0) -> None:
    """Raise `DataError` with the first value that does not fit float32. `offset` is the row number of `x[0]`."""
    import numpy as np

    if fits_float32(x):
        return
    for first in range(0, len(x), BLOCK_ROWS):
        # Unlike `>`, the negated `<=` also finds NaN.
        bad_positions = np.argwhere(~(np.abs(x[first : first + BLOCK_ROWS]) <= FLOAT32_MAX))
        if len(bad_positions):
            row, *position = bad_positions[0].tolist()
            value = float(x[first + row][tuple(position)])
            raise DataError(
                f"{location}{[offset + first + row, *position]} is {value}, {float32_problem(value)}; "
                "correct or remove the row",
                "an array holds NaN, infinity or a number that is too large; correct or remove the row",
            )


def smallest_float_dtype(x: Array) -> str:
    """Choose the dtype for a float64 matrix of shape (rows, columns).

    The result is float32, unless a column lies so far from zero that float32 would lose the differences between its
    values.
    """
    import numpy as np

    low, high = x.min(0), x.max(0)
    float32_spacing = np.maximum(np.abs(low), np.abs(high)) * np.finfo(np.float32).eps
    loses_differences = (high > low) & (high - low < MIN_FLOAT32_STEPS * float32_spacing)
    return "float64" if loses_differences.any() else "float32"


def transpose_in_place(x: Array, axes: Sequence[int]) -> Array:
    """Transpose `x` within its own memory, overwriting it. The first axis must stay first."""
    shape = tuple(x.shape[axis] for axis in axes)
    result = x.reshape(shape)
    for first in range(0, len(x), BLOCK_ROWS):
        result[first : first + BLOCK_ROWS] = x[first : first + BLOCK_ROWS].transpose(axes).copy()
    return result


def split_rows_in_place(x: Array, train_rows: Array, test_rows: Array) -> tuple[Array, Array]:
    """Return `x[train_rows]` and `x[test_rows]`, reusing the memory of `x` for the former.

    `train_rows` must be ascending, so that no row is overwritten before it has been moved.
    """
    test = x[test_rows]
    if isinstance(x, LazyRows):  # these are read on demand, so selecting them copies only indices
        return x[train_rows], test
    for first in range(0, len(train_rows), BLOCK_ROWS):
        # The second slice shortens the last block to the training rows that remain.
        x[first : first + BLOCK_ROWS][: len(train_rows) - first] = x[train_rows[first : first + BLOCK_ROWS]]
    return x[: len(train_rows)], test
