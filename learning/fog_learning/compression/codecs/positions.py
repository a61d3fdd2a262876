"""Encodes which positions of a vector a sparse codec sends: as a bitmap, or as varint or Rice-coded gaps.

The shortest of these formats is used.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_common.errors import WireError
from fog_learning.compression.codecs.fields import FieldReader, write_bit_fields, write_varint
from fog_learning.core.arrays import Array

BITMAP: Final = 0
VARINTS: Final = 1
RICE: Final = 2
"""The format id of a Rice code is this plus the number of low bits, which are sent as they are. High bits are unary."""


def write_positions(positions: Array, size: int) -> bytes:
    """Encode ascending positions below `size` as their count, a format id, and the data in that format."""
    if len(positions) in (0, size):
        return write_varint(len(positions))
    gaps = np.diff(positions, prepend=-1) - 1
    lengths = bytes_by_format(gaps, size)
    format_id = min(lengths, key=lengths.__getitem__)
    body = _write_bitmap(positions, size) if format_id == BITMAP else _write_gaps(gaps, format_id)
    return write_varint(len(positions)) + write_varint(format_id) + body


def bytes_by_format(gaps: Array, size: int) -> dict[int, int]:
    """Return the encoded length in each format worth trying. A gap is the number of positions skipped before one."""
    count = len(gaps)
    mean_gap_bits = int(gaps.mean()).bit_length()
    # Each gap takes one byte, and one more for each further 7 bits.
    varint_bytes = count + sum(
        int(np.count_nonzero(gaps >> shift)) for shift in range(7, int(gaps.max()).bit_length(), 7)
    )
    # -(-bits // 8) is bits / 8 rounded up.
    lengths = {BITMAP: -(-size // 8), VARINTS: len(write_varint(varint_bytes)) + varint_bytes}
    for low_bits in range(max(0, mean_gap_bits - 2), mean_gap_bits + 1):
        unary_bytes = -(-(int((gaps >> low_bits).sum()) + count) // 8)
        lengths[RICE + low_bits] = len(write_varint(unary_bytes)) + unary_bytes + -(-count * low_bits // 8)
    return lengths


def _write_bitmap(positions: Array, size: int) -> bytes:
    bits = np.zeros(size, np.uint8)
    bits[positions] = 1
    return write_bit_fields(bits, 1)


def _write_gaps(gaps: Array, format_id: int) -> bytes:
    if format_id == VARINTS:
        # Column k holds a gap without its lowest 7k bits. A byte's top bit is set if the next column is not 0.
        shifted = gaps[:, None] >> np.arange(0, int(gaps.max()).bit_length() + 8, 7)
        used = shifted[:, :-1] > 0
        used[:, 0] = True
        content = (shifted[:, :-1] & 127 | (shifted[:, 1:] > 0) * 128)[used].astype(np.uint8).tobytes()
        return write_varint(len(content)) + content
    low_bits = format_id - RICE
    # In unary, the high part n of a gap is n zeros and a one. These are the positions of the ones.
    ends = np.cumsum((gaps >> low_bits) + 1) - 1
    unary = _write_bitmap(ends, int(ends[-1]) + 1)
    return write_varint(len(unary)) + unary + write_bit_fields(gaps & ((1 << low_bits) - 1), low_bits)


def read_positions(reader: FieldReader, size: int, max_count: int) -> Array:
    """Read at most `max_count` strictly ascending positions below `size` as int64, or raise WireError."""
    count = reader.read_varint("the count of positions", min(max_count, size))
    if count in (0, size):
        return np.arange(count)
    format_id = reader.read_varint("the form of the positions", RICE + size.bit_length())
    if format_id == BITMAP:
        return _positions_of_ones(reader.read_bit_fields(size, 1), count)
    if format_id == VARINTS:
        gaps = _read_varint_gaps(reader, count, size)
    else:
        gaps = _read_rice_gaps(reader, count, size, format_id - RICE)
    # The gaps are summed as floats, because hostile ones could overflow an integer sum.
    if gaps.sum(dtype=np.float64) + count > size:
        raise WireError(f"compressed values: a position lies beyond the {size} values")
    return np.asarray(np.cumsum(gaps + 1) - 1)


def _positions_of_ones(bits: Array, count: int) -> Array:
    if np.count_nonzero(bits) != count:
        raise WireError(f"compressed values: {count} positions are announced, {np.count_nonzero(bits)} are there")
    return np.flatnonzero(bits.view(np.bool_))


def _read_varint_gaps(reader: FieldReader, count: int, size: int) -> Array:
    max_width = len(write_varint(size))
    content = reader.read_array("u1", reader.read_varint("the length of the gaps", count * max_width))
    ends = _positions_of_ones(content < 128, count)  # the last byte of a varint has its top bit clear
    widths = np.diff(ends, prepend=-1)
    if widths.max() > max_width or ends[-1] != len(content) - 1:
        raise WireError("compressed values: a gap is too long or has no end")
    starts = ends - widths + 1
    shifts = 7 * (np.arange(len(content)) - np.repeat(starts, widths))
    return np.asarray(np.add.reduceat((content & 127).astype(np.int64) << shifts, starts))


def _read_rice_gaps(reader: FieldReader, count: int, size: int, low_bits: int) -> Array:
    unary_bytes = reader.read_varint("the length of the gaps", ((size >> low_bits) + count) // 8 + 1)
    ends = _positions_of_ones(reader.read_bit_fields(8 * unary_bytes, 1), count)
    return np.asarray((np.diff(ends, prepend=-1) - 1) << low_bits | reader.read_bit_fields(count, low_bits))
