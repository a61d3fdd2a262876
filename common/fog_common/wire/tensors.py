"""Reads and writes tensors in the safetensors format, for files and for blobs.

A blob has 8 bytes for the header's length, a JSON header, and then the raw little-endian buffers. A header looks like
this:

    {"w": {"dtype": "F32", "shape": [2, 3], "data_offsets": [0, 24]}, "__metadata__": {"made_by": "…"}}

Buffers go in and come out as bytes, so neither numpy nor torch is needed. Everything is validated before anything is
allocated, and `unpack` copies no tensor data.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec
from blake3 import blake3
from msgspec import Struct

from fog_common.buffers import MAX_BLOB_BYTES, allocate, is_large
from fog_common.errors import TooLarge, WireError

ITEM_BYTES: Final = {
    "F64": 8,
    "F32": 4,
    "F16": 2,
    "BF16": 2,
    "I64": 8,
    "I32": 4,
    "I16": 2,
    "I8": 1,
    "U64": 8,
    "U32": 4,
    "U16": 2,
    "U8": 1,
    "BOOL": 1,
}
MAX_HEADER_BYTES: Final = 4_000_000
MAX_TENSORS: Final = 65_536
MAX_DIMENSIONS: Final = 16
METADATA_KEY: Final = "__metadata__"
_HEADER_LENGTH = struct.Struct("<Q")
_ALIGNMENT_BYTES = 8
_MAX_CACHED_HEADER_BYTES = 32 << 10
"""The longest header whose validation is cached. Caching pays because all updates of a model have the same header."""

Buffer = bytes | bytearray | memoryview


class Tensor(NamedTuple):
    """One tensor of a blob. Its buffer holds raw little-endian bytes in row-major order."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    buffer: memoryview


class _HeaderEntry(Struct, forbid_unknown_fields=True):
    dtype: str
    shape: list[int]
    data_offsets: tuple[int, int]


def size_bytes(dtype: str, shape: Iterable[int]) -> int:
    """Return the size of a tensor in bytes. Raise WireError for an unknown dtype or a negative length."""
    if dtype not in ITEM_BYTES:
        raise WireError(f"dtype {dtype[:20]!r} is not allowed; allowed: {', '.join(ITEM_BYTES)}", "dtype")
    size = ITEM_BYTES[dtype]
    for length in shape:
        if length < 0:
            raise WireError(f"negative length {length} in a shape", "shape")
        size *= length
    return size


def pack(
    entries: Iterable[tuple[str, str, Iterable[int], Buffer]], metadata: dict[str, str] | None = None
) -> bytearray:
    """Serialise tensors into one blob, in the given order, copying each buffer once.

    Args:
        entries: The (name, dtype, shape, raw bytes) of each tensor.
        metadata: Strings to store in the header.

    Raises:
        ValueError: A name is repeated or reserved, a dtype is unknown, or a buffer does not fit its shape.
    """
    return bytearray().join(pieces(entries, metadata))


def pieces(
    entries: Iterable[tuple[str, str, Iterable[int], Buffer]], metadata: dict[str, str] | None = None
) -> list[memoryview]:
    """Return what `pack` joins, without a copy."""
    views = [(name, dtype, list(shape), _byte_view(buffer)) for name, dtype, shape, buffer in entries]
    header_bytes, sizes = _build_header(((name, dtype, shape) for name, dtype, shape, _ in views), metadata)
    for (name, dtype, shape, view), size in zip(views, sizes, strict=True):
        if size != len(view):
            raise ValueError(f"tensor {name!r}: {dtype} {shape} is {size} B, its buffer has {len(view)} B")
    return [memoryview(header_bytes), *(view for _, _, _, view in views)]


def zeros(
    entries: Iterable[tuple[str, str, Iterable[int]]], allocator: Callable[[int], memoryview] = allocate
) -> bytearray | memoryview:
    """Return a blob with a finished header, whose tensors the caller then writes in place.

    Args:
        entries: The (name, dtype, shape) of each tensor.
        allocator: Provides the memory of a large blob, and therefore its initial values.

    Raises:
        ValueError: A name is repeated or reserved, or a dtype is unknown.
    """
    header_bytes, sizes = _build_header(entries, None)
    size = len(header_bytes) + sum(sizes)
    blob = allocator(size) if is_large(size) else bytearray(size)
    blob[: len(header_bytes)] = header_bytes
    return blob


def _build_header(
    entries: Iterable[tuple[str, str, Iterable[int]]], metadata: dict[str, str] | None
) -> tuple[bytes, list[int]]:
    """Return the bytes that precede the buffers, and the size of each buffer."""
    header: dict[str, Any] = {} if metadata is None else {METADATA_KEY: metadata}
    sizes = []
    end = 0
    for name, dtype, lengths in entries:
        shape = list(lengths)
        if name in header or name == METADATA_KEY:
            raise ValueError(f"tensor {name!r} is named twice or has a reserved name")
        if dtype not in ITEM_BYTES:
            raise ValueError(f"tensor {name!r} has dtype {dtype!r}; allowed: {', '.join(ITEM_BYTES)}")
        sizes.append(size_bytes(dtype, shape))
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": [end, end + sizes[-1]]}
        end += sizes[-1]
    return _encode_header(header), sizes


def _encode_header(header: dict[str, Any]) -> bytes:
    """Encode the header with its length in front, padded so that the buffers are aligned."""
    header_json = msgspec.json.encode(header)
    header_json += b" " * (-len(header_json) % _ALIGNMENT_BYTES)
    return _HEADER_LENGTH.pack(len(header_json)) + header_json


def unpack(buffer: Buffer) -> list[Tensor]:
    """Return the tensors of a blob as views into it, in the order of their offsets.

    Raises:
        WireError: The header is malformed or too large, a tensor's size does not match its offsets, a name is repeated,
            or the buffers have gaps or overlap.
    """
    view = _byte_view(buffer)
    header_json = _read_header_json(view)
    data = view[_HEADER_LENGTH.size + len(header_json) :]
    use_cache = len(header_json) <= _MAX_CACHED_HEADER_BYTES
    parse = _tensor_slices if use_cache else _tensor_slices.__wrapped__
    slices = parse(header_json, len(data))
    return [Tensor(name, dtype, shape, data[data_slice]) for name, dtype, shape, data_slice in slices]


@lru_cache(maxsize=16)
def _tensor_slices(header_json: bytes, data_bytes: int) -> tuple[tuple[str, str, tuple[int, ...], slice], ...]:
    """Validate a header against the `data_bytes` that follow it, and return each (name, dtype, shape, slice)."""
    header = _decode_header(header_json)
    entries: list[tuple[int, int, str, _HeaderEntry]] = []
    _parse_metadata(header)  # only to validate it
    for name, value in header.items():
        if name == METADATA_KEY:
            continue
        entry = _parse_entry(name, value)
        if len(entry.shape) > MAX_DIMENSIONS:
            raise TooLarge(len(entry.shape), MAX_DIMENSIONS, f"number of dimensions of tensor {name[:40]!r}", unit="")
        start, stop = entry.data_offsets
        if start < 0 or stop < start or stop > data_bytes:
            raise WireError(f"tensor {name[:40]!r} lies at {start}..{stop} of {data_bytes} B", "offsets")
        if (size := size_bytes(entry.dtype, entry.shape)) != stop - start:
            raise WireError(
                f"tensor {name[:40]!r}: {entry.dtype} {entry.shape} is {size} B, its place has {stop - start} B",
                "shape",
            )
        entries.append((start, stop, name, entry))
    entries.sort(key=lambda entry: entry[:2])  # by (start, stop)
    previous_stop = 0
    for start, stop, name, _ in entries:
        if start != previous_stop:
            raise WireError(
                f"tensor {name[:40]!r} begins at {start}, the one before ends at {previous_stop}",
                "overlap" if start < previous_stop else "gap",
            )
        previous_stop = stop
    if previous_stop != data_bytes:
        raise WireError(f"{data_bytes - previous_stop} B behind the last tensor", "gap")
    return tuple((name, entry.dtype, tuple(entry.shape), slice(start, stop)) for start, stop, name, entry in entries)


def layout(tensors: Iterable[tuple[str, str, Iterable[int]]]) -> str:
    """Return a digest of the (name, dtype, shape) of a model's tensors, regardless of their order.

    Two models have the same layout if the weights of one fit into the other.
    """
    entries = sorted((name, dtype, list(shape)) for name, dtype, shape in tensors)
    return str(blake3(msgspec.json.encode(entries)).hexdigest())


def layout_of(buffer: Buffer) -> str:
    """Return the `layout` of the tensors in a blob. Raise WireError if the blob is malformed."""
    return layout((tensor.name, tensor.dtype, tensor.shape) for tensor in unpack(buffer))


def _byte_view(buffer: Buffer) -> memoryview:
    view = memoryview(buffer)
    return view.cast("B") if view.nbytes else memoryview(b"")


def _read_header_json(view: memoryview) -> bytes:
    if len(view) > MAX_BLOB_BYTES:
        raise TooLarge(len(view), MAX_BLOB_BYTES, "tensor blob")
    if len(view) < _HEADER_LENGTH.size:
        raise WireError(f"{len(view)} B are no tensor blob: the header's length alone has 8 B", "truncated")
    (length,) = _HEADER_LENGTH.unpack_from(view)
    if length > MAX_HEADER_BYTES:
        raise TooLarge(length, MAX_HEADER_BYTES, "tensor header")
    if length > len(view) - _HEADER_LENGTH.size:
        raise WireError(f"tensor header of {length} B in a blob of {len(view)} B", "truncated")
    return bytes(view[_HEADER_LENGTH.size : _HEADER_LENGTH.size + length])


def _decode_header(header_json: bytes) -> dict[str, Any]:
    try:
        header = json.loads(str(header_json, "utf-8", "replace"), object_pairs_hook=_dict_without_duplicates)
    except (ValueError, RecursionError) as error:
        raise WireError(f"tensor header: {error}") from None
    if not isinstance(header, dict):
        raise WireError("tensor header is not a JSON object")
    if len(header) > MAX_TENSORS:
        raise TooLarge(len(header), MAX_TENSORS, "number of tensors", unit="")
    return header


def _dict_without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a JSON object, but refuse repeated names, because keeping the last one would hide the others."""
    json_object = dict(pairs)
    if len(json_object) != len(pairs):
        raise WireError("a name comes twice in a tensor header", "duplicate_name")
    return json_object


def _parse_metadata(header: dict[str, Any]) -> dict[str, str]:
    try:
        return msgspec.convert(header.get(METADATA_KEY, {}), dict[str, str])
    except msgspec.ValidationError as error:
        raise WireError(f"tensor metadata: {error}") from None


def _parse_entry(name: str, value: Any) -> _HeaderEntry:
    try:
        return msgspec.convert(value, _HeaderEntry)
    except msgspec.ValidationError as error:
        raise WireError(f"tensor {name[:40]!r}: {error}") from None


def metadata(buffer: Buffer) -> dict[str, str]:
    """Return the metadata of a blob. Raise WireError if its header is malformed."""
    return _parse_metadata(_decode_header(_read_header_json(_byte_view(buffer))))


def replace_metadata(buffer: Buffer, metadata: dict[str, str]) -> tuple[bytes, memoryview]:
    """Return (header, buffers) for the same tensors with other metadata, without copying the buffers.

    Written one after the other, the two parts form a valid file. Raise WireError if the header is malformed.
    """
    view = _byte_view(buffer)
    header_json = _read_header_json(view)
    header = {**_decode_header(header_json), METADATA_KEY: metadata}
    data_start = _HEADER_LENGTH.size + len(header_json)
    return _encode_header(header), view[data_start:]
