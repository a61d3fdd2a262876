"""Encodes a model's trained tensors, flattened into one vector, as bytes, and decodes them again.

`quantize` sends a few bits per value, and `sign` only signs. `topk` sends the largest values, `ternary` only their
signs, and `union` every non-zero value. `lowrank` sends two thin factors of each matrix. `tcs` (time-correlated
sparsification) mostly sends the positions that changed most last time.

The bytes begin with two varints, the codec's number and its parameter, and the codec's fields follow. The decoder takes
the shapes from the job. Decoding gives the same bits on every machine, but encoding need not.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import numpy as np
from numpy.typing import DTypeLike

from fog_common.errors import OpError, WireError
from fog_common.wire.tensors import Buffer
from fog_learning.compression.codecs import sparse
from fog_learning.compression.codecs.fields import FieldReader, is_encodable, write_float16, write_varint
from fog_learning.compression.codecs.lowrank import read_lowrank, write_lowrank
from fog_learning.compression.codecs.quantize import read_quantized, write_quantized
from fog_learning.compression.codecs.tcs import read_tcs, write_tcs
from fog_learning.core.arrays import Array
from fog_learning.core.costs.codec_sizes import Shapes, kept_value_count, total_values
from fog_learning.job.compression_scheme import CodecName, Scheme

CODECS_BY_NUMBER: Final[tuple[CodecName, ...]] = (
    "none",
    "float16",
    "quantize",
    "topk",
    "ternary",
    "sign",
    "lowrank",
    "tcs",
    "union",
)
"""A codec's index here is its number on the wire, so add new codecs at the end."""
LOSSLESS: Final = ("none", "union")
SPARSE_CODECS: Final = ("topk", "ternary", "tcs")
MAX_RANK: Final = 256


def encode(values: Array, shapes: Shapes, scheme: Scheme, seed: int = 0, last_change: Array | None = None) -> bytes:
    """Compress a vector with this scheme.

    Args:
        values: The tensors of `shapes`, one after the other, as a 1-d array of floats.
        seed: Seeds stochastic rounding, the signs of zeros and lowrank's first factor. Give each sender and round a
            different one.
        last_change: For tcs, a vector like `values` that the receiver has too, bit for bit, such as the last change of
            the global model.

    Raises:
        OpError: A value is not finite or exceeds 2**50.
    """
    if values.shape != (total_values(shapes),):
        raise OpError(f"{values.shape} values cannot be encoded as tensors with {total_values(shapes)}")
    if not is_encodable(values):
        raise OpError("training diverged: a value to send is not finite or beyond 1e15; lower train.lr")
    if scheme.codec not in LOSSLESS:
        values = values.astype(np.float32, copy=False)
    parameter = values.itemsize if scheme.codec in LOSSLESS else _header_parameter(scheme, len(values))
    return (
        write_varint(CODECS_BY_NUMBER.index(scheme.codec))
        + write_varint(parameter)
        + _write_body(values, shapes, scheme, parameter, seed, last_change)
    )


def decode(
    content: Buffer,
    shapes: Shapes,
    dtype: DTypeLike = np.float32,
    allowed: Collection[Scheme] | None = None,
    last_change: Array | None = None,
) -> Array:
    """Decode the bytes into a new 1-d array of finite values, as many as `shapes` has.

    Memory and time are bounded by `shapes`, whatever the sender wrote.

    Raises:
        WireError: The content is malformed, or its codec or parameter is not `allowed`. None allows any.
    """
    reader = FieldReader(content)
    size = total_values(shapes)
    codec, parameter = _read_header(reader, size)
    if allowed is not None:
        scheme_of(content, shapes, allowed)  # raises unless the scheme is allowed
    values = _read_body(reader, shapes, codec, parameter, last_change)
    reader.require_end()
    if (
        values.itemsize > np.dtype(dtype).itemsize
        and np.abs(values).max(initial=0) > np.finfo(np.dtype(dtype).name).max
    ):
        raise WireError(f"compressed values: a value is too large for {np.dtype(dtype)}")
    return values.astype(dtype, copy=codec == "none")  # uncompressed values still point into `content`


def scheme_of(content: Buffer, shapes: Shapes, allowed: Collection[Scheme]) -> Scheme:
    """Return the first allowed scheme that matches the content's header, or raise WireError.

    The header does not say how the values were rounded.
    """
    size = total_values(shapes)
    codec, parameter = _read_header(FieldReader(content), size)
    for scheme in allowed:
        if scheme.codec == codec and (codec in LOSSLESS or _header_parameter(scheme, size) == parameter):
            return scheme
    raise WireError(
        f"compressed values: {codec} with the parameter {parameter} was received, but the job allows "
        f"{', '.join(sorted(map(str, allowed))) or 'nothing'}"
    )


def _header_parameter(scheme: Scheme, size: int) -> int:
    """Return the number of values that a sparse codec keeps, or else the bits per value, the rank, or 0."""
    return kept_value_count(scheme.amount, size) if scheme.codec in SPARSE_CODECS else int(scheme.amount)


def _read_header(reader: FieldReader, size: int) -> tuple[CodecName, int]:
    codec = CODECS_BY_NUMBER[reader.read_varint("the codec's number", len(CODECS_BY_NUMBER) - 1)]
    parameter = reader.read_varint("the codec's parameter", max(size, MAX_RANK))
    valid_parameters: dict[str, Collection[int]] = {
        "quantize": (1, 2, 4, 8),
        "lowrank": range(1, MAX_RANK + 1),
        **dict.fromkeys(LOSSLESS, (2, 4, 8)),
        **dict.fromkeys(SPARSE_CODECS, range(min(1, size), size + 1)),
    }
    if parameter not in valid_parameters.get(codec, (0,)):
        raise WireError(f"compressed values: {codec} does not take the parameter {parameter}")
    return codec, parameter


def _write_body(
    values: Array, shapes: Shapes, scheme: Scheme, parameter: int, seed: int, last_change: Array | None
) -> bytes:
    match scheme.codec:
        case "none":
            return values.astype(f"<f{parameter}", copy=False).tobytes()
        case "float16":
            return write_float16(values)
        case "quantize":
            rng = np.random.default_rng(seed) if scheme.stochastic else None
            return write_quantized(values, shapes, parameter, rng)
        case "topk":
            return sparse.write_topk(values, parameter)
        case "ternary":
            return sparse.write_ternary(values, parameter)
        case "sign":
            return _write_sign_codec(values, np.random.default_rng(seed))
        case "lowrank":
            return write_lowrank(values, shapes, parameter, np.random.default_rng(seed))
        case "tcs":
            return write_tcs(values, parameter, last_change)
        case "union":
            return sparse.write_union(values)


def _write_sign_codec(values: Array, rng: np.random.Generator) -> bytes:
    """Encode only signs. A zero gets a random sign, or all senders would vote to move an unused weight the same way."""
    random_bytes = np.frombuffer(rng.bytes(len(values) // 8 + 1), np.uint8)
    random_bits = np.unpackbits(random_bytes, count=len(values)).view(np.bool_)
    negative = (values < 0) | ((values == 0) & random_bits)
    mean_magnitude = float(np.abs(values).sum(dtype=np.float64)) / max(1, len(values))
    return sparse.write_signs(negative, mean_magnitude)


def _read_body(
    reader: FieldReader, shapes: Shapes, codec: CodecName, parameter: int, last_change: Array | None
) -> Array:
    size = total_values(shapes)
    match codec:
        case "none":
            return reader.read_floats(f"<f{parameter}", size)
        case "float16":
            return reader.read_float16(size)
        case "quantize":
            return read_quantized(reader, shapes, parameter)
        case "topk":
            return sparse.read_topk(reader, size, parameter)
        case "ternary":
            return sparse.read_ternary(reader, size, parameter)
        case "sign":
            return sparse.read_signs(reader, size)
        case "lowrank":
            return read_lowrank(reader, shapes, parameter)
        case "tcs":
            return read_tcs(reader, size, parameter, last_change)
        case "union":
            return sparse.read_union(reader, size, parameter)
