"""The check of tensors that another node sent, beside the weights that it was given: names, shapes, dtypes, finite values."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Any

import numpy as np

from fog_common.buffers import CHUNK_BYTES, record_bytes_read
from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import BFLOAT16, Array, Arrays, parse_block_names
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments


def vet(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """OpError unless `received` fits `template`, less the blocks `without` (names with commas)."""
    require_matching_tensors(inputs["add"], inputs["like"], params)
    return {}, {}


def require_matching_tensors(received: Mapping[str, Array], template: Arrays, params: Arguments = {}) -> None:  # noqa: B006 - never changed
    """OpError unless both have the same names, shapes and dtypes and `received` is finite wherever `template` is. numbers: `without` as in `vet`."""
    template = template.only(parse_block_names(params.get("without")), inside=False)
    if differing_names := sorted(received.keys() ^ template.keys()):
        raise OpError(
            f"{differing_names[0][:80]!r} is {'missing' if differing_names[0] in template else 'not a tensor of the model'}"
        )
    for name, tensor in received.items():
        expected = template[name]
        if tensor.shape != expected.shape or tensor.dtype != expected.dtype:
            raise OpError(f"{name!r} is {_describe_tensor(tensor)}, the model has {_describe_tensor(expected)}")
        if not is_finite(tensor) and not (np.isfinite(tensor) | (tensor == expected)).all():
            raise OpError(
                f"{name!r} holds NaN or infinity"
            )  # a mask that is never trained may hold infinity: the same as ours


def _describe_tensor(tensor: Array) -> str:
    return f"{'bfloat16' if tensor.dtype == BFLOAT16 else tensor.dtype} {tensor.shape}"


def is_finite(tensor: Array) -> bool:
    """Whether an array holds neither NaN nor infinity.

    A sum of products is finite only if every factor is. With a value of one half times one of the other, each is read once, without
    memory for a result; `isfinite` is asked only if the sum is too large.
    """
    flat, half = tensor.reshape(-1), (tensor.size + 1) // 2
    if flat.nbytes > CHUNK_BYTES:
        return all(is_finite(flat[start : start + CHUNK_BYTES // 8]) for start in range(0, len(flat), CHUNK_BYTES // 8))
    record_bytes_read(flat.nbytes)
    return (flat.dtype == np.float32 and isfinite(np.vdot(flat[:half], flat[len(flat) - half :]))) or bool(
        np.isfinite(flat).all()
    )
