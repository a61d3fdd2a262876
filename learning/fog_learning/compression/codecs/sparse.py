"""The codecs that compress a model update by sending only some positions of its vector, and their values.

topk sends the largest values as float16. ternary sends only their signs and their mean magnitude (sparse ternary
compression, Sattler et al. 2019, algorithm 1). union sends every non-zero value without loss, which suits the sum of
several sparse updates.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.compression.codecs.fields import FieldReader, write_bit_fields, write_float16, write_magnitude
from fog_learning.compression.codecs.positions import read_positions, write_positions
from fog_learning.core.arrays import Array

SAMPLE_STRIDE: Final = 61
"""The distance between sampled values. It is a prime, so that a sample does not follow the columns of a matrix."""


def largest_positions(values: Array, count: int) -> Array:
    """Return the ascending positions of the `count` largest non-zero magnitudes.

    Ties go to the earlier position, so that all machines agree.
    """
    if count == 0:
        return np.arange(0)
    magnitudes = np.abs(values)
    positions = _candidates(magnitudes, count)
    if len(positions) <= count:
        return positions
    magnitudes = magnitudes[positions]
    threshold = np.partition(magnitudes, -count)[-count]
    chosen = magnitudes > threshold
    missing_count = count - np.count_nonzero(chosen)
    chosen[np.flatnonzero(magnitudes == threshold)[:missing_count]] = True
    return positions[np.flatnonzero(chosen)]


def _candidates(magnitudes: Array, count: int) -> Array:
    """Return a superset of the largest positions, using a sample to find a bound that most values fall below."""
    sample = magnitudes[::SAMPLE_STRIDE]
    # The sample should hold count / SAMPLE_STRIDE of the largest values. A margin of 25 % plus 16 is added to that, so
    # that the bound rarely lets too few values through.
    rank = count * 5 // (4 * SAMPLE_STRIDE) + 16
    if rank < len(sample):
        bound = np.sort(sample)[-rank]
        if bound > 0:
            positions = np.flatnonzero(magnitudes >= bound)
            if len(positions) >= count:
                return positions
    return np.flatnonzero(magnitudes > 0)


def scatter(positions: Array, values: Array, size: int) -> Array:
    vector = np.zeros(size, values.dtype)
    vector[positions] = values
    return vector


def _read_sparse_positions(reader: FieldReader, size: int, max_count: int) -> Array:
    """Read positions. Each needs a value of at least one bit, so the unread bits of the payload limit their number."""
    return read_positions(reader, size, min(max_count, reader.bits_left))


def write_signs(negative: Array, scale: float) -> bytes:
    return write_magnitude(scale) + write_bit_fields(negative, 1)


def read_signs(reader: FieldReader, count: int) -> Array:
    scale = reader.read_magnitude()
    return np.asarray((1 - 2 * reader.read_bit_fields(count, 1).astype(np.float32)) * scale)


def write_topk(values: Array, count: int) -> bytes:
    positions = largest_positions(values, count)
    return write_positions(positions, len(values)) + write_float16(values[positions])


def read_topk(reader: FieldReader, size: int, count: int) -> Array:
    positions = _read_sparse_positions(reader, size, count)
    return scatter(positions, reader.read_float16(len(positions)), size)


def write_ternary(values: Array, count: int) -> bytes:
    positions = largest_positions(values, count)
    chosen = values[positions]
    mean_magnitude = float(np.abs(chosen).sum(dtype=np.float64)) / max(1, len(chosen))
    return write_positions(positions, len(values)) + write_signs(chosen < 0, mean_magnitude)


def read_ternary(reader: FieldReader, size: int, count: int) -> Array:
    positions = _read_sparse_positions(reader, size, count)
    return scatter(positions, read_signs(reader, len(positions)), size)


def write_union(values: Array) -> bytes:
    positions = np.flatnonzero(values != 0)
    return write_positions(positions, len(values)) + values[positions].astype(f"<f{values.itemsize}").tobytes()


def read_union(reader: FieldReader, size: int, value_bytes: int) -> Array:
    positions = _read_sparse_positions(reader, size, size)
    return scatter(positions, reader.read_floats(f"<f{value_bytes}", len(positions)), size)
