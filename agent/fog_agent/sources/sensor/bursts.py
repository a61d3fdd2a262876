"""Sums up a burst of samples, such as a vibration's, in a few quantities. Models depend on these definitions."""

from __future__ import annotations

from collections.abc import Sequence
from math import nan
from typing import Final

import numpy as np

BAND_EDGES: Final = (0.0, 1 / 16, 1 / 8, 1 / 4, 1 / 2)
"""In fractions of the sampling rate, which a message need not state."""
QUANTITIES: Final = ("mean", "rms", "peak", "kurtosis", "band1", "band2", "band3", "band4")
MAX_MISSING_SHARE: Final = 0.1
_MAX_SAMPLE: Final = 1e38


def summarise_burst(samples: Sequence[float]) -> dict[str, float]:
    """Return the `QUANTITIES`, all of which are NaN if too many samples are.

    The mean is taken out first, or gravity would hide an accelerometer's vibration. A band has the RMS of its
    frequencies, so the squares of the bands add up to about that of `rms`.
    """
    values = np.array(samples)
    is_present = np.abs(values) < _MAX_SAMPLE
    if is_present.mean() < 1 - MAX_MISSING_SHARE:
        return dict.fromkeys(QUANTITIES, nan)
    mean = values[is_present].mean()
    swings = np.where(is_present, values - mean, 0.0)
    rms = np.sqrt(np.square(swings).mean())
    kurtosis = np.square(np.square(swings / rms)).mean() if rms else 0.0

    # Without a taper, a strong tone leaks into all bands, by an amount that depends on its phase.
    taper = np.hanning(len(values))
    power = np.square(np.abs(np.fft.fft(swings * taper))) / (len(values) * np.square(taper).sum())
    band_of_bin = np.searchsorted(BAND_EDGES[1:-1], np.abs(np.fft.fftfreq(len(values))))
    bands = np.sqrt(np.bincount(band_of_bin, power))
    return dict(zip(QUANTITIES, map(float, (mean, rms, np.abs(swings).max(), kurtosis, *bands)), strict=True))
