"""Named numpy arrays, which hold models and updates where torch is not needed, and their safetensors encoding.

An array belongs to the block that its name gives before the first dot.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias

import numpy as np

from fog_common import buffers
from fog_common.buffers import allocate
from fog_common.wire import tensors

Array: TypeAlias = np.ndarray[Any, Any]

BFLOAT16: Final = np.dtype([("bfloat16", "<u2")])
"""numpy cannot compute with this type; its bits are only carried."""
ARRAY_TYPES: Final[dict[str, np.dtype[Any]]] = {
    # For example, F32 has 4 bytes and becomes "<f4", a little-endian float.
    **{name: np.dtype(f"<{name[0].lower()}{size}") for name, size in tensors.ITEM_BYTES.items() if name[0] in "FIU"},
    "BF16": BFLOAT16,
    "BOOL": np.dtype(bool),
}
"""The numpy dtype for each type name of safetensors, such as F32, I64 or U8."""
TYPE_NAMES: Final = {dtype: name for name, dtype in ARRAY_TYPES.items()}

TRACKING_PREFIX = "z/"
"""The prefix of the tensors for gradient tracking, a method of decentralised optimisation. They are sent with the
model, and named after its parameters.
"""
PAYLOAD_TENSOR: Final = "#"
"""The name of the tensor that holds the bytes of a compressed model, update or other set of arrays."""
BARE_PAYLOAD_MAGIC: Final = b"code"
"""Replaces the safetensors header, of about 70 bytes, before a compressed payload that has no other tensors.

It cannot be mistaken for a header, because as a header's length these bytes would exceed every limit.
"""


def parse_block_names(names: Any) -> set[str]:
    """Parse a comma-separated list of block names, such as 'c1,c2'."""
    return {name for name in str(names or "").split(",") if name}


class Arrays(dict[str, Array]):
    """Arrays by name. If `frozen` is set, their memory belongs to received or stored bytes and is read-only."""

    __slots__ = ("content", "frozen")

    def __init__(self, items: Mapping[str, Array] | None = None, frozen: bool = False) -> None:
        super().__init__(items or {})
        self.frozen = frozen
        self.content: bytearray | memoryview | None = None
        """The serialised buffer into which the arrays point, if `packed` made them."""

    @classmethod
    def packed(
        cls,
        forms: Mapping[str, tuple[np.dtype[Any], tuple[int, ...]]],
        allocator: Callable[[int], memoryview] = allocate,
    ) -> Arrays:
        """Allocate zeroed arrays inside their serialised buffer, so that sending them needs no copy.

        `forms` gives each array's dtype and shape, and `allocator` is passed to `tensors.zeros`. Only the code that
        creates the arrays may write to them.
        """
        content = tensors.zeros(((name, TYPE_NAMES[dtype], shape) for name, (dtype, shape) in forms.items()), allocator)
        arrays = cls.decode(content)
        arrays.content = content
        return arrays

    @property
    def size_bytes(self) -> int:
        """The size of the arrays, without a header."""
        return sum(array.nbytes for array in self.values())

    def own(self) -> Arrays:
        """Return writable arrays: these if they are not frozen, and otherwise a copy."""
        return Arrays({name: array.copy() for name, array in self.items()}) if self.frozen else self

    def only(self, blocks: set[str], inside: bool = True) -> Arrays:
        """Return the arrays of these blocks, or of all others if `inside` is false."""
        return Arrays(
            {name: array for name, array in self.items() if (name.split(".")[0] in blocks) is inside}, self.frozen
        )

    def encode(self, metadata: dict[str, str] | None = None) -> bytearray | memoryview:
        """Serialise the arrays. This copies them once, or not at all if they are packed and there is no metadata."""
        if self.content is not None and metadata is None:
            return self.content
        if len(self) == 1 and metadata is None:
            payload = self.get(PAYLOAD_TENSOR)
            if payload is not None and payload.dtype == np.uint8 and payload.ndim == 1:
                return bytearray(BARE_PAYLOAD_MAGIC) + payload.tobytes()
        entries = (
            (name, TYPE_NAMES[array.dtype], array.shape, array.ravel().view(np.uint8).data)
            for name, array in self.items()
        )
        return buffers.join_model(tensors.pieces(entries, metadata))

    @classmethod
    def decode(cls, content: tensors.Buffer) -> Arrays:
        """Return frozen arrays that point into `content`, without a copy. Raise WireError for malformed bytes."""
        if content[: len(BARE_PAYLOAD_MAGIC)] == BARE_PAYLOAD_MAGIC:
            return cls({PAYLOAD_TENSOR: np.frombuffer(content, np.uint8)[len(BARE_PAYLOAD_MAGIC) :]}, frozen=True)
        return cls(
            {
                name: np.ndarray(shape, ARRAY_TYPES[dtype], buffer)
                for name, dtype, shape, buffer in tensors.unpack(content)
            },
            frozen=True,
        )


def to_float64(array: Array) -> Array:
    """Convert to float64, without a copy if the array already has that type."""
    if array.dtype == BFLOAT16:
        array = (array.view(np.uint16).astype(np.uint32) << np.uint32(16)).view(np.float32)
    return np.asarray(array, np.float64)


def cast_to(array: Array, dtype: np.dtype[Any]) -> Array:
    """Return a copy in this dtype, rounded to the nearest values if it is an integer type."""
    return np.array(array if dtype.kind == "f" else np.rint(array), dtype)
