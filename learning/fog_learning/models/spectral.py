"""Spectral features of a signal, with numpy. They are part of a stored model, so their definition must not change."""

from __future__ import annotations

from typing import Any

import numpy as np

from fog_learning.models.spectral_layout import BANDS

Array = np.ndarray[Any, Any]


def spectral_features(x: Array) -> Array:
    """Return the float64 features (examples, width) of scaled signals (examples, channels, length)."""
    count, channels, length = x.shape
    x = x.astype(np.float64)
    centred = x - x.mean(2, keepdims=True)
    deviation = centred.std(2) + 1e-3
    standard = centred / deviation[:, :, None]
    power = abs(np.fft.rfft(centred * np.hanning(length), axis=2)) ** 2
    starts = np.maximum(np.arange(BANDS), np.array([0, 2, 4, 6, 9, 14, 22, 36]) * length // 128)
    bands = np.log(np.add.reduceat(power, starts, axis=2) + 1e-5)
    first, second = np.triu_indices(channels, 1)
    correlations = (standard @ standard.transpose(0, 2, 1) / length)[:, first, second]
    return np.hstack([x.mean(2), np.log(deviation), (standard**3).mean(2), bands.reshape(count, -1), correlations])
