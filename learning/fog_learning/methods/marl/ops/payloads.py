"""Reads the arrays in the messages of multi-agent Q-learning, such as observations, actions and Q-values.

Only their little-endian bytes are sent, since both sides know shape and dtype. An OpError fails the computation that
reads a bad array.
"""

from __future__ import annotations

from math import prod

import numpy as np
from numpy.typing import DTypeLike

from fog_common.errors import OpError
from fog_learning.core.arrays import Array


def unpack_array(content: bytes, dtype: DTypeLike, shape: tuple[int, ...], description: str) -> Array:
    """Return a read-only array over `content`. Raise OpError unless it has the expected size and is finite.

    `description` names the array and its sender in the error.
    """
    size = prod(shape) * np.dtype(dtype).itemsize
    if len(content) != size:
        raise OpError(f"{description} are {len(content)} bytes, expected {size} for {np.dtype(dtype)} {shape}")
    array = np.frombuffer(content, dtype).reshape(shape)
    if not np.isfinite(array).all():
        raise OpError(
            f"{description} hold NaN or infinity; if the networks have diverged, lower train.lr or scale the rewards"
        )
    return array


def action_dtype(action_count: int) -> np.dtype[np.unsignedinteger]:
    """Return the smallest dtype that can hold any of `action_count` actions."""
    return np.min_scalar_type(action_count - 1)
