"""Spectral features of a signal, with numpy. They are part of a stored model, so their definition must not change.

The features come in this order, each kind for all channels before the next kind:

1. The mean, the standard deviation, its logarithm, and the skewness.
2. The logarithm of the power in each band, averaged over the frames.
3. With several frames, how the level varies, which tells knocks from steady noise: the logarithm of 1 + the kurtosis,
   and for each group of bands the highest and the mean log power of a frame, less the logarithm of the mean power.
4. The correlations between channels.

`serving/export/zoo.py` writes the same computation as ONNX operators.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.models.spectral_layout import RANGES, VARIANCE_FLOOR, SpectralLayout, spectral_layout

BLOCK_VALUES: Final = 1 << 17
"""The number of samples that are transformed at a time. It bounds the memory."""


def spectral_features(x: Array) -> Array:
    """Return the float64 features (examples, width) of scaled signals (examples, channels, length)."""
    count, channels, length = x.shape
    layout = spectral_layout(channels, length)
    features = np.empty((count, layout.width))
    step = max(1, BLOCK_VALUES // (channels * length))
    for first in range(0, count, step):
        features[first : first + step] = _block_features(x[first : first + step].astype(np.float64), layout)
    return features


def frame_window(layout: SpectralLayout) -> Array:
    """Return the Hann window of a frame, scaled so that the power of all bands adds up to about the variance."""
    window = np.sin(np.pi * (np.arange(layout.frame_length) + 0.5) / layout.frame_length) ** 2
    return np.asarray(window / np.sqrt(np.square(window).sum() * layout.transform_length / 2))


def _block_features(x: Array, layout: SpectralLayout) -> Array:
    mean = x.mean(2, keepdims=True)
    centred = x - mean
    deviation = np.sqrt(np.square(centred).mean(2, keepdims=True) + VARIANCE_FLOOR)
    standard = centred / deviation
    squares = np.square(standard)
    power = _band_power(centred, layout)
    parts = [mean, deviation, np.log(deviation), (squares * standard).mean(2), np.log(power.mean(2))]
    if layout.groups:
        group_power = power.reshape(*power.shape[:3], layout.groups, RANGES).sum(4)
        levels = np.log(group_power / group_power.mean(2, keepdims=True))
        parts += [np.log(1 + np.square(squares).mean(2)), levels.max(2), levels.mean(2)]
    if layout.pairs:
        first, second = np.transpose(layout.pairs)
        parts.append((standard @ standard.transpose(0, 2, 1))[:, first, second] / x.shape[2])
    return np.hstack([part.reshape(len(x), -1) for part in parts])


def _band_power(centred: Array, layout: SpectralLayout) -> Array:
    """Return the power with its floor, as (examples, channels, frames, bands)."""
    frames = centred[:, :, np.add.outer(layout.frame_starts, np.arange(layout.frame_length))]
    spectrum = np.fft.rfft(frames * frame_window(layout), layout.transform_length)
    power = np.square(spectrum.real) + np.square(spectrum.imag)
    return np.asarray(np.add.reduceat(power, layout.band_starts, axis=3) + layout.power_floor)
