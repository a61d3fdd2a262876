"""Time-correlated sparsification with fractional quantisation (Ozfatura, Ozfatura and Gündüz 2021, arXiv 2101.08837).

Most values travel at the global mask: the largest positions of a vector that both ends know, which cost no bits. The others are the largest outside
the mask, with their positions. A value is a sign and one of 16 intervals of magnitudes, whose bounds fall geometrically from the largest to the
smallest; the mean of each interval travels with them.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

import numpy as np

from fog_common.errors import WireError
from fog_learning.compression.codecs.fields import FieldReader, bit_fields, scale_fields, short_scales
from fog_learning.compression.codecs.positions import read_positions, write_positions
from fog_learning.compression.codecs.sparse import largest, scattered
from fog_learning.core.arrays import Array
from fog_learning.core.costs.codec_sizes import LOCAL_SHARE, TCS_BITS, kept

INTERVALS: Final = 1 << TCS_BITS - 1
WIDEST_RATIO: Final = 2.0**10
"""Of the largest to the smallest bound; a value near 0 at the mask would otherwise make every interval wide."""


def _mask(known: Array | None, count: int) -> Array:
    return np.arange(0) if known is None else largest(known, count - kept(LOCAL_SHARE, count))


def _check_of(mask: Array) -> bytes:
    return crc32(mask.astype("<i8").tobytes()).to_bytes(4, "little")


def write_tcs(values: Array, count: int, known: Array | None) -> bytes:
    """The sender chooses the positions that the mask lacks: all of them without `known`."""
    mask, outside = _mask(known, count), values.copy()
    outside[mask] = 0
    local = largest(outside, count - len(mask))
    sent = values[np.concatenate([mask, local])].astype(np.float64)
    magnitudes = np.abs(sent)
    top = magnitudes.max(initial=0) or 1.0
    bounds = np.geomspace(max(magnitudes.min(initial=top), top / WIDEST_RATIO), top, INTERVALS + 1)
    intervals = np.searchsorted(bounds[1:-1], magnitudes)
    means = np.bincount(intervals, magnitudes, INTERVALS) / np.maximum(np.bincount(intervals, minlength=INTERVALS), 1)
    return (
        _check_of(mask) + write_positions(local, len(values)) + scale_fields(short_scales(means)) + bit_fields(2 * intervals + (sent < 0), TCS_BITS)
    )


def read_tcs(reader: FieldReader, size: int, count: int, known: Array | None) -> Array:
    mask = _mask(known, count)
    if reader.take(4) != _check_of(mask):
        raise WireError("compressed values: tcs was encoded with a different global mask than this node has")
    local = read_positions(reader, size, count - len(mask))
    if np.isin(local, mask, assume_unique=True).any():
        raise WireError("compressed values: a local position of tcs lies in the global mask")
    means = reader.scales(INTERVALS)
    levels = np.stack([means, -means], 1).reshape(-1)
    return scattered(np.concatenate([mask, local]), levels[reader.bit_fields(len(mask) + len(local), TCS_BITS)], size)
