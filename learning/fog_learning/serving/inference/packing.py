"""Encodes the tensors that cross a cut for the next node, and decodes them there."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fog_common.wire.serving.deployment import TensorSpec
from fog_learning.compression.codecs.activations import (
    decode_min_max_rows,
    decode_rows,
    encode_float16_rows,
    encode_min_max_rows,
    encode_rows,
)
from fog_learning.job.compression_scheme import Scheme
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.messages import InferTensor, pack_texts
from fog_learning.serving.inference.split_messages import PackedTensor
from fog_learning.serving.inference.split_settings import int8_ranges


def to_uint8_if_lossless(array: NDArray[Any]) -> NDArray[Any] | None:
    """Return the array as uint8, or None unless all values are integers from 0 to 255."""
    with np.errstate(invalid="ignore"):
        as_uint8 = array.astype(np.uint8)
    return as_uint8 if np.array_equal(as_uint8, array) else None


def pack_tensor(array: NDArray[Any], activations: str | None) -> PackedTensor:
    """Encode a tensor for sending. Values that the codec cannot represent are sent unchanged.

    `activations` names the job's codec: "float32", "float16", "int8", or a compression scheme such as top-k. It is None
    for a tensor that must arrive without loss.
    """
    shape = array.shape
    if array.dtype == np.float32 and array.size and shape and activations != "float32":
        if activations is None:
            if (as_uint8 := to_uint8_if_lossless(array)) is not None:
                return PackedTensor(shape, "bytes", as_uint8.tobytes())
        elif activations == "float16":
            if (float16_bytes := encode_float16_rows(array)) is not None:
                return PackedTensor(shape, "float16", float16_bytes)
        elif activations == "int8":
            if (int8_bytes := encode_min_max_rows(array.reshape(int8_ranges(shape), -1))) is not None:
                return PackedTensor(shape, "int8", int8_bytes)
        elif (encoded := encode_rows(array.reshape(len(array), -1), Scheme.parse(activations))) is not None:
            return PackedTensor(shape, "coded", encoded.tobytes())
    return PackedTensor(shape, "plain", pack_texts(array.flat) if array.dtype == object else array.tobytes())


def unpack_tensor(packed: PackedTensor, spec: TensorSpec, activations: str = "float32") -> NDArray[Any]:
    """Decode a tensor, which must already have been checked against `spec` and the job's codec."""
    shape = packed.shape
    if packed.coding == "plain":
        return tensor_array(InferTensor(spec.name, spec.datatype, shape, packed.data))
    if packed.coding == "int8":
        return decode_min_max_rows(packed.data, int8_ranges(shape)).reshape(shape)
    if packed.coding == "coded":
        encoded = np.frombuffer(packed.data, np.uint8).reshape(shape[0], -1)
        return decode_rows(encoded, int(np.prod(shape[1:])), Scheme.parse(activations)).reshape(shape)
    return np.ndarray(shape, "<f2" if packed.coding == "float16" else np.uint8, packed.data).astype(np.float32)
