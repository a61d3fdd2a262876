"""Convert between Python, Arrow and numpy values for the table reader, which parses files with pyarrow.

Arrow's own conversions import pandas if it is installed, which takes longer than reading most tables.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import pyarrow as pa
from pyarrow import compute

from fog_learning.data.tables.reader.field_values import NUMERIC_MISSING_MARKERS
from fog_learning.data.tables.reader.source import ArrowArray

if TYPE_CHECKING:
    from fog_learning.data.tables.reader.table import Array

_SWAPPED_MARKS: Final = bytes.maketrans(b".,", b",.")


def to_arrow_strings(texts: Sequence[str]) -> ArrowArray:
    """Return the texts as an Arrow string array."""
    joined = "".join(texts)
    sizes = map(len, texts if joined.isascii() else (text.encode(errors="replace") for text in texts))
    offsets = np.fromiter(chain([0], sizes), np.int32).cumsum(dtype=np.int32)
    return pa.StringArray.from_buffers(len(texts), pa.py_buffer(offsets), pa.py_buffer(joined.encode(errors="replace")))


def arrow_to_numpy(array: ArrowArray, dtype: str, missing: float) -> Array:
    """Convert an Arrow array of this dtype, replacing nulls by `missing`. Without nulls the result is a view."""
    if not len(array):
        return np.empty(0, dtype)
    validity_bits, data = array.buffers()
    values = np.frombuffer(data, dtype, len(array), array.offset * np.dtype(dtype).itemsize)
    if not array.null_count:
        return values
    validity = np.unpackbits(np.frombuffer(validity_bits, np.uint8), bitorder="little")
    present = validity[array.offset : array.offset + len(array)]
    return np.where(present, values, missing).astype(dtype, copy=False)


# Arrow compares case-sensitively.
_NULL_VALUES: Final = to_arrow_strings(
    [spelling for marker in NUMERIC_MISSING_MARKERS for spelling in (marker, marker.upper(), marker.title())]
)
EMPTY_TEXT: Final = to_arrow_strings([""])[0]


def cast_with_nulls(texts: ArrowArray, arrow_type: Any) -> ArrowArray | None:
    """Cast strings to an Arrow type, with nulls for missing values. Return None if Arrow cannot parse one of them."""
    if (values := _cast(texts, arrow_type)) is not None:
        return values
    texts = compute.utf8_trim_whitespace(texts)
    missing = compute.is_in(texts, value_set=_NULL_VALUES)
    return _cast(compute.if_else(missing, pa.nulls(len(texts), pa.string()), texts), arrow_type)


def _cast(texts: ArrowArray, arrow_type: Any) -> ArrowArray | None:
    try:
        if len(texts) > 256:
            texts[:64].cast(arrow_type)  # Arrow words an error for every value that fails, which is slow
        return texts.cast(arrow_type)
    except pa.ArrowInvalid:
        return None


def without_texts(texts: ArrowArray, marks: Sequence[str]) -> ArrowArray:
    """Empty the fields that hold one of the marks, in any letter case."""
    if not marks:
        return texts
    folded = compute.utf8_lower(compute.utf8_trim_whitespace(texts))
    return compute.if_else(compute.is_in(folded, to_arrow_strings([*map(str.lower, marks)])), EMPTY_TEXT, texts)


def parse_plain_numbers(array: ArrowArray, decimal: str) -> Array | None:
    """Convert numbers, or numeric strings without thousands separators, to float64. Return None for other strings."""
    if array.type != pa.string():
        return arrow_to_numpy(array.cast(pa.float64(), safe=False), "float64", np.nan)
    if decimal == "," and len(array):
        _, offsets, characters = array.buffers()
        swapped = pa.py_buffer(characters.to_pybytes().translate(_SWAPPED_MARKS))
        array = pa.StringArray.from_buffers(len(array), offsets, swapped, offset=array.offset)
    values = cast_with_nulls(array, pa.float64())
    return None if values is None else arrow_to_numpy(values, "float64", np.nan)
