"""Compresses the activations and gradients that cross the cut point, where a model is split between two nodes.

A batch has R rows of N values. Each row is encoded by itself, so that no result depends on the other rows of its batch,
and all encoded rows have the same length. Any bytes of that length can be decoded: a row that no encoder would write
becomes NaN, which a sender could equally have sent as float32.

`quantize` sends that many bits per value. `topk` sends that fraction of the values, the largest ones, and `ternary`
sends only their signs and their mean magnitude.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np

from fog_learning.compression.codecs.fields import (
    FieldReader,
    bfloat16_to_float32,
    is_encodable,
    round_to_bfloat16,
    valid_scales,
    write_bit_fields,
    write_scales,
)
from fog_learning.compression.codecs.quantize import dequantize_rows, quantize_rows, split_into_two_levels
from fog_learning.core.arrays import Array
from fog_learning.core.costs.codec_sizes import kept_value_count, scales_per_bucket
from fog_learning.core.costs.cut_codecs import SCALE_BYTES, CutCodec, int8_groups, position_encoding
from fog_learning.job.compression_scheme import Scheme

TINY: Final = np.finfo(np.float32).tiny
"""The smallest normal float32, which keeps divisors above 0."""
MAX_FLOAT16: Final = 65504.0
UNSIGNED_FLAG: Final = 0x80
"""The sign bit of a quantized row's first scale. It says that no value is negative, as after a ReLU.

The codes of such a row spend no bit on signs.
"""
CLIPPED_STEP_FACTOR: Final = 0.6
"""This times sum(x²) / sum(x) is near the best step for four levels, for exponential and half-normal values."""


def encode_rows(rows: Array, scheme: Scheme) -> Array | None:
    """Encode (R, N) floats as (R, bytes per row) uint8.

    Return None if a value is not finite or too large. Such rows are sent uncompressed.
    """
    if not rows.size or not is_encodable(rows):
        return None
    rows = rows.astype(np.float32, copy=False)
    if scheme.codec == "quantize":
        return np.hstack(_encode_quantized(rows, int(scheme.amount)))
    return np.hstack(_encode_sparse(rows, scheme))


def decode_rows(content: Array, size: int, scheme: Scheme) -> Array:
    """Decode (R, bytes per row) uint8 to (R, size) float32. The caller must check the row length and bound R x size."""
    header, body = content[:, :SCALE_BYTES].copy(), content[:, SCALE_BYTES:]
    with np.errstate(all="ignore"):
        if scheme.codec == "quantize":
            rows, valid = _decode_quantized(header, body, size, int(scheme.amount))
        else:
            rows, valid = _decode_sparse(header, body, size, scheme)
    rows[~valid] = np.nan
    return rows


# -- float16 and int8 ----------------------------------------------------------------------


def pack_for_cut(
    name: str, values: Array, wire: CutCodec, as_float16: Callable[[Array], Array] = lambda rows: rows.astype("<f2")
) -> dict[str, Array]:
    """Encode `values` (R, ...) with a training job's codec `wire`, as the arrays to send.

    With float32, they are sent as `name`. With float16 and int8, `name.scale` has a factor for each of the equal parts
    of `name`. With any other codec, the rows are in `name.coded` (R, bytes of a row), and an empty `name` (0, ...) gives
    their shape.
    """
    if wire == "float32":
        return {name: values}
    rows = values.reshape(len(values), -1)
    if isinstance(wire, str):
        groups = rows.reshape(len(rows) * int8_groups(rows.shape[1]), -1) if wire == "int8" else rows
        scaled, scale = normalise_rows(groups, as_int8=wire == "int8")
        return {name: (scaled if wire == "int8" else as_float16(scaled)).reshape(values.shape), f"{name}.scale": scale}
    if (coded := encode_rows(rows, wire.scheme)) is None:
        return {name: values}
    return {name: np.empty((0, *values.shape[1:]), np.float32), f"{name}.coded": coded}


def normalise_rows(rows: Array, as_int8: bool = False) -> tuple[Array, Array]:
    """Split (R, N) rows into values and one float32 scale per row, so that rows = values x scale.

    The values lie within ±1, or with `as_int8` are integers within ±127. The scale is needed because float16 holds
    nothing below 6e-8, and the gradient of a mean over many rows can be smaller.
    """
    with np.errstate(all="ignore"):
        scale = np.maximum(np.maximum(rows.max(1), -rows.min(1)) / (127 if as_int8 else 1), TINY)
        values = rows / scale[:, None]
        if as_int8:
            return np.rint(values, out=values).astype(np.int8), scale.astype(np.float32)
        return values, scale.astype(np.float32)


def encode_float16_rows(rows: Array) -> bytes | None:
    """Encode the rows as float16 without a scale, or return None if a value does not fit."""
    return rows.astype("<f2").tobytes() if rows.min() >= -MAX_FLOAT16 and rows.max() <= MAX_FLOAT16 else None


def encode_min_max_rows(rows: Array) -> bytes | None:
    """Encode each row's minimum and then each row's step as float32, followed by one byte per value.

    Return None if the range of a row is not finite.
    """
    with np.errstate(all="ignore"):
        low = rows.min(axis=1, keepdims=True)
        step = np.maximum((rows.max(axis=1, keepdims=True) - low) / 255, TINY)
    if not np.isfinite(step).all():
        return None
    levels = rows - low
    levels /= step
    return b"".join([low.tobytes(), step.tobytes(), np.rint(levels, out=levels).astype(np.uint8).tobytes()])


def decode_min_max_rows(content: bytes, count: int) -> Array:
    """The inverse of `encode_min_max_rows` for `count` rows."""
    low, step = np.ndarray((2, count, 1), "<f4", content)
    values = np.frombuffer(content, np.uint8, offset=8 * count).reshape(count, -1).astype(np.float32)
    with np.errstate(all="ignore"):
        values *= step
        values += low
    return values


# -- quantize: two bfloat16 scales, then codes -----------------------------------------------


def _encode_quantized(rows: Array, bits: int) -> list[Array]:
    row_count, size = rows.shape
    padded_size = size + -size % (8 // bits)  # so that a row's codes fill whole bytes
    codes = np.zeros((row_count, padded_size), np.uint8)
    scales = np.zeros((row_count, 2), np.float32)
    unsigned = rows.min(1) >= 0
    for row_mask, quantizer in ((unsigned, _quantize_unsigned), (~unsigned, quantize_rows)):
        if row_mask.any():
            selection = slice(None) if row_mask.all() else row_mask
            codes[selection, :size], row_scales = quantizer(rows[selection], bits)
            scales[selection, : row_scales.shape[1]] = row_scales
    header = np.frombuffer(write_scales(scales), np.uint8).reshape(row_count, -1).copy()
    header[unsigned, 1] |= UNSIGNED_FLAG  # byte 1 is the high byte of the first scale
    return [header, np.frombuffer(write_bit_fields(codes.reshape(-1), bits), np.uint8).reshape(row_count, -1)]


def _quantize_unsigned(rows: Array, bits: int) -> tuple[Array, Array]:
    if bits == 1:
        return split_into_two_levels(rows)
    max_level = (1 << bits) - 1
    step = rows.max(1) / max_level
    if bits == 2:
        step = np.minimum(step, CLIPPED_STEP_FACTOR * np.einsum("rn,rn->r", rows, rows) / np.maximum(rows.sum(1), TINY))
    step = round_to_bfloat16(step[:, None], round_up=True)
    levels = rows / np.where(step > 0, step, np.inf)
    return np.minimum(np.rint(levels, out=levels), max_level, out=levels).astype(np.uint8), step


def _decode_quantized(header: Array, body: Array, size: int, bits: int) -> tuple[Array, Array]:
    """Return the rows, and a mask of those that are valid."""
    unsigned = header[:, 1] >= UNSIGNED_FLAG
    header[:, 1] &= UNSIGNED_FLAG - 1
    scales = bfloat16_to_float32(header.view("<u2"))
    codes = FieldReader(body.tobytes()).read_bit_fields(body.size * 8 // bits, bits).reshape(len(body), -1)[:, :size]
    if unsigned.any():
        # An unsigned 1-bit code selects one of two scales. Doubled, it is the signed 2-bit code of the same value.
        # Longer unsigned codes are multiples of the first scale.
        rows = dequantize_rows(2 * codes, scales, 2) if bits == 1 else codes * scales[:, :1]
        # Signed rows use both scales with 2 bits, and otherwise only the first.
        rows[~unsigned] = dequantize_rows(codes[~unsigned], scales[~unsigned, : scales_per_bucket(bits)], bits)
    else:
        rows = dequantize_rows(codes, scales[:, : scales_per_bucket(bits)], bits)
    return rows, np.asarray(valid_scales(scales).all(1))


# -- topk and ternary: a scale, the positions, then float16 values or signs -------------------


def _encode_sparse(rows: Array, scheme: Scheme) -> list[Array]:
    size = rows.shape[1]
    count = kept_value_count(scheme.amount, size)
    positions = _largest_positions(np.abs(rows), count)
    used = positions < size
    values = np.where(used, np.take_along_axis(rows, np.minimum(positions, size - 1), 1), 0)
    if scheme.codec == "topk":
        values, scale = normalise_rows(values)
        value_bytes = values.astype("<f2").view(np.uint8)
    else:
        scale = np.abs(values).sum(1) / np.maximum(used.sum(1), 1)
        value_bytes = np.packbits(values < 0, axis=1, bitorder="little")
    return [scale.astype("<f4")[:, None].view(np.uint8), _encode_positions(positions, size), value_bytes]


def _largest_positions(magnitudes: Array, count: int) -> Array:
    """Return the ascending positions of each row's `count` largest magnitudes. Too few non-zeros are padded with N."""
    # numpy sorts faster than it partitions where many values are equal, as zeros behind a ReLU are.
    threshold = np.maximum(np.sort(magnitudes, axis=1)[:, -count, None], TINY)
    chosen = magnitudes >= threshold
    excess = chosen.sum(1, keepdims=True) - count
    if excess.max() > 0:
        tied = magnitudes == threshold
        chosen &= ~tied | (tied.cumsum(1) > excess)
    row, rank, position = _locate_set_bits(chosen)
    positions = np.full((len(chosen), count), chosen.shape[1])
    positions[row, rank] = position
    return positions


def _locate_set_bits(bits: Array) -> tuple[Array, Array, Array]:
    """Return the row, the rank within the row, and the position of each true value in an (R, N) array."""
    row, position = np.divmod(np.flatnonzero(bits), bits.shape[1])
    return row, np.arange(len(row)) - np.searchsorted(row, np.arange(len(bits)))[row], position


def _encode_positions(positions: Array, size: int) -> Array:
    """Encode the positions as a bitmap or in the Elias-Fano code.

    That code has the low bits of each position, and then, for the i-th position, a set bit at i plus its high bits.
    """
    count = positions.shape[1]
    low_bits, length = position_encoding(count, size)
    bits = np.zeros((len(positions), length + 1), np.uint8)
    ones = positions
    if low_bits is not None:
        for bit_index in range(low_bits):
            bits[:, bit_index : count * low_bits : low_bits] = positions >> bit_index & 1
        ones = count * low_bits + (positions >> low_bits) + np.arange(count)
    # Padding positions set the spare last bit, which is then cut off.
    np.put_along_axis(bits, np.where(positions < size, ones, length), 1, 1)
    return np.packbits(bits[:, :length], axis=1, bitorder="little")


def _decode_sparse(header: Array, body: Array, size: int, scheme: Scheme) -> tuple[Array, Array]:
    """Return the rows, and a mask of those that are valid."""
    count = kept_value_count(scheme.amount, size)
    low_bits, length = position_encoding(count, size)
    position_bytes = -(-length // 8)
    bits = np.unpackbits(body, axis=1, count=length, bitorder="little")
    value_bytes = body[:, position_bytes:]
    ones = bits[:, count * (low_bits or 0) :]
    valid = ones.sum(1) <= count
    row, rank, positions = _locate_set_bits((ones != 0) & valid[:, None])
    if low_bits is not None:
        positions = (positions - rank) << low_bits
        for bit_index in range(low_bits):
            positions |= bits[row, rank * low_bits + bit_index].astype(np.int64) << bit_index
    # A row is invalid if one of its positions is out of range, or if they do not ascend.
    valid[row[positions >= size]] = False
    valid[row[1:][(np.diff(positions) <= 0) & (np.diff(row) == 0)]] = False
    if scheme.codec == "topk":
        values = value_bytes.copy().view("<f2").astype(np.float32)
    else:
        values = 1 - 2 * np.unpackbits(value_bytes, axis=1, count=count, bitorder="little").astype(np.float32)
    rows = np.zeros((len(body), size), np.float32)
    rows[row, np.minimum(positions, size - 1)] = (values * header.view("<f4"))[row, rank]
    return rows, valid
