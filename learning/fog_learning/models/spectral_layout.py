"""The frames, the bands and the number of a signal's spectral features, which can be known without numpy.

They are part of a stored model, so they must not change. A frame is a stretch of the signal that has its own spectrum.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final, NamedTuple

MIN_LENGTH: Final = 16
"""The fewest samples of a channel that have a useful spectrum."""
MIN_FRAME, MAX_FRAME = 128, 1024
"""The limits on the samples of a frame. A signal that is shorter than two of the smallest frames is a single frame."""
RANGE_EDGES: Final = (0, 2, 4, 6, 9, 14, 22, 36, 64)
"""The edges of eight frequency ranges, in 128ths of the sample rate. Long frames divide each evenly into bands."""
RANGES: Final = len(RANGE_EDGES) - 1
MAX_BANDS: Final = 1024
"""With many channels, the ranges are divided less finely, so that all channels together stay within this many bands."""
MAX_PAIRS: Final = 256
"""With more than 16 channels, each is correlated only with the next few, which gives about this many pairs."""
VARIANCE_FLOOR: Final = 1e-6
"""Is added to a channel's variance, so that a constant channel has finite features. The input has a variance of 1."""


class SpectralLayout(NamedTuple):
    """How a signal of one shape is cut into frames and bands."""

    channels: int
    frame_length: int
    frame_starts: tuple[int, ...]
    """The frames cover the whole signal, and overlap by at least half."""
    transform_length: int
    """The power of two to which a frame is padded with zeros."""
    band_starts: tuple[int, ...]
    """The first Fourier coefficient of each band."""
    power_floor: float
    """Is added to a band's power, so that the logarithm does not magnify faint noise."""
    pairs: tuple[tuple[int, int], ...]
    """The channels that are correlated."""

    @property
    def groups(self) -> int:
        """The number of groups of eight neighbouring bands whose power is followed over time."""
        return len(self.band_starts) // RANGES if len(self.frame_starts) > 1 else 0

    @property
    def width(self) -> int:
        over_time = 1 + 2 * self.groups if self.groups else 0
        return self.channels * (4 + len(self.band_starts) + over_time) + len(self.pairs)


def spectral_layout(channels: int, length: int) -> SpectralLayout:
    if length < 2 * MIN_FRAME:
        frame_length = length
        frame_starts: tuple[int, ...] = (0,)
    else:
        frame_length = min(MAX_FRAME, 1 << (length.bit_length() - 2))  # at most half of the signal
        last_start = length - frame_length
        steps = -(-2 * last_start // frame_length)
        frame_starts = tuple(step * last_start // steps for step in range(steps + 1))
    transform_length = max(64, 1 << (frame_length - 1).bit_length())
    bands_per_range = max(1, min(frame_length // MIN_FRAME, MAX_BANDS // (RANGES * channels)))
    band_starts = tuple(
        (low * bands_per_range + (high - low) * band) * transform_length // (128 * bands_per_range)
        for low, high in pairwise(RANGE_EDGES)
        for band in range(bands_per_range)
    )
    # Narrow bands hold less power, and in a sound the faint ones matter.
    power_floor = 1e-5 / bands_per_range**3
    reach = max(1, MAX_PAIRS // channels)
    pairs = tuple(
        (first, second) for first in range(channels) for second in range(first + 1, min(channels, first + 1 + reach))
    )
    return SpectralLayout(channels, frame_length, frame_starts, transform_length, band_starts, power_floor, pairs)


def spectral_width(channels: int, length: int) -> int:
    """Return the number of features of a signal with this shape."""
    return spectral_layout(channels, length).width
