"""The features and scores of the model `baseline`, with numpy. `serving/export/baseline.py` has them in ONNX."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from math import ceil, inf
from typing import Final, NamedTuple

import numpy as np

from fog_common.wire.data.windows import Windowing
from fog_learning.array_type import Array
from fog_learning.models.baseline import Gaussian

MAX_OFFSET: Final = 1e40
"""Larger differences are cut, so that no score overflows."""
MAX_BUCKETS: Final = 128
MAX_GAP_SHARE: Final = 0.05
"""A long window goes on across a gap of this share of its length."""
MAX_LOST_SHARE: Final = 0.5
"""A full one may lose this share of its rows to restarts."""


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


def regression_of(state: Gaussian, conditions: Sequence[int]) -> Array:
    """Return the matrix that turns the offsets of the conditions into those that they lead one to expect."""
    whitening = arrays_of(state)[1]
    is_given = np.tile(np.isin(range(len(whitening) // 2), conditions), 2)[:, None]
    gains = np.linalg.norm(whitening, axis=1).clip(1 / MAX_OFFSET)
    return np.asarray(-(whitening * is_given) @ np.linalg.pinv(whitening * ~is_given / gains[:, None]) / gains)


def without_spikes(values: Array) -> Array:
    """Replace each value along the last axis by the median of the latest three. A spike would stay in a long window."""
    if values.shape[-1] < 3:
        return values
    first, second, third = values[..., :-2], values[..., 1:-1], values[..., 2:]
    medians = np.maximum(np.minimum(first, second), np.minimum(np.maximum(first, second), third))
    return np.concatenate([medians[..., :1], medians[..., :1], medians], -1)


class LongSnapshot(NamedTuple):
    """Nodes store it."""

    rows: int
    steps: int
    time: float
    lost_rows: float
    values: bytes


class LongWindow:
    """Follows the features of one machine's latest `rows`, from its short windows and in bounded memory."""

    def __init__(self, rows: int, windowing: Windowing, quantities: int) -> None:
        self.rows = rows
        self._step = windowing.step
        self._bucket_steps = max(1, ceil(rows / self._step / MAX_BUCKETS))
        self._bucket_rows = self._bucket_steps * min(self._step, windowing.length)
        self._buckets = np.zeros((max(1, round(rows / self._step / self._bucket_steps)), 2, quantities))
        self._max_gap_rows = max(MAX_GAP_SHARE * rows, windowing.length + 2 * self._step)
        self._max_gap = self._max_gap_rows * windowing.period or inf
        self._unknown = self._features = np.full(2 * quantities, np.nan)
        self._steps = 0
        self._time = -inf
        self._is_resumed = False
        self._lost_rows = 0.0
        self._lost_until = 0
        """The rows that restarts have cost, and the step at which the last of those gaps has left the window."""
        self._before_gap = self._unknown

    def snapshot(self) -> LongSnapshot:
        values = self._features.tobytes() + self._buckets[: ceil(self._steps / self._bucket_steps)].tobytes()
        lost_rows = self._lost_rows if self._steps < self._lost_until else 0.0
        return LongSnapshot(self.rows, self._steps, self._time, lost_rows, values)

    def resume(self, snapshot: LongSnapshot) -> None:
        _, self._steps, self._time, self._lost_rows, values = snapshot
        self._features, buckets = np.split(np.frombuffer(values), [len(self._unknown)])
        self._buckets.flat[: len(buckets)] = buckets
        self._is_resumed = True

    def bridge(self, time: float, period: float) -> None:
        """Take the time of the next short window, and decide whether the rows from before a restart go on with it."""
        if not self._is_resumed:
            return
        self._is_resumed = False
        distance = (time - self._time) / period
        self._lost_rows += max(0, round(distance - self._step))
        is_full = not np.isnan(self._features).all()
        if distance > 0 and (
            distance <= self._max_gap_rows or (is_full and self._lost_rows <= MAX_LOST_SHARE * self.rows)
        ):
            self._time, self._before_gap = time, self._features
            self._lost_until = is_full * (self._steps + (len(self._buckets) + 1) * self._bucket_steps)
        else:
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
            self._steps, self._lost_until, self._features = 0, 0, self._unknown
        self._time = time
        bucket_number, place = divmod(self._steps, self._bucket_steps)
        self._steps += 1
        bucket = self._buckets[bucket_number % len(self._buckets)]
        if not place:
            bucket[:] = 0
        bucket += self._step_sums(window).reshape(2, -1)
        if place + 1 == self._bucket_steps and bucket_number + 1 >= len(self._buckets):
            levels, squares = self._buckets.sum(0) / (len(self._buckets) * self._bucket_rows)
            self._features = features_of_moments(levels, squares - levels * levels)
            if self._lost_rows and self._steps <= self._lost_until:
                self._features = self._allowing_for_gap(levels, squares)
        return self._features

    def add_all(self, times: Array, windows: Array) -> Array:
        """Do as `add` for each of the windows of a log, to the last bit."""
        features = np.full((len(times), len(self._unknown)), np.nan)
        if self.rows:
            sums = self._step_sums(np.asfortranarray(windows[..., -self._step - 2 :]))  # numpy is faster so
            follows_gap = abs(np.diff(times, prepend=self._time)) > self._max_gap
            self._time = float(times[-1])
            for first, end in pairwise([0, *(np.flatnonzero(follows_gap[1:]) + 1), len(times)]):
                if follows_gap[first]:
                    self._steps, self._features = 0, self._unknown
                features[first:end] = self._add_sums(sums[first:end])
        return features

    def _add_sums(self, sums: Array) -> Array:
        """Lay out the ring of buckets turn by turn, after the turn that the present one overwrites."""
        count, width, steps = len(self._buckets), sums.shape[1], self._steps + np.arange(len(sums))
        numbers, places = np.divmod(steps, self._bucket_steps)
        first_bucket = numbers[0] - numbers[0] % count
        slots = numbers - first_bucket
        turns = np.zeros((slots[-1] // count + 2, count, width))
        begun = slots[0] + bool(places[0])
        turns[0] = self._buckets.reshape(count, width)
        turns[1, :begun] = turns[0, :begun]
        np.add.at(turns[1:].reshape(-1), (slots[:, None] * width + np.arange(width)).ravel(), sums.ravel())
        self._steps += len(sums)
        is_overwritten = np.arange(count)[:, None] <= slots[-1] % count
        self._buckets = np.where(is_overwritten, turns[-1], turns[-2]).reshape(self._buckets.shape)
        ends_bucket = (places + 1 == self._bucket_steps) & (numbers + 1 >= count)
        if not ends_bucket.any():
            return self._features
        by_place = turns.swapaxes(0, 1).copy()
        totals = by_place[:, 1:].cumsum(0)
        for place in range(1, count):  # in the order in which `add` rounds
            totals[:place] += by_place[place, :-1]
        means = totals[slots % count, slots // count][ends_bucket] / (count * self._bucket_rows)
        levels, squares = np.hsplit(means, 2)
        features = np.vstack([self._features, features_of_moments(levels, squares - levels * levels)])
        self._features = features[-1].copy()
        return np.asarray(features[ends_bucket.cumsum()])

    def _step_sums(self, windows: Array) -> Array:
        """Return the sums of the new rows and of their squares, row by row, so that any layout rounds alike."""
        new_rows = without_spikes(windows[..., -self._step - 2 :])[..., -self._step :].clip(-MAX_OFFSET, MAX_OFFSET)
        return np.asarray(sum(np.concatenate([new_rows, new_rows * new_rows], -2).T)).T

    def _allowing_for_gap(self, levels: Array, squares: Array) -> Array:
        """Return the features nearest to those before a restart that the lost rows could have given.

        A gap cuts a piece out of a cycle, and a machine with a regular one would otherwise seem to run more or less.
        """
        share = self._lost_rows / self.rows
        bucket_levels, bucket_squares = self._buckets.transpose(1, 0, 2) / self._bucket_rows
        level_slack = share * np.ptp(bucket_levels, axis=0)
        variance_slack = share * np.ptp(bucket_squares - 2 * levels * bucket_levels, axis=0) + level_slack**2
        variances = squares - levels * levels
        return np.asarray(
            self._before_gap.clip(
                features_of_moments(levels - level_slack, variances - variance_slack),
                features_of_moments(levels + level_slack, variances + variance_slack),
            )
        )
