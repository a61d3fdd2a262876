"""The values of refs: named tensors in CPU memory, and their bytes (safetensors)."""

from __future__ import annotations

import warnings
from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from fog_learning.ops.arrays import BFLOAT16, Array, Arrays

DTYPES: dict[str, torch.dtype] = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U64": torch.uint64,
    "U32": torch.uint32,
    "U16": torch.uint16,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
NAMES = {dtype: name for name, dtype in DTYPES.items()}

with warnings.catch_warnings():
    # torch warns once per process that a received buffer must not be written to; Weights.frozen says so
    warnings.simplefilter("ignore")
    torch.from_numpy(np.frombuffer(b"\0", np.uint8))


class Weights(dict[str, Tensor]):
    """Name -> CPU tensor. frozen: the memory belongs to received or stored bytes and is read-only."""

    __slots__ = ("frozen",)

    def __init__(self, items: dict[str, Tensor] | None = None, frozen: bool = False) -> None:
        super().__init__(items or {})
        self.frozen = frozen

    @property
    def size_bytes(self) -> int:
        """Of the tensors alone."""
        return sum(tensor.nbytes for tensor in self.values())

    def own(self) -> Weights:
        """Itself if it may be written to, else a copy."""
        return Weights({name: tensor.clone() for name, tensor in self.items()}) if self.frozen else self


def encode(value: Weights) -> bytearray:
    """One copy, into the buffer that is returned."""
    return as_arrays(value).encode()


def decode(content: bytes | bytearray | memoryview) -> Weights:
    """Tensors that lie in `content` itself: no copy, so frozen. WireError for malformed bytes."""
    return as_weights(Arrays.decode(content))


def only(value: dict[str, Tensor], blocks: set[str], inside: bool = True) -> Weights:
    """The tensors of these blocks (inside) or of all others. A tensor's block is its name up to the first dot."""
    return Weights({name: tensor for name, tensor in value.items() if (name.split(".")[0] in blocks) is inside})


def as_arrays(value: Mapping[str, Tensor]) -> Arrays:
    """The same memory, for a plain op."""
    return Arrays({name: _array(tensor) for name, tensor in value.items()}, isinstance(value, Weights) and value.frozen)


def as_weights(value: Arrays) -> Weights:
    """The same memory, for an op of torch."""
    return Weights({name: _tensor(array) for name, array in value.items()}, value.frozen)


def _array(tensor: Tensor) -> Array:
    return tensor.view(torch.uint16).numpy().view(BFLOAT16) if tensor.dtype == torch.bfloat16 else tensor.numpy(force=True)


def _tensor(array: Array) -> Tensor:
    return torch.from_numpy(array.view(np.uint16)).view(torch.bfloat16) if array.dtype == BFLOAT16 else torch.from_numpy(array)
