"""Named numpy arrays, the values of plain ops, and their bytes (safetensors). Imports no torch."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import numpy as np

from fog_common.buffers import allocate
from fog_common.wire import tensors

Array = np.ndarray[Any, Any]

BFLOAT16: Final = np.dtype([("bfloat16", "<u2")])
"""numpy cannot compute with this type; its bits are only carried."""
ARRAY_TYPES: Final[dict[str, np.dtype[Any]]] = {
    **{name: np.dtype(f"<{name[0].lower()}{size}") for name, size in tensors.ITEM_BYTES.items() if name[0] in "FIU"},
    "BF16": BFLOAT16,
    "BOOL": np.dtype(bool),
}
TYPE_NAMES: Final = {dtype: name for name, dtype in ARRAY_TYPES.items()}

TRACKING_PREFIX = "z/"
"""Gradient tracking: tensors of this prefix travel with the model, by the names of its parameters, beside its own tensors."""
PAYLOAD_TENSOR: Final = "#"
"""Name of the code among the tensors of a coded value."""
BARE_PAYLOAD_MAGIC: Final = b"code"
"""Stands before a code without other tensors, in place of a header of about 70 bytes. As a header's length these bytes are over any limit."""


def parse_block_names(names: Any) -> set[str]:
    """'c1,c2' -> {'c1', 'c2'}; '' -> the empty set."""
    return {name for name in str(names or "").split(",") if name}


class Arrays(dict[str, Array]):
    """Name -> array. frozen: the memory belongs to received or stored bytes and is read-only."""

    __slots__ = ("content", "frozen")

    def __init__(self, items: Mapping[str, Array] | None = None, frozen: bool = False) -> None:
        super().__init__(items or {})
        self.frozen = frozen
        self.content: bytearray | memoryview | None = None
        """The encoding in which packed arrays lie."""

    @classmethod
    def packed(
        cls,
        forms: Mapping[str, tuple[np.dtype[Any], tuple[int, ...]]],
        allocator: Callable[[int], memoryview] = allocate,
    ) -> Arrays:
        """Zeros of these (dtype, shape) that lie in their own encoding, so that sending them takes no copy. Only their maker writes to them.

        allocator: as of `tensors.zeros`.
        """
        content = tensors.zeros(((name, TYPE_NAMES[dtype], shape) for name, (dtype, shape) in forms.items()), allocator)
        value = cls.decode(content)
        value.content = content
        return value

    @property
    def size_bytes(self) -> int:
        """Of the arrays alone."""
        return sum(array.nbytes for array in self.values())

    def own(self) -> Arrays:
        """Itself if it may be written to, else a copy."""
        return Arrays({name: array.copy() for name, array in self.items()}) if self.frozen else self

    def only(self, blocks: set[str], inside: bool = True) -> Arrays:
        """The arrays of these blocks (inside) or of all others. An array's block is its name up to the first dot."""
        return Arrays(
            {name: array for name, array in self.items() if (name.split(".")[0] in blocks) is inside}, self.frozen
        )

    def encode(self, metadata: dict[str, str] | None = None) -> bytearray | memoryview:
        """One copy, into the buffer that is returned; none of packed arrays."""
        if self.content is not None and metadata is None:
            return self.content
        if (
            len(self) == 1
            and metadata is None
            and (payload := self.get(PAYLOAD_TENSOR)) is not None
            and payload.dtype == np.uint8
            and payload.ndim == 1
        ):
            return bytearray(BARE_PAYLOAD_MAGIC) + payload.tobytes()
        return tensors.pack(
            (
                (name, TYPE_NAMES[array.dtype], array.shape, array.ravel().view(np.uint8).data)
                for name, array in self.items()
            ),
            metadata,
        )

    @classmethod
    def decode(cls, content: tensors.Buffer) -> Arrays:
        """Arrays that lie in `content` itself: no copy, so frozen. WireError for malformed bytes."""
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
    """In float64; the array itself if it is so already."""
    if array.dtype == BFLOAT16:
        array = (array.view(np.uint16).astype(np.uint32) << np.uint32(16)).view(np.float32)
    return np.asarray(array, np.float64)


def cast_to(array: Array, dtype: np.dtype[Any]) -> Array:
    """A copy in this dtype; whole numbers are the nearest ones."""
    return np.array(array if dtype.kind == "f" else np.rint(array), dtype)
