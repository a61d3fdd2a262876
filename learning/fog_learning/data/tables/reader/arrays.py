"""Between Python, Arrow and numpy. Arrow's own conversions import pandas wherever that is installed, which takes longer than most tables."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import numpy as np
import pyarrow as pa
from pyarrow import compute

from fog_learning.data.tables.reader.field_values import MARKS_AMONG_VALUES
from fog_learning.data.tables.reader.source import Arrow

if TYPE_CHECKING:
    from fog_learning.data.tables.reader.table import Array

ARROW_MARKS: Final = sorted({spelt for mark in MARKS_AMONG_VALUES for spelt in (mark, mark.upper(), mark.title())})
"""Arrow compares the marks of missing values letter by letter."""


def strings(texts: Sequence[str]) -> Arrow:
    """An Arrow array of these texts."""
    encoded = [text.encode(errors="replace") for text in texts]
    ends = np.cumsum([0, *map(len, encoded)], dtype=np.int32)
    return pa.StringArray.from_buffers(len(encoded), pa.py_buffer(ends), pa.py_buffer(b"".join(encoded)))


def values_of(array: Arrow, dtype: str, missing: float) -> Array:
    """The values of an Arrow array of this type, with `missing` for its nulls. Without nulls it is a view."""
    if not len(array):
        return np.empty(0, dtype)
    valid, data = array.buffers()
    values = np.frombuffer(data, dtype, len(array), array.offset * np.dtype(dtype).itemsize)
    if not array.null_count:
        return values
    present = np.unpackbits(np.frombuffer(valid, np.uint8), bitorder="little")[array.offset : array.offset + len(array)]
    return np.where(present, values, missing).astype(dtype, copy=False)


def cast_present(texts: Arrow, to: Arrow) -> Arrow | None:
    """Texts as that type, with nulls for the missing ones; None if Arrow cannot read one of them."""
    texts = compute.utf8_trim_whitespace(texts)
    missing = compute.is_in(texts, value_set=strings(ARROW_MARKS))
    try:
        return compute.if_else(missing, pa.nulls(len(texts), pa.string()), texts).cast(to)
    except pa.ArrowInvalid:
        return None


def plain_numbers(array: Arrow, decimal: str) -> Array | None:
    """float64 of an array of numbers, or of texts that are numbers without a thousands mark; None for other texts."""
    if array.type == pa.string():
        if decimal == ",":
            if compute.match_substring(array, ".").true_count:
                return None
            array = compute.replace_substring(array, ",", ".")
        array = cast_present(array, pa.float64())
    return None if array is None else values_of(array, "float64", np.nan)
