"""The form in which a node stores the inputs of one example. Each has one row, and the machine's name is not among them."""

from __future__ import annotations

from collections.abc import Mapping

from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array, Arrays


def pack_inputs(inputs: Mapping[str, Array], signature: Signature) -> bytes:
    return bytes(Arrays(inputs).encode())


def unpack_inputs(content: bytes) -> Mapping[str, Array]:
    return Arrays.decode(content)
