"""Codecs that send some positions of a vector and their values: topk, ternary (Sattler et al. 2019, algorithm 1) and union."""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.compression.codecs.fields import FieldReader, write_bit_fields, write_float16, write_magnitude
from fog_learning.compression.codecs.positions import read_positions, write_positions
from fog_learning.core.arrays import Array

SAMPLE_STRIDE: Final = 61
"""A prime, so that a sample does not follow the columns of a matrix."""


def largest_positions(values: Array, count: int) -> Array:
    """The ascending positions of the `count` largest magnitudes, without zeros. The first of equal ones win, so all machines agree."""
    if count == 0:
        return np.arange(0)
    magnitudes = np.abs(values)
    positions = _candidates(magnitudes, count)
    if len(positions) <= count:
        return positions
    magnitudes = magnitudes[positions]
    threshold = np.partition(magnitudes, -count)[-count]
    chosen = magnitudes > threshold
    chosen[np.flatnonzero(magnitudes == threshold)[: count - np.count_nonzero(chosen)]] = True
    return positions[np.flatnonzero(chosen)]


def _candidates(magnitudes: Array, count: int) -> Array:
    """Positions among which the largest are; a sample gives a bound that most values miss."""
    sample, rank = magnitudes[::SAMPLE_STRIDE], count * 5 // (4 * SAMPLE_STRIDE) + 16
    if (
        rank < len(sample)
        and (bound := np.sort(sample)[-rank]) > 0
        and len(positions := np.flatnonzero(magnitudes >= bound)) >= count
    ):
        return positions
    return np.flatnonzero(magnitudes > 0)


def scatter(positions: Array, values: Array, size: int) -> Array:
    vector = np.zeros(size, values.dtype)
    vector[positions] = values
    return vector


def _read_sparse_positions(reader: FieldReader, size: int, max_count: int) -> Array:
    """Each position has a value of at least one bit behind it, so a short content cannot announce many."""
    return read_positions(reader, size, min(max_count, reader.bits_left))


def write_signs(negative: Array, scale: float) -> bytes:
    return write_magnitude(scale) + write_bit_fields(negative, 1)


def read_signs(reader: FieldReader, count: int) -> Array:
    scale = reader.read_magnitude()
    return (1 - 2 * reader.read_bit_fields(count, 1).astype(np.float32)) * scale


def write_topk(values: Array, count: int) -> bytes:
    positions = largest_positions(values, count)
    return write_positions(positions, len(values)) + write_float16(values[positions])


def read_topk(reader: FieldReader, size: int, count: int) -> Array:
    positions = _read_sparse_positions(reader, size, count)
    return scatter(positions, reader.read_float16(len(positions)), size)


def write_ternary(values: Array, count: int) -> bytes:
    positions = largest_positions(values, count)
    chosen = values[positions]
    return write_positions(positions, len(values)) + write_signs(
        chosen < 0, float(np.abs(chosen).sum(dtype=np.float64)) / max(1, len(chosen))
    )


def read_ternary(reader: FieldReader, size: int, count: int) -> Array:
    positions = _read_sparse_positions(reader, size, count)
    return scatter(positions, read_signs(reader, len(positions)), size)


def write_union(values: Array) -> bytes:
    positions = np.flatnonzero(values != 0)
    return write_positions(positions, len(values)) + values[positions].astype(f"<f{values.itemsize}").tobytes()


def read_union(reader: FieldReader, size: int, value_bytes: int) -> Array:
    positions = _read_sparse_positions(reader, size, size)
    return scatter(positions, reader.read_floats(f"<f{value_bytes}", len(positions)), size)
