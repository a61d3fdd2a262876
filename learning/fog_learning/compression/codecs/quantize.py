"""Few bits for every value of a row, with the row's own scales. A model's rows are the buckets of its tensors.

8 and 4 bits: whole steps from -L to L, L = 127 or 7, and the step is the largest magnitude / L. 2 bits: a sign and one of two magnitudes.
1 bit: a sign. With nearest rounding these magnitudes are the means of those that they stand for, so at every width the error is smaller than the
row, which error feedback needs. Stochastic rounding is unbiased instead: QSGD (Alistarh et al. 2017, section 3.1) with the largest magnitude as norm.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import prod
from typing import Final

import numpy as np

from fog_learning.compression.codecs.fields import FieldReader, bit_fields, scale_fields, short_scales
from fog_learning.core.arrays import Array
from fog_learning.core.costs.codec_sizes import BUCKET, Shapes, scales_of, size_of

BLOCK: Final = 128 * BUCKET
"""Values that are worked on together; their temporaries stay in the processor's cache."""


def quantized(rows: Array, bits: int, random: np.random.Generator | None = None) -> tuple[Array, Array]:
    """rows (R, N) float32 -> codes (R, N) uint8, scales (R, scales_of(bits)). random: for stochastic rounding."""
    magnitudes = np.abs(rows)
    if bits >= 4:
        most = (1 << bits - 1) - 1
        step = short_scales(magnitudes.max(1, keepdims=True) / most, up=True)
        steps = np.divide(rows, np.where(step > 0, step, np.inf), out=magnitudes)
        steps = np.floor(steps + random.random(rows.shape, np.float32)).clip(-most, most) if random else np.rint(steps, out=steps)
        steps += most
        return steps.astype(np.uint8), step
    if random:
        largest = short_scales(magnitudes.max(1, keepdims=True), up=True)
        drawn = random.random(rows.shape, np.float32)
        if bits == 1:
            return (rows < (2 * drawn - 1) * largest).view(np.uint8), largest
        high, scales = magnitudes > drawn * largest, np.hstack([np.zeros_like(largest), largest])
    elif bits == 1:
        return (rows < 0).view(np.uint8), short_scales(magnitudes.mean(1, keepdims=True))
    else:
        high, scales = two_magnitudes(magnitudes)
    return high.view(np.uint8) * np.uint8(2) | (rows < 0).view(np.uint8), scales


def two_magnitudes(magnitudes: Array) -> tuple[Array, Array]:
    """Which values are the high ones, and the mean of the low and of the high ones; the split is at the root mean square."""
    size = magnitudes.shape[1]
    high = magnitudes > np.sqrt(np.einsum("rn,rn->r", magnitudes, magnitudes) / size)[:, None]
    weights = high.astype(np.float32)
    count, high_sum = np.einsum("rn->r", weights), np.einsum("rn,rn->r", magnitudes, weights)
    low_sum = np.einsum("rn->r", magnitudes) - high_sum
    return high, short_scales(np.stack([low_sum / np.maximum(size - count, 1), high_sum / np.maximum(count, 1)], 1))


def dequantized(codes: Array, scales: Array, bits: int, out: Array | None = None) -> Array:
    """(R, N) float32, in `out` if given. Every product is exact, so all machines get the same bits."""
    values = np.empty(codes.shape, np.float32) if out is None else out
    if bits >= 4:
        values[:] = codes
        values -= (1 << bits - 1) - 1
        values *= scales
        return values
    words: Array = values.view(np.uint32)
    chosen: Array = scales.view(np.uint32)
    if bits == 2:
        chosen = chosen[:, :1] ^ (codes >> 1) * (chosen[:, :1] ^ chosen[:, 1:])
    words[:] = codes
    words <<= 31
    words |= chosen
    return values


def _blocks(shapes: Shapes) -> Iterator[tuple[slice, int]]:
    """Stretches of the vector, and the length of the buckets in each."""
    start = 0
    for size in map(prod, shapes):
        whole = start + size - size % BUCKET
        yield from ((slice(first, min(first + BLOCK, whole)), BUCKET) for first in range(start, whole, BLOCK))
        if size % BUCKET:
            yield slice(whole, start + size), size % BUCKET
        start += size


def write_quantized(values: Array, shapes: Shapes, bits: int, random: np.random.Generator | None) -> bytes:
    codes, scales = np.empty(len(values), np.uint8), [np.empty((0, scales_of(bits)), np.float32)]
    for block, bucket in _blocks(shapes):
        block_codes, block_scales = quantized(values[block].reshape(-1, bucket), bits, random)
        codes[block] = block_codes.reshape(-1)
        scales.append(block_scales)
    return scale_fields(np.concatenate(scales)) + bit_fields(codes, bits)


def read_quantized(reader: FieldReader, shapes: Shapes, bits: int) -> Array:
    scales = reader.scales(scales_of(bits) * sum(-(-prod(shape) // BUCKET) for shape in shapes)).reshape(-1, scales_of(bits))
    codes = reader.bit_fields(size_of(shapes), bits)
    values = np.empty(len(codes), np.float32)
    for block, bucket in _blocks(shapes):
        rows = codes[block].reshape(-1, bucket)
        dequantized(rows, scales[: len(rows)], bits, values[block].reshape(rows.shape))
        scales = scales[len(rows) :]
    return values
