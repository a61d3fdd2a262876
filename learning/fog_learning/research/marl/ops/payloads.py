"""Arrays in the body of a message: their bytes alone, little-endian, since both sides know shape and type."""

from __future__ import annotations

from math import prod

import numpy as np
from numpy.typing import DTypeLike

from fog_common.errors import OpError
from fog_learning.core.arrays import Array


def unpack_array(content: bytes, dtype: DTypeLike, shape: tuple[int, ...], description: str) -> Array:
    """A read-only array in `content`. OpError unless it has that size and is finite. what: its name and sender, for a person."""
    if len(content) != (size := prod(shape) * np.dtype(dtype).itemsize):
        raise OpError(f"{description} are {len(content)} bytes, expected {size} for {np.dtype(dtype)} {shape}")
    array = np.frombuffer(content, dtype).reshape(shape)
    if not np.isfinite(array).all():
        raise OpError(
            f"{description} hold NaN or infinity; if the networks have diverged, lower train.lr or scale the rewards"
        )
    return array


def action_dtype(action_count: int) -> np.dtype[np.unsignedinteger]:
    """The smallest type that holds each of so many actions."""
    return np.min_scalar_type(action_count - 1)
