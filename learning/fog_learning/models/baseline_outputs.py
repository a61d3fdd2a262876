"""The features and scores of the model `baseline`, with numpy. `serving/export/baseline.py` has them in ONNX."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil, inf
from typing import Any, Final

import numpy as np

from fog_common.wire.data.windows import Windowing
from fog_learning.models.baseline import Gaussian

Array = np.ndarray[Any, Any]

MAX_OFFSET: Final = 1e40
"""Larger differences are cut, so that no score overflows."""
MAX_BUCKETS: Final = 128
MAX_GAP_SHARE: Final = 0.05
"""A long window goes on across a gap of this share of its length."""
MAX_RESTART_SHARE: Final = 0.5
"""The same for a restart, in which the machine is taken to have done what it did one long window earlier."""


def window_features(windows: Array) -> Array:
    """Take (…, quantities, length). A spread is the root of the standard deviation, which is nearer to a Gaussian."""
    levels = windows.mean(-1)
    swings = windows - levels[..., None]
    return features_of_moments(levels, np.einsum("...i,...i", swings, swings) / windows.shape[-1])


def features_of_moments(levels: Array, variances: Array) -> Array:
    return np.concatenate([levels, np.sqrt(np.sqrt(variances.clip(0)))], -1)


def arrays_of(gaussian: Gaussian) -> tuple[Array, Array]:
    mean = np.frombuffer(gaussian.mean)
    return mean, np.frombuffer(gaussian.whitening).reshape(len(mean), -1)


def scores_of(states: Sequence[Gaussian], features: Array) -> Array:
    """Return each row's score in the nearest state. A feature that is NaN counts as usual."""
    scores = [
        np.square(np.nan_to_num(features - mean).clip(-MAX_OFFSET, MAX_OFFSET) @ whitening).sum(-1)
        for mean, whitening in map(arrays_of, states)
    ]
    return np.asarray(np.min(scores, 0))


def without_spikes(values: Array) -> Array:
    """Replace each value along the last axis by the median of the latest three. A spike would stay in a long window."""
    if values.shape[-1] < 3:
        return values
    first, second, third = values[..., :-2], values[..., 1:-1], values[..., 2:]
    medians = np.maximum(np.minimum(first, second), np.minimum(np.maximum(first, second), third))
    return np.concatenate([medians[..., :1], medians[..., :1], medians], -1)


class LongWindow:
    """Follows the features of one machine's latest `rows`, from its short windows and in bounded memory."""

    def __init__(self, rows: int, windowing: Windowing, quantities: int) -> None:
        self.rows = rows
        self._step = windowing.step
        self._bucket_steps = max(1, ceil(rows / self._step / MAX_BUCKETS))
        self._buckets = np.zeros((max(1, round(rows / self._step / self._bucket_steps)), 2, quantities))
        self._max_gap_rows = max(MAX_GAP_SHARE * rows, windowing.length + 2 * self._step)
        self._max_gap = self._max_gap_rows * windowing.period or inf
        self._unknown = self._features = np.full(2 * quantities, np.nan)
        self._steps = 0
        self._time = -inf
        self._is_resumed = False

    def snapshot(self) -> tuple[int, int, float, bytes]:
        """Return `rows`, and what `resume` takes."""
        used = ceil(self._steps / self._bucket_steps)
        return self.rows, self._steps, self._time, self._features.tobytes() + self._buckets[:used].tobytes()

    def resume(self, steps: int, time: float, values: bytes) -> None:
        self._features, buckets = np.split(np.frombuffer(values), [len(self._unknown)])
        self._buckets.flat[: len(buckets)] = buckets
        self._steps, self._time, self._is_resumed = steps, time, True

    def bridge(self, time: float, period: float) -> None:
        """Go on at `time` after a restart. The oldest rows stand in for the lost ones, so the cycles stay whole."""
        if not self._is_resumed:
            return
        self._is_resumed = False
        lost_rows = (time - self._time) / period - self._step
        newest, place = divmod(self._steps, self._bucket_steps)
        if newest >= len(self._buckets) and -self._step < lost_rows <= MAX_RESTART_SHARE * self.rows:
            complete = (newest + np.arange(bool(place), len(self._buckets))) % len(self._buckets)
            lost = max(0, round(lost_rows / self._step / self._bucket_steps))
            self._buckets[complete] = np.roll(self._buckets[complete], -lost, 0)
            self._time = time
        elif not 0 < time - self._time <= self._max_gap_rows * period:
            self._steps, self._features = 0, self._unknown

    def take_over(self, earlier: LongWindow) -> None:
        """Go on with the rows of one whose length differs a little, as it does after a refit."""
        if np.isnan(earlier._features).all() or not 0.8 < self.rows / earlier.rows < 1.25:
            return
        newest, place = divmod(earlier._steps, earlier._bucket_steps)
        steps = np.roll(earlier._buckets, -newest, 0) / earlier._bucket_steps
        steps[0] *= earlier._bucket_steps / (place or earlier._bucket_steps)
        places = np.arange(len(self._buckets)) * len(steps) // len(self._buckets)
        self._buckets = steps[places] * self._bucket_steps
        self._steps, self._time, self._features = len(places) * self._bucket_steps, earlier._time, earlier._features
        self._is_resumed = earlier._is_resumed

    def add(self, time: float, window: Array) -> Array:
        """Take the next short window, and return the features. `time` is in the unit of the model's period."""
        if not self.rows:
            return self._unknown
        if abs(time - self._time) > self._max_gap:
            self._steps, self._features = 0, self._unknown
        self._time = time
        bucket_number, place = divmod(self._steps, self._bucket_steps)
        self._steps += 1
        bucket = self._buckets[bucket_number % len(self._buckets)]
        if not place:
            bucket[:] = 0
        new_rows = without_spikes(window[:, -self._step - 2 :])[:, -self._step :].clip(-MAX_OFFSET, MAX_OFFSET)
        bucket[0] += new_rows.sum(1)
        bucket[1] += (new_rows * new_rows).sum(1)
        if place + 1 == self._bucket_steps and bucket_number + 1 >= len(self._buckets):
            levels, squares = self._buckets.sum(0) / (len(self._buckets) * self._bucket_steps * new_rows.shape[1])
            self._features = features_of_moments(levels, squares - levels * levels)
        return self._features
