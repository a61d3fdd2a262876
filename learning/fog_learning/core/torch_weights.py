"""Named torch tensors in CPU memory, which hold models and updates, and their conversion to numpy and safetensors."""

from __future__ import annotations

import warnings
from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from fog_common.buffers import is_large, record_bytes_read
from fog_learning.core.arrays import BFLOAT16, Array, Arrays
from fog_learning.models.custom_checks import DTYPES

DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}

with warnings.catch_warnings():
    # torch warns once per process about a read-only buffer. Use up that warning, since `Weights.frozen` tracks them.
    warnings.simplefilter("ignore")
    torch.from_numpy(np.frombuffer(b"\0", np.uint8))


class Weights(dict[str, Tensor]):
    """CPU tensors by name. If `frozen` is set, their memory belongs to received or stored bytes and is read-only."""

    __slots__ = ("content", "frozen")

    def __init__(self, items: dict[str, Tensor] | None = None, frozen: bool = False) -> None:
        super().__init__(items or {})
        self.frozen = frozen
        self.content: bytearray | memoryview | None = None
        """The serialised buffer into which the tensors point, if they were allocated inside it ("packed")."""

    @property
    def size_bytes(self) -> int:
        """The size of the tensors, without a header."""
        return sum(tensor.nbytes for tensor in self.values())

    def own(self) -> Weights:
        """Return writable tensors: these if they are not frozen, and otherwise a copy."""
        if not self.frozen:
            return self
        copy = Weights()
        for name, tensor in self.items():
            copy[name] = tensor.clone()
            record_bytes_read(tensor.nbytes)
        return copy


def encode(value: Weights) -> bytearray | memoryview:
    """Serialise the tensors. This copies them once, or not at all if they are packed."""
    return getattr(value, "content", None) or as_arrays(value).encode()


def decode(content: bytes | bytearray | memoryview) -> Weights:
    """Return frozen tensors that point into `content`, without a copy. Raise WireError for malformed bytes."""
    return as_weights(Arrays.decode(content))


def select_blocks(value: dict[str, Tensor], blocks: set[str], inside: bool = True) -> Weights:
    """Return the tensors of these blocks, or of all others if `inside` is false.

    A block is a top-level layer of the model, and a tensor's block is its name up to the first dot.
    """
    return Weights({name: tensor for name, tensor in value.items() if (name.split(".")[0] in blocks) is inside})


def as_arrays(value: Mapping[str, Tensor]) -> Arrays:
    """Return numpy arrays that share the tensors' memory."""
    return Arrays(
        {name: _to_array(tensor) for name, tensor in value.items()}, isinstance(value, Weights) and value.frozen
    )


def as_weights(value: Arrays) -> Weights:
    """Return torch tensors that share the arrays' memory."""
    weights = Weights({name: _to_tensor(array) for name, array in value.items()}, value.frozen)
    # Keeping the buffer saves a copy in `encode`, which matters only for a large one.
    if value.content is not None and is_large(len(value.content)):
        weights.content = value.content
    return weights


def _to_array(tensor: Tensor) -> Array:
    if tensor.dtype == torch.bfloat16:
        return tensor.view(torch.uint16).numpy().view(BFLOAT16)
    return tensor.numpy(force=True)


def _to_tensor(array: Array) -> Tensor:
    if array.dtype == BFLOAT16:
        return torch.from_numpy(array.view(np.uint16)).view(torch.bfloat16)
    return torch.from_numpy(array)
