"""The tcs codec: time-correlated sparsification with fractional quantisation.

The source is Ozfatura, Ozfatura and Gündüz 2021, arXiv 2101.08837. The codec compresses a model update. Most values are
sent for the "global mask": the largest positions of the global model's last change, which both ends know, so these
positions cost no bits. The other, "local" values (a fraction TCS_LOCAL_SHARE) are the largest outside the mask, and are
sent with their positions.

Each value is a sign and one of 16 intervals of magnitudes, whose bounds fall geometrically from the largest magnitude
to the smallest. The mean of each interval is sent too.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

import numpy as np

from fog_common.errors import WireError
from fog_learning.compression.codecs.fields import FieldReader, round_to_bfloat16, write_bit_fields, write_scales
from fog_learning.compression.codecs.positions import read_positions, write_positions
from fog_learning.compression.codecs.sparse import largest_positions, scatter
from fog_learning.core.arrays import Array
from fog_learning.core.costs.codec_sizes import TCS_BITS, TCS_LOCAL_SHARE, kept_value_count

INTERVALS: Final = 1 << (TCS_BITS - 1)
MAX_BOUND_RATIO: Final = 2.0**10
"""The limit on the largest bound over the smallest. A masked value near 0 would otherwise make every interval wide."""


def _global_mask(last_change: Array | None, count: int) -> Array:
    """Return the mask's positions. Of the `count` values to send, it takes all but the local share."""
    if last_change is None:
        return np.arange(0)
    return largest_positions(last_change, count - kept_value_count(TCS_LOCAL_SHARE, count))


def _mask_checksum(mask: Array) -> bytes:
    return crc32(mask.astype("<i8").tobytes()).to_bytes(4, "little")


def write_tcs(values: Array, count: int, last_change: Array | None) -> bytes:
    """Encode `count` values. Without `last_change` the global mask is empty, and the sender chooses all positions."""
    mask = _global_mask(last_change, count)
    outside = values.copy()
    outside[mask] = 0
    local_positions = largest_positions(outside, count - len(mask))
    sent = values[np.concatenate([mask, local_positions])].astype(np.float64)
    magnitudes = np.abs(sent)
    max_magnitude = magnitudes.max(initial=0) or 1.0
    lowest_bound = max(magnitudes.min(initial=max_magnitude), max_magnitude / MAX_BOUND_RATIO)
    bounds = np.geomspace(lowest_bound, max_magnitude, INTERVALS + 1)
    intervals = np.searchsorted(bounds[1:-1], magnitudes)
    means = np.bincount(intervals, magnitudes, INTERVALS) / np.maximum(np.bincount(intervals, minlength=INTERVALS), 1)
    return (
        _mask_checksum(mask)
        + write_positions(local_positions, len(values))
        + write_scales(round_to_bfloat16(means))  # two bytes for each mean
        # Each value's code is the number of its interval, followed by a sign bit.
        + write_bit_fields(2 * intervals + (sent < 0), TCS_BITS)
    )


def read_tcs(reader: FieldReader, size: int, count: int, last_change: Array | None) -> Array:
    mask = _global_mask(last_change, count)
    if reader.read_bytes(4) != _mask_checksum(mask):
        raise WireError("compressed values: tcs was encoded with a different global mask than this node has")
    local_positions = read_positions(reader, size, count - len(mask))
    if np.isin(local_positions, mask, assume_unique=True).any():
        raise WireError("compressed values: a local position of tcs lies in the global mask")
    means = reader.read_scales(INTERVALS)
    # Indexed by code: the mean of interval 0, its negative, the mean of interval 1, and so on.
    levels = np.stack([means, -means], 1).reshape(-1)
    codes = reader.read_bit_fields(len(mask) + len(local_positions), TCS_BITS)
    return scatter(np.concatenate([mask, local_positions]), levels[codes], size)
