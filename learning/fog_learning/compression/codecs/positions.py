"""A set of positions in a vector as the shortest of a bitmap, gaps as varints, and gaps in a Rice code."""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_common.errors import WireError
from fog_learning.compression.codecs.fields import FieldReader, bit_fields, varint
from fog_learning.core.arrays import Array

BITMAP: Final = 0
VARINTS: Final = 1
RICE: Final = 2
"""Plus the number of a gap's low bits, which travel as they are; its high bits travel in unary."""


def write_positions(positions: Array, size: int) -> bytes:
    """Ascending positions below `size`: their count, the form, and the form's fields."""
    if len(positions) in (0, size):
        return varint(len(positions))
    gaps = np.diff(positions, prepend=-1) - 1
    lengths = form_bytes(gaps, size)
    form = min(lengths, key=lengths.__getitem__)
    return varint(len(positions)) + varint(form) + (_bitmap(positions, size) if form == BITMAP else _gap_fields(gaps, form))


def form_bytes(gaps: Array, size: int) -> dict[int, int]:
    """The length of each form worth trying; gaps: the positions skipped before each position."""
    count, usual = len(gaps), int(gaps.mean()).bit_length()
    varints = count + sum(int(np.count_nonzero(gaps >> shift)) for shift in range(7, int(gaps.max()).bit_length(), 7))
    lengths = {BITMAP: -(-size // 8), VARINTS: len(varint(varints)) + varints}
    for low_bits in range(max(0, usual - 2), usual + 1):
        unary = -(-(int((gaps >> low_bits).sum()) + count) // 8)
        lengths[RICE + low_bits] = len(varint(unary)) + unary + -(-count * low_bits // 8)
    return lengths


def _bitmap(positions: Array, size: int) -> bytes:
    bits = np.zeros(size, np.uint8)
    bits[positions] = 1
    return bit_fields(bits, 1)


def _gap_fields(gaps: Array, form: int) -> bytes:
    if form == VARINTS:
        shifted = gaps[:, None] >> np.arange(0, int(gaps.max()).bit_length() + 8, 7)
        used = shifted[:, :-1] > 0
        used[:, 0] = True
        content = (shifted[:, :-1] & 127 | (shifted[:, 1:] > 0) * 128)[used].astype(np.uint8).tobytes()
        return varint(len(content)) + content
    low_bits = form - RICE
    ends = np.cumsum((gaps >> low_bits) + 1) - 1
    unary = _bitmap(ends, int(ends[-1]) + 1)
    return varint(len(unary)) + unary + bit_fields(gaps & (1 << low_bits) - 1, low_bits)


def read_positions(reader: FieldReader, size: int, most: int) -> Array:
    """At most `most` strictly ascending positions below `size`, as int64; WireError otherwise."""
    count = reader.varint("the count of positions", min(most, size))
    if count in (0, size):
        return np.arange(count)
    form = reader.varint("the form of the positions", RICE + size.bit_length())
    if form == BITMAP:
        return _ones(reader.bit_fields(size, 1), count)
    gaps = _varint_gaps(reader, count, size) if form == VARINTS else _rice_gaps(reader, count, size, form - RICE)
    # A sum of floats cannot wrap around.
    if gaps.sum(dtype=np.float64) + count > size:
        raise WireError(f"compressed values: a position lies beyond the {size} values")
    return np.cumsum(gaps + 1) - 1


def _ones(bits: Array, count: int) -> Array:
    if np.count_nonzero(bits) != count:
        raise WireError(f"compressed values: {count} positions are announced, {np.count_nonzero(bits)} are there")
    return np.flatnonzero(bits.view(np.bool_))


def _varint_gaps(reader: FieldReader, count: int, size: int) -> Array:
    widest = len(varint(size))
    content = reader.array("u1", reader.varint("the length of the gaps", count * widest))
    ends = _ones(content < 128, count)
    widths = np.diff(ends, prepend=-1)
    if widths.max() > widest or ends[-1] != len(content) - 1:
        raise WireError("compressed values: a gap is too long or has no end")
    starts = ends - widths + 1
    shifts = 7 * (np.arange(len(content)) - np.repeat(starts, widths))
    return np.add.reduceat((content & 127).astype(np.int64) << shifts, starts)


def _rice_gaps(reader: FieldReader, count: int, size: int, low_bits: int) -> Array:
    unary_bytes = reader.varint("the length of the gaps", ((size >> low_bits) + count) // 8 + 1)
    ends = _ones(reader.bit_fields(8 * unary_bytes, 1), count)
    return np.asarray((np.diff(ends, prepend=-1) - 1) << low_bits | reader.bit_fields(count, low_bits))
