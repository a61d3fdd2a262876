"""Checks an update from another node against the weights that it was sent: names, shapes, dtypes and finite values."""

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
    """Raise OpError unless the update in the input `add` matches the model in the input `like`."""
    require_matching_tensors(inputs["add"], inputs["like"], params)
    return {}, {}


def require_matching_tensors(received: Mapping[str, Array], template: Arrays, params: Arguments = {}) -> None:  # noqa: B006 - never changed
    """Raise OpError unless both have the same names, shapes and dtypes, and `received` is finite where `template` is.

    `params["without"]` may list, with commas, blocks (top-level submodules) of the template to leave out.
    """
    template = template.only(parse_block_names(params.get("without")), inside=False)
    if differing_names := sorted(received.keys() ^ template.keys()):
        raise OpError(
            f"{differing_names[0][:80]!r} is "
            f"{'missing' if differing_names[0] in template else 'not a tensor of the model'}"
        )
    for name, tensor in received.items():
        expected = template[name]
        if tensor.shape != expected.shape or tensor.dtype != expected.dtype:
            raise OpError(f"{name!r} is {_describe_tensor(tensor)}, the model has {_describe_tensor(expected)}")
        # An untrained tensor, such as an attention mask, may hold infinity, but only where the template does.
        if not is_finite(tensor) and not (np.isfinite(tensor) | (tensor == expected)).all():
            raise OpError(f"{name!r} holds NaN or infinity")


def _describe_tensor(tensor: Array) -> str:
    return f"{'bfloat16' if tensor.dtype == BFLOAT16 else tensor.dtype} {tensor.shape}"


def is_finite(tensor: Array) -> bool:
    """Whether an array holds neither NaN nor infinity.

    A sum of products is finite only if every factor is. So the dot product of the array's two halves checks each value
    in one read, without allocating a result. `np.isfinite` is needed only if that sum is not finite, or the dtype is
    not float32.
    """
    flat = tensor.reshape(-1)
    half = (tensor.size + 1) // 2  # if the size is odd, both halves include the middle value
    if flat.nbytes > CHUNK_BYTES:
        # A value has at most 8 bytes, so no slice is larger than CHUNK_BYTES.
        return all(is_finite(flat[start : start + CHUNK_BYTES // 8]) for start in range(0, len(flat), CHUNK_BYTES // 8))
    record_bytes_read(flat.nbytes)  # so that the pages of a memory-mapped update are released in time
    if flat.dtype == np.float32 and isfinite(np.vdot(flat[:half], flat[len(flat) - half :])):
        return True
    return bool(np.isfinite(flat).all())
