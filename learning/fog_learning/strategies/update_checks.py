"""The check of tensors that another node sent, beside the weights that it was given: names, shapes, dtypes, finite values."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Any

import numpy as np

from fog_common.buffers import PIECE_BYTES, note_read
from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import BFLOAT16, Array, Arrays, blocks_of
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments


def vet(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """OpError unless `add` fits `like`, less the blocks `without` (names with commas)."""
    require_fit(inputs["add"], inputs["like"], numbers)
    return {}, {}


def require_fit(add: Mapping[str, Array], like: Arrays, numbers: Arguments = {}) -> None:  # noqa: B006 - never changed
    """OpError unless both have the same names, shapes and dtypes and `add` is finite wherever `like` is. numbers: `without` as in `vet`."""
    like = like.only(blocks_of(numbers.get("without")), inside=False)
    if unlike := sorted(add.keys() ^ like.keys()):
        raise OpError(f"{unlike[0][:80]!r} is {'missing' if unlike[0] in like else 'not a tensor of the model'}")
    for name, tensor in add.items():
        mine = like[name]
        if tensor.shape != mine.shape or tensor.dtype != mine.dtype:
            raise OpError(f"{name!r} is {_form(tensor)}, the model has {_form(mine)}")
        if not is_finite(tensor) and not (np.isfinite(tensor) | (tensor == mine)).all():
            raise OpError(f"{name!r} holds NaN or infinity")  # a mask that is never trained may hold infinity: the same as ours


def _form(tensor: Array) -> str:
    return f"{'bfloat16' if tensor.dtype == BFLOAT16 else tensor.dtype} {tensor.shape}"


def is_finite(tensor: Array) -> bool:
    """Whether an array holds neither NaN nor infinity.

    A sum of products is finite only if every factor is. With a value of one half times one of the other, each is read once, without
    memory for a result; `isfinite` is asked only if the sum is too large.
    """
    flat, half = tensor.reshape(-1), (tensor.size + 1) // 2
    if flat.nbytes > PIECE_BYTES:
        return all(is_finite(flat[at : at + PIECE_BYTES // 8]) for at in range(0, len(flat), PIECE_BYTES // 8))
    note_read(flat.nbytes)
    return (flat.dtype == np.float32 and isfinite(np.vdot(flat[:half], flat[len(flat) - half :]))) or bool(np.isfinite(flat).all())
