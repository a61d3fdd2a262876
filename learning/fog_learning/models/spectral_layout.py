"""The number and the bands of a signal's spectral features, which can be known without numpy."""

from __future__ import annotations

from typing import Final

MIN_LENGTH: Final = 16
"""The fewest samples of a channel that have a useful spectrum."""
BANDS: Final = 8


def spectral_width(channels: int, length: int) -> int:
    """Return the number of features of a signal with this shape."""
    return channels * (3 + BANDS) + channels * (channels - 1) // 2
