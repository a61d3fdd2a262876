"""The quantising codec, which sends a few bits for each value and separate scales for each row.

Arrays of shape (R, N) hold R rows of N values. For a model, the rows are buckets: stretches of QUANTIZE_BUCKET_SIZE
values of one tensor. A code is the small integer that stands for a value.

With 8 or 4 bits, a value is a whole number of steps from -L to L, where L is 127 or 7 and the step is the row's largest
magnitude divided by L. With 2 bits, it is a sign and one of two magnitudes. With 1 bit, it is only a sign.

With nearest rounding, those magnitudes are the means of the values that they stand for. So at every width the error is
smaller than the row itself, which error feedback needs. Stochastic rounding is unbiased instead. It is QSGD (Alistarh
et al. 2017, section 3.1) with the largest magnitude as the norm.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import prod
from typing import Final

import numpy as np

from fog_learning.compression.codecs.fields import FieldReader, round_to_bfloat16, write_bit_fields, write_scales
from fog_learning.core.arrays import Array
from fog_learning.core.costs.codec_sizes import QUANTIZE_BUCKET_SIZE, Shapes, scales_per_bucket, total_values

CHUNK_SIZE: Final = 128 * QUANTIZE_BUCKET_SIZE
"""The number of values that are processed at a time, so that their temporaries stay in the processor's cache."""


def quantize_rows(rows: Array, bits: int, rng: np.random.Generator | None = None) -> tuple[Array, Array]:
    """Return the uint8 codes (R, N) and the scales (R, scales_per_bucket(bits)) of float32 rows (R, N).

    Rounding is stochastic if `rng` is given.
    """
    magnitudes = np.abs(rows)
    if bits >= 4:
        max_level = (1 << (bits - 1)) - 1
        # Scales are sent as bfloat16. Rounding the step up keeps the largest value within `max_level` steps.
        step = round_to_bfloat16(magnitudes.max(1, keepdims=True) / max_level, round_up=True)
        # A step of 0 is replaced by infinity, which gives zeros instead of NaN.
        steps = np.divide(rows, np.where(step > 0, step, np.inf), out=magnitudes)
        if rng:
            steps = np.floor(steps + rng.random(rows.shape, np.float32)).clip(-max_level, max_level)
        else:
            steps = np.rint(steps, out=steps)
        steps += max_level
        return steps.astype(np.uint8), step
    if rng:
        largest = round_to_bfloat16(magnitudes.max(1, keepdims=True), round_up=True)
        uniform = rng.random(rows.shape, np.float32)
        if bits == 1:
            return (rows < (2 * uniform - 1) * largest).view(np.uint8), largest
        is_high = magnitudes > uniform * largest
        scales = np.hstack([np.zeros_like(largest), largest])
    elif bits == 1:
        return (rows < 0).view(np.uint8), round_to_bfloat16(magnitudes.mean(1, keepdims=True))
    else:
        is_high, scales = split_into_two_levels(magnitudes)
    return is_high.view(np.uint8) * np.uint8(2) | (rows < 0).view(np.uint8), scales


def split_into_two_levels(magnitudes: Array) -> tuple[Array, Array]:
    """Split each row at its root mean square. Return a mask of the high values, and the low and the high mean."""
    size = magnitudes.shape[1]
    is_high = magnitudes > np.sqrt(np.einsum("rn,rn->r", magnitudes, magnitudes) / size)[:, None]
    weights = is_high.astype(np.float32)
    high_count = np.einsum("rn->r", weights)
    high_sum = np.einsum("rn,rn->r", magnitudes, weights)
    low_sum = np.einsum("rn->r", magnitudes) - high_sum
    low_mean = low_sum / np.maximum(size - high_count, 1)
    high_mean = high_sum / np.maximum(high_count, 1)
    return is_high, round_to_bfloat16(np.stack([low_mean, high_mean], 1))


def dequantize_rows(codes: Array, scales: Array, bits: int, out: Array | None = None) -> Array:
    """Return the rows as float32, in `out` if given. Every product is exact, so all machines get the same bits."""
    values = np.empty(codes.shape, np.float32) if out is None else out
    if bits >= 4:
        values[:] = codes
        values -= (1 << (bits - 1)) - 1
        values *= scales
        return np.asarray(values)
    # The floats are assembled from their bits. A code's bit 0 is the sign, and its bit 1 selects one of two scales.
    value_bits: Array = values.view(np.uint32)
    scale_bits: Array = scales.view(np.uint32)
    if bits == 2:
        # low ^ bit * (low ^ high) is `low` if the bit is 0, and `high` if it is 1.
        scale_bits = scale_bits[:, :1] ^ (codes >> 1) * (scale_bits[:, :1] ^ scale_bits[:, 1:])
    value_bits[:] = codes
    value_bits <<= 31
    value_bits |= scale_bits
    return values


def _chunks(shapes: Shapes) -> Iterator[tuple[slice, int]]:
    """Yield slices of the vector, each with the length of the buckets in it."""
    start = 0
    for size in map(prod, shapes):
        full_buckets_end = start + size - size % QUANTIZE_BUCKET_SIZE
        yield from (
            (slice(chunk_start, min(chunk_start + CHUNK_SIZE, full_buckets_end)), QUANTIZE_BUCKET_SIZE)
            for chunk_start in range(start, full_buckets_end, CHUNK_SIZE)
        )
        if size % QUANTIZE_BUCKET_SIZE:
            yield slice(full_buckets_end, start + size), size % QUANTIZE_BUCKET_SIZE
        start += size


def write_quantized(values: Array, shapes: Shapes, bits: int, rng: np.random.Generator | None) -> bytes:
    codes = np.empty(len(values), np.uint8)
    scales = [np.empty((0, scales_per_bucket(bits)), np.float32)]
    for chunk, bucket_size in _chunks(shapes):
        chunk_codes, chunk_scales = quantize_rows(values[chunk].reshape(-1, bucket_size), bits, rng)
        codes[chunk] = chunk_codes.reshape(-1)
        scales.append(chunk_scales)
    return write_scales(np.concatenate(scales)) + write_bit_fields(codes, bits)


def read_quantized(reader: FieldReader, shapes: Shapes, bits: int) -> Array:
    bucket_count = sum(-(-prod(shape) // QUANTIZE_BUCKET_SIZE) for shape in shapes)  # division, rounded up
    scales = reader.read_scales(scales_per_bucket(bits) * bucket_count).reshape(-1, scales_per_bucket(bits))
    codes = reader.read_bit_fields(total_values(shapes), bits)
    values = np.empty(len(codes), np.float32)
    for chunk, bucket_size in _chunks(shapes):
        rows = codes[chunk].reshape(-1, bucket_size)
        dequantize_rows(rows, scales[: len(rows)], bits, values[chunk].reshape(rows.shape))
        scales = scales[len(rows) :]
    return values
