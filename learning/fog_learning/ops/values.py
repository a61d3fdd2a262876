"""The values of refs: named tensors in CPU memory, and their bytes (safetensors)."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fog_common.errors import OpError
from fog_common.wire import tensors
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
    torch.frombuffer(b"\0", dtype=torch.uint8)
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
    entries: list[tuple[str, str, tuple[int, ...], Any]] = []
    for name, tensor in value.items():
        flat = tensor.detach().to("cpu").contiguous().reshape(-1)
        buffer = memoryview(flat.view(torch.uint8).numpy()) if flat.numel() else memoryview(b"")
        entries.append((name, NAMES[tensor.dtype], tuple(tensor.shape), buffer))
    return tensors.pack(entries)


def decode(content: bytes | bytearray | memoryview) -> Weights:
    """Tensors that lie in `content` itself: no copy, so frozen. WireError for malformed bytes."""
    value = Weights(frozen=True)
    for name, dtype, shape, buffer in tensors.unpack(content):
        if dtype not in DTYPES:
            raise OpError(f"tensor {name!r} has dtype {dtype}, which is not one of {', '.join(DTYPES)}")
        flat = torch.frombuffer(buffer, dtype=DTYPES[dtype]) if len(buffer) else torch.empty(0, dtype=DTYPES[dtype])
        value[name] = flat.reshape(shape)
    return value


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
