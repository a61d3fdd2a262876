"""Convert between Python, Arrow and numpy values for the table reader, which parses files with pyarrow.

Arrow's own conversions import pandas if it is installed, which takes longer than reading most tables.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import numpy as np
import pyarrow as pa
from pyarrow import compute

from fog_learning.data.tables.reader.field_values import NUMERIC_MISSING_MARKERS
from fog_learning.data.tables.reader.source import ArrowArray

if TYPE_CHECKING:
    from fog_learning.data.tables.reader.table import Array

ARROW_NULL_VALUES: Final = sorted(
    {spelling for marker in NUMERIC_MISSING_MARKERS for spelling in (marker, marker.upper(), marker.title())}
)
"""The missing-value markers in each common letter case, since Arrow compares them case-sensitively."""


def to_arrow_strings(texts: Sequence[str]) -> ArrowArray:
    """Return the texts as an Arrow string array."""
    encoded = [text.encode(errors="replace") for text in texts]
    offsets = np.cumsum([0, *map(len, encoded)], dtype=np.int32)
    return pa.StringArray.from_buffers(len(encoded), pa.py_buffer(offsets), pa.py_buffer(b"".join(encoded)))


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


def cast_with_nulls(texts: ArrowArray, arrow_type: ArrowArray) -> ArrowArray | None:
    """Cast strings to `arrow_type`, with nulls for missing values. Return None if Arrow cannot parse one of them.

    `arrow_type` is a data type such as `pa.float64()`. Its annotation is only an alias of Any, as pyarrow is untyped.
    """
    texts = compute.utf8_trim_whitespace(texts)
    missing = compute.is_in(texts, value_set=to_arrow_strings(ARROW_NULL_VALUES))
    try:
        texts = compute.if_else(missing, pa.nulls(len(texts), pa.string()), texts)
        texts[:16].cast(arrow_type)  # Arrow words an error for every value that fails, which is slow
        return texts.cast(arrow_type)
    except pa.ArrowInvalid:
        return None


def parse_plain_numbers(array: ArrowArray, decimal: str) -> Array | None:
    """Convert numbers, or numeric strings without thousands separators, to float64. Return None for other strings.

    `decimal` is the decimal mark, a point or a comma.
    """
    if array.type == pa.string():
        if decimal == ",":
            if compute.match_substring(array, ".").true_count:
                return None
            array = compute.replace_substring(array, ",", ".")
        array = cast_with_nulls(array, pa.float64())
    return None if array is None else arrow_to_numpy(array, "float64", np.nan)
