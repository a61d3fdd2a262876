"""Rows that cross a cut of a model, to bytes and back. R rows of N values.

Each row is coded by itself, so that no result depends on the other rows of its batch, and all rows have the length of `cuts.coded_row_bytes`.
Any bytes of that length decode: a row that no encoder writes becomes NaN, which a sender could as well send as float32.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.compression.codecs.fields import FieldReader, bit_fields, codable, scale_fields, short_scales, valid_scales, widened_scales
from fog_learning.compression.codecs.quantize import dequantized, quantized, two_magnitudes
from fog_learning.core.arrays import Array
from fog_learning.core.costs.codec_sizes import kept, scales_of
from fog_learning.core.costs.cut_codecs import SCALE_BYTES, position_form
from fog_learning.job.compression_scheme import Scheme

TINY: Final = np.finfo(np.float32).tiny
LARGEST_HALF: Final = 65504.0
UNSIGNED: Final = 0x80
"""The sign bit of a quantized row's first scale says that no value is negative, as behind a ReLU; the codes then spend no bit on signs."""
CLIPPED_STEP: Final = 0.6
"""Times sum(x²) / sum(x): near the best step of four levels, for exponential and for half-normal values."""


def encode_rows(rows: Array, scheme: Scheme) -> Array | None:
    """(R, N) floats -> (R, bytes of a row) uint8. None if a value is not finite or too large: such rows travel as they are."""
    if not rows.size or not codable(rows):
        return None
    rows = rows.astype(np.float32, copy=False)
    return np.hstack(_quantized(rows, int(scheme.amount)) if scheme.codec == "quantize" else _sparse(rows, scheme))


def decode_rows(content: Array, size: int, scheme: Scheme) -> Array:
    """(R, bytes of a row) uint8 -> (R, size) float32. The caller has checked the length of a row, and bounded R x size."""
    head, body = content[:, :SCALE_BYTES].copy(), content[:, SCALE_BYTES:]
    with np.errstate(all="ignore"):
        rows, valid = _dequantized(head, body, size, int(scheme.amount)) if scheme.codec == "quantize" else _dense(head, body, size, scheme)
    rows[~valid] = np.nan
    return rows


# -- float16 and int8 ----------------------------------------------------------------------


def scaled_rows(rows: Array, whole: bool = False) -> tuple[Array, Array]:
    """(R, N) -> values within ±1, or `whole` as int8 within ±127, and a scale (R,) float32 for each row: rows = values x scale.

    Without the scale a float16 holds nothing below 6e-8, and dl/dz of a mean over many rows is smaller.
    """
    with np.errstate(all="ignore"):
        scale = np.maximum(np.maximum(rows.max(1), -rows.min(1)) / (127 if whole else 1), TINY)
        values = rows / scale[:, None]
        return np.rint(values, out=values).astype(np.int8) if whole else values, scale.astype(np.float32)


def half_rows(rows: Array) -> bytes | None:
    """float16 without a scale; None if a value does not fit."""
    return rows.astype("<f2").tobytes() if rows.min() >= -LARGEST_HALF and rows.max() <= LARGEST_HALF else None


def ranged_rows(rows: Array) -> bytes | None:
    """The lowest value of each row, then the step of each, as float32; then a byte a value. None if a range is not finite."""
    with np.errstate(all="ignore"):
        low = rows.min(axis=1, keepdims=True)
        step = np.maximum((rows.max(axis=1, keepdims=True) - low) / 255, TINY)
    if not np.isfinite(step).all():
        return None
    steps = rows - low
    steps /= step
    return b"".join([low.tobytes(), step.tobytes(), np.rint(steps, out=steps).astype(np.uint8).tobytes()])


def unranged_rows(content: bytes, count: int) -> Array:
    """The inverse of `ranged_rows` for `count` rows."""
    low, step = np.ndarray((2, count, 1), "<f4", content)
    values = np.frombuffer(content, np.uint8, offset=8 * count).reshape(count, -1).astype(np.float32)
    with np.errstate(all="ignore"):
        values *= step
        values += low
    return values


# -- quantize: two short scales, then the codes ----------------------------------------------


def _quantized(rows: Array, bits: int) -> list[Array]:
    count, size = rows.shape
    codes, scales = np.zeros((count, size + -size % (8 // bits)), np.uint8), np.zeros((count, 2), np.float32)
    unsigned = rows.min(1) >= 0
    for which, quantizer in ((unsigned, _unsigned), (~unsigned, quantized)):
        if which.any():
            chosen = slice(None) if which.all() else which
            codes[chosen, :size], own = quantizer(rows[chosen], bits)
            scales[chosen, : own.shape[1]] = own
    head = np.frombuffer(scale_fields(scales), np.uint8).reshape(count, -1).copy()
    head[unsigned, 1] |= UNSIGNED
    return [head, np.frombuffer(bit_fields(codes.reshape(-1), bits), np.uint8).reshape(count, -1)]


def _unsigned(rows: Array, bits: int) -> tuple[Array, Array]:
    if bits == 1:
        return two_magnitudes(rows)
    most = (1 << bits) - 1
    step = rows.max(1) / most
    if bits == 2:
        step = np.minimum(step, CLIPPED_STEP * np.einsum("rn,rn->r", rows, rows) / np.maximum(rows.sum(1), TINY))
    step = short_scales(step[:, None], up=True)
    steps = rows / np.where(step > 0, step, np.inf)
    return np.minimum(np.rint(steps, out=steps), most, out=steps).astype(np.uint8), step


def _dequantized(head: Array, body: Array, size: int, bits: int) -> tuple[Array, Array]:
    unsigned = head[:, 1] >= UNSIGNED
    head[:, 1] &= UNSIGNED - 1
    scales = widened_scales(head.view("<u2"))
    codes = FieldReader(body.tobytes()).bit_fields(body.size * 8 // bits, bits).reshape(len(body), -1)[:, :size]
    if unsigned.any():
        rows = dequantized(2 * codes, scales, 2) if bits == 1 else codes * scales[:, :1]
        rows[~unsigned] = dequantized(codes[~unsigned], scales[~unsigned, : scales_of(bits)], bits)
    else:
        rows = dequantized(codes, scales[:, : scales_of(bits)], bits)
    return rows, np.asarray(valid_scales(scales).all(1))


# -- topk and ternary: a scale, the positions, then float16 values or signs -------------------


def _sparse(rows: Array, scheme: Scheme) -> list[Array]:
    size, count = rows.shape[1], kept(scheme.amount, rows.shape[1])
    positions = _largest(np.abs(rows), count)
    used = positions < size
    values = np.where(used, np.take_along_axis(rows, np.minimum(positions, size - 1), 1), 0)
    if scheme.codec == "topk":
        values, scale = scaled_rows(values)
        fields = values.astype("<f2").view(np.uint8)
    else:
        scale, fields = np.abs(values).sum(1) / np.maximum(used.sum(1), 1), np.packbits(values < 0, axis=1, bitorder="little")
    return [scale.astype("<f4")[:, None].view(np.uint8), _position_fields(positions, size), fields]


def _largest(magnitudes: Array, count: int) -> Array:
    """(R, count) ascending positions of the largest magnitudes; a row with too few that are not 0 is filled up with N."""
    # numpy sorts faster than it partitions where many values are equal, as zeros behind a ReLU are.
    least = np.maximum(np.sort(magnitudes, axis=1)[:, -count, None], TINY)
    chosen = magnitudes >= least
    if (spare := chosen.sum(1, keepdims=True) - count).max() > 0:
        tied = magnitudes == least
        chosen &= ~tied | (tied.cumsum(1) > spare)
    row, rank, position = _set_bits(chosen)
    positions = np.full((len(chosen), count), chosen.shape[1])
    positions[row, rank] = position
    return positions


def _set_bits(bits: Array) -> tuple[Array, Array, Array]:
    """For each true value of (R, N): its row, how many precede it in the row, and its position."""
    row, position = np.divmod(np.flatnonzero(bits), bits.shape[1])
    return row, np.arange(len(row)) - np.searchsorted(row, np.arange(len(bits)))[row], position


def _position_fields(positions: Array, size: int) -> Array:
    """A bitmap, or the Elias-Fano code: the low bits of each position, then for the i-th position a set bit at i plus its high bits."""
    count = positions.shape[1]
    low_bits, length = position_form(count, size)
    bits = np.zeros((len(positions), length + 1), np.uint8)
    ones = positions
    if low_bits is not None:
        for place in range(low_bits):
            bits[:, place : count * low_bits : low_bits] = positions >> place & 1
        ones = count * low_bits + (positions >> low_bits) + np.arange(count)
    np.put_along_axis(bits, np.where(positions < size, ones, length), 1, 1)
    return np.packbits(bits[:, :length], axis=1, bitorder="little")


def _dense(head: Array, body: Array, size: int, scheme: Scheme) -> tuple[Array, Array]:
    count = kept(scheme.amount, size)
    low_bits, length = position_form(count, size)
    bits, fields = np.unpackbits(body, axis=1, count=length, bitorder="little"), body[:, -(-length // 8) :]
    ones = bits[:, count * (low_bits or 0) :]
    valid = ones.sum(1) <= count
    row, rank, positions = _set_bits((ones != 0) & valid[:, None])
    if low_bits is not None:
        positions = positions - rank << low_bits
        for place in range(low_bits):
            positions |= bits[row, rank * low_bits + place].astype(np.int64) << place
    valid[row[positions >= size]] = False
    valid[row[1:][(np.diff(positions) <= 0) & (np.diff(row) == 0)]] = False
    if scheme.codec == "topk":
        values = fields.copy().view("<f2").astype(np.float32)
    else:
        values = 1 - 2 * np.unpackbits(fields, axis=1, count=count, bitorder="little").astype(np.float32)
    rows = np.zeros((len(body), size), np.float32)
    rows[row, np.minimum(positions, size - 1)] = (values * head.view("<f4"))[row, rank]
    return rows, valid
