"""Converts between JSON arrays and the raw bytes of tensors, for inference requests and their responses.

Arrays are converted in chunks, because as Python objects their values would take twenty times the memory of the text.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from math import nan, prod
from typing import Any, Final

import msgspec

from fog_common.wire.serving.deployment import Datatype
from fog_learning.serving.inference.checks import ITEM_BYTES
from fog_learning.serving.inference.flat_answers import STRUCT_CODES
from fog_learning.serving.inference.messages import InferTensor, unpack_texts

CHUNK_BYTES: Final = 65_536
MAX_NESTED_ARRAYS: Final = 400_000
"""The limit on the arrays inside `data` that become Python lists, at about 90 bytes each."""
_FLOATS: Final = msgspec.json.Decoder(list[float])
_FLOATS_OR_NULL: Final = msgspec.json.Decoder(list[float | None])
_INTEGERS: Final = msgspec.json.Decoder(list[int])
_BOOLEANS: Final = msgspec.json.Decoder(list[bool])
_DECODERS: Final[dict[Datatype, msgspec.json.Decoder[Any]]] = {"BOOL": _BOOLEANS, "FP32": _FLOATS, "FP64": _FLOATS}
"""The decoder of a flat array for each datatype that is not an integer. FP16 cannot be sent as JSON."""
_NON_STRUCTURAL_BYTES: Final = bytes(set(range(256)) - set(b"[],"))
_STRING: Final = re.compile(rb'("(?:[^"\\]++|\\.)*+"?)', re.DOTALL)
"""Matches a JSON string, even one that is never closed, so that malformed text is scanned only once."""


def nan_as_null(text: bytes) -> bytes:
    """Replace each NaN outside strings by null. It is not JSON, but Python writes it for a missing value."""
    parts = _STRING.split(text)  # the strings are at the odd positions
    parts[::2] = [part.replace(b"NaN", b"null") for part in parts[::2]]
    return b"".join(parts)


def from_json(text: bytes, datatype: Datatype, shape: Sequence[int], null_as_nan: bool = False) -> bytes:
    """Convert a JSON array of numbers to little-endian bytes.

    `text` must be valid JSON. The array may be flat, or nested as `shape` says. Anything else raises a ValueError,
    whose message never quotes a value.
    """
    flat = text[1:-1] if _checked_nesting(text, shape) == 1 else text.translate(None, b"[]")
    code, decoder = STRUCT_CODES[datatype], _DECODERS.get(datatype, _INTEGERS)
    chunks: list[bytes] = []
    start = 0
    try:
        while start < len(flat):
            end = flat.find(b",", start + CHUNK_BYTES)
            if end < 0:
                end = len(flat)
            chunk = b"[%b]" % flat[start:end]
            if null_as_nan and decoder is _FLOATS:
                values = [nan if value is None else value for value in _FLOATS_OR_NULL.decode(chunk)]
            else:
                values = decoder.decode(chunk)
            chunks.append(struct.pack(f"<{len(values)}{code}", *values))
            start = end + 1
    except (msgspec.MsgspecError, struct.error, OverflowError):
        raise ValueError(f"`data` has a value that {datatype} cannot hold") from None
    return b"".join(chunks)


def json_values(text: bytes, shape: Sequence[int]) -> list[Any]:
    """Return the values of a flat or nested JSON array as Python objects, in row-major order.

    The caller must limit the size of `shape`. Errors are raised as in `from_json`.
    """
    # The text is checked first, so that an oversized array is rejected before it becomes Python objects.
    if _checked_nesting(_STRING.sub(b"0", text), shape) > MAX_NESTED_ARRAYS:
        raise ValueError(f"`data` has more than {MAX_NESTED_ARRAYS} nested arrays; send it as one flat array")
    try:
        values: list[Any] = msgspec.json.decode(text)
    except (msgspec.MsgspecError, RecursionError, UnicodeError):
        raise ValueError("`data` has a number that is out of range, or a string that is not UTF-8") from None
    while values and all(isinstance(row, list) for row in values):
        values = [value for row in values for value in row]
    if len(values) != prod(shape):
        raise ValueError(f"`data` must be flat, or nested as the shape {list(shape)}")
    return values


def binary_values(data: bytes, datatype: Datatype, count: int) -> Sequence[object]:
    """Unpack `count` values from binary data. For numbers, the caller must have checked the size of `data`.

    Raise ValueError if strings are malformed.
    """
    return (
        unpack_texts(data, count) if datatype == "BYTES" else struct.unpack(f"<{count}{STRUCT_CODES[datatype]}", data)
    )


def to_json(tensor: InferTensor) -> msgspec.Raw:
    """Encode a tensor as a flat JSON array, with null for NaN and infinity."""
    if tensor.datatype == "BYTES":
        return msgspec.Raw(msgspec.json.encode(unpack_texts(tensor.data, prod(tensor.shape))))
    code = STRUCT_CODES[tensor.datatype]
    text = bytearray()
    for start in range(0, len(tensor.data), CHUNK_BYTES):
        chunk = tensor.data[start : start + CHUNK_BYTES]
        values = struct.unpack(f"<{len(chunk) // ITEM_BYTES[tensor.datatype]}{code}", chunk)
        text[-1:] = b"," + msgspec.json.encode(values)[1:] if start else msgspec.json.encode(values)
    return msgspec.Raw(text or b"[]")


def json_bytes(tensor: InferTensor) -> int:
    """Return an upper bound on the size of `to_json(tensor)`."""
    if tensor.datatype == "BYTES":
        return 6 * len(tensor.data)  # a control character is written as \u0001
    if tensor.datatype.startswith("FP"):
        return len("-0.000012345678901234567,") * prod(tensor.shape)
    return len("false,") * len(tensor.data)


def argmax_rows(scores: InferTensor) -> list[int]:
    """Return the index of the largest value in each row of a matrix. The first one wins a tie."""
    return [
        row.index(max(row))
        for row in struct.iter_unpack(f"<{scores.shape[1]}{STRUCT_CODES[scores.datatype]}", scores.data)
    ]


def _checked_nesting(text: bytes, shape: Sequence[int]) -> int:
    """Return the number of arrays in a JSON array without strings. Raise ValueError unless it fits the shape."""
    if not text.startswith(b"["):
        raise ValueError("`data` must be an array")
    structure = text.translate(None, _NON_STRUCTURAL_BYTES)
    arrays = structure.count(b"[")
    count = structure.count(b",") + bool(text.strip(b"[] \t\r\n"))  # the last value has no comma
    if count != prod(shape):
        raise ValueError(f"`data` has {count} values, the shape {list(shape)} needs {prod(shape)}")
    if arrays > 1 and not _is_nested_as(structure, shape):
        raise ValueError(f"`data` must be flat, or nested as the shape {list(shape)}")
    return arrays


def _is_nested_as(structure: bytes, shape: Sequence[int]) -> bool:
    expected = b""
    for length in reversed(shape):
        if (len(expected) + 1) * length > len(structure):
            return False
        expected = b"[%b%b]" % ((expected + b",") * (length - 1), expected)
    return expected == structure
