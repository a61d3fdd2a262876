"""Flattens a model's trained tensors into one vector, and packs a compressed vector into a value that can be sent.

Buffers are the tensors that no optimiser changes, such as running statistics, counters and frozen parameters. They are
not compressed. Those that have changed are sent in full beside the compressed vector.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import numpy as np
from blake3 import blake3

from fog_common.errors import OpError, WireError
from fog_learning.compression.codecs import coding
from fog_learning.core.arrays import PAYLOAD_TENSOR, Array, Arrays
from fog_learning.job.compression_scheme import Scheme
from fog_learning.strategies.update_checks import require_matching_tensors


class VectorLayout:
    """The position of each trained tensor of the model `template` in the flat vector, in the order of their names."""

    def __init__(self, template: Mapping[str, Array], untrained: Collection[str]) -> None:
        self.template = template
        self.trained_names = sorted(
            name for name, tensor in template.items() if name not in untrained and tensor.dtype.kind == "f"
        )
        self.buffer_names = sorted(template.keys() - set(self.trained_names))
        self.shapes = [template[name].shape for name in self.trained_names]
        self.dtype = np.result_type(np.float32, *(template[name].dtype for name in self.trained_names))

    def flatten(self, model: Mapping[str, Array]) -> Array:
        """Return the model's trained tensors as a new 1-d array."""
        # The empty array lets this work for a model without trained tensors.
        return np.concatenate(
            [np.empty(0, self.dtype), *(model[name].reshape(-1) for name in self.trained_names)], dtype=self.dtype
        )

    def unflatten(self, vector: Array, buffers: Mapping[str, Array]) -> Arrays:
        """Return a model made of the vector and these buffers. Missing buffers are taken from `template`."""
        tensors = {}
        offset = 0
        for name in self.trained_names:
            template_tensor = self.template[name]
            values = vector[offset : offset + template_tensor.size]
            tensors[name] = values.reshape(template_tensor.shape).astype(template_tensor.dtype, copy=False)
            offset += template_tensor.size
        return Arrays(
            {
                name: tensors[name] if name in tensors else buffers.get(name, template_tensor)
                for name, template_tensor in self.template.items()
            },
            frozen=True,
        )

    def pack(
        self,
        vector: Array,
        scheme: Scheme,
        seed: int = 0,
        last_change: Array | None = None,
        model: Mapping[str, Array] | None = None,
    ) -> Arrays:
        """Compress the vector, and add the buffers in which `model` differs from `template`.

        `last_change` is the model's previous change, from which one codec predicts the positions to send. Raise OpError
        if the vector is not finite.

        The result is read-only (`frozen`), and holds the compressed bytes under the name PAYLOAD_TENSOR.
        """
        payload = np.frombuffer(coding.encode(vector, self.shapes, scheme, seed, last_change), np.uint8)
        changed = {}
        if model:
            changed = {name: model[name] for name in self.buffer_names if has_changed(model[name], self.template[name])}
        return Arrays({**changed, PAYLOAD_TENSOR: payload}, frozen=True)

    def unpack(
        self, coded: Mapping[str, Array], allowed: Collection[Scheme] | None = None, last_change: Array | None = None
    ) -> tuple[Array, Arrays]:
        """Return the vector and the buffers of a compressed value from another node.

        Raise OpError unless the value fits the model, is finite and has an `allowed` scheme.
        """
        payload = coded.get(PAYLOAD_TENSOR)
        buffers = Arrays({name: tensor for name, tensor in coded.items() if name != PAYLOAD_TENSOR})
        if payload is None or payload.dtype != np.uint8 or payload.ndim != 1:
            raise OpError("it is not compressed, as the job's section `compression` requires")
        if unknown_names := sorted(buffers.keys() - set(self.buffer_names)):
            raise OpError(f"{unknown_names[0][:80]!r} is not a buffer of the model")
        try:
            vector = coding.decode(payload.data, self.shapes, self.dtype, allowed, last_change)
        except WireError as error:
            raise OpError(str(error)) from None
        require_matching_tensors(buffers, Arrays({name: self.template[name] for name in buffers}))
        return vector, buffers


def has_changed(tensor: Array, before: Array) -> bool:
    """Whether a buffer has changed by more than rounding can explain.

    The relative tolerance covers float64 arithmetic. The absolute one covers averaging, which rounds updates to
    multiples of 2**-32.
    """
    if tensor.tobytes() == before.tobytes():
        return False
    return tensor.dtype.kind != "f" or not np.allclose(tensor, before, rtol=2.0**-45, atol=2.0**-31, equal_nan=True)


def digest_of(*values: Mapping[str, Array] | None) -> int:
    """Return a hash of the tensors' names and values. It has 48 bits, so that it fits into a float, and is never 0."""
    hasher = blake3()
    for value in values:
        for name, tensor in sorted((value or {}).items()):
            hasher.update(name.encode())
            hasher.update(np.ascontiguousarray(tensor).reshape(-1).view(np.uint8).data)
    return int.from_bytes(hasher.digest(6), "big") or 1
