"""The `Fitter` of a machine with readings."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import lru_cache
from math import inf
from typing import Final

import numpy as np

from fog_common.wire.data.baselines import HISTORY_INPUT
from fog_common.wire.data.windows import Windowing
from fog_learning.array_type import Array
from fog_learning.data.series.machines import GroupRows
from fog_learning.models.baseline import Baseline, Gaussian, TaughtState, all_states
from fog_learning.sums.baseline.gaussians import reaches_of
from fog_learning.sums.baseline.machine import MIN_WINDOWS, MachineFit
from fog_learning.sums.baseline.outputs import MAX_OFFSET, arrays_of, scores_of, window_features
from fog_learning.sums.baseline.period import sample_of
from fog_learning.sums.baseline.sampling import MachineSample
from fog_learning.sums.baseline.taught import IsSafe, covering, kept_states, taught_states
from fog_learning.sums.baseline.teaching.lasting import Visits
from fog_learning.sums.baseline.teaching.samples import AlarmSample, Lesson, PeriodRecording
from fog_learning.sums.baseline.teaching.stored_inputs import unpack_inputs

CACHED_INPUTS: Final = 8192
NEAR_SCORE, FAR_SCORE = 2.0, 4.0
"""A machine that drifts scores above 1 between two refits, but seldom as high as these."""


def features_of(inputs: Mapping[str, Array]) -> Array:
    """Return the features of a served example's short window, and those of its long one."""
    short = window_features(
        next(inputs[name][0] for name in inputs if name != HISTORY_INPUT).astype(float).clip(-MAX_OFFSET, MAX_OFFSET)
    )
    return np.array([short, inputs[HISTORY_INPUT][0] if HISTORY_INPUT in inputs else np.full_like(short, np.nan)])


def _scores_without_slopes(state: Gaussian, features: Array) -> Array:
    """A spread below the wander of its level is only a slope, which jumps where a historian interpolates."""
    levels, spreads = np.hsplit(features, 2)
    usual = np.split(arrays_of(state)[0], 2)[1]
    wander = np.split(reaches_of(state), 2)[0] / np.sqrt(state.threshold)
    return scores_of([state], np.hstack([levels, np.where(np.fmax(spreads, usual) ** 2 < wander, usual, spreads)]))


class ReadingsFitter:
    """`fit` is that of the latest `learn`. `read_first` gives the machine's rows in the first recording."""

    def __init__(
        self,
        windowing: Windowing,
        features: tuple[str, ...],
        limit: int,
        read_first: Callable[[], Sequence[GroupRows]],
        conditions: Sequence[int] = (),
    ) -> None:
        self.is_safe: IsSafe = lambda _: True
        self._features_of = lru_cache(CACHED_INPUTS)(lambda content: features_of(unpack_inputs(content)))
        self.fit: MachineFit | None = None
        self._windowing, self._features, self._limit, self._read_first = windowing, features, limit, read_first
        self._conditions = conditions
        self._sample: MachineSample | None = None
        """What `visits` has read for the next `learn`."""

    def visits(
        self, recording: PeriodRecording, base: Baseline, taught: Sequence[TaughtState], ongoing: Sequence[Lesson]
    ) -> Visits:
        features, times, weights = self._sample_of(recording).short.points()
        by_state = np.array([_scores_without_slopes(state, features) for state in all_states(base, taught)[0]])
        scores = by_state.min(0)
        is_far = scores >= FAR_SCORE
        if base.long and ongoing and len(times):  # a stop is a known state, and only the long window sees that it lasts
            long_s = base.long_rows * (self._windowing.period or 1.0)
            since = min(lesson.first_time for lesson in ongoing) - long_s
            is_far |= (times >= since) & (times <= times[-1] - long_s / 2)
        is_near = by_state[: len(base.states)] < NEAR_SCORE
        return Visits(times, weights, scores <= 1, is_far, is_near, np.array([each.windows for each in base.states]))

    def learn(self, recording: PeriodRecording, left_out: Sequence[Lesson], until: float) -> Baseline | None:
        sample, self._sample = self._sample_of(recording), None
        if until < inf:
            sample.end_at(until - self._windowing.length * (self._windowing.period or 1.0))
        sample.make_long_windows(self._limit)
        for lesson in sorted(left_out, key=lambda lesson: lesson.first_time):
            self._leave_out(sample, lesson)
        self.fit = self._fit_of(sample)
        return self.fit.baseline if self.fit else None

    def teach(
        self, base: Baseline, taught: Sequence[TaughtState], key: str, sample: AlarmSample, is_asked: bool = True
    ) -> Sequence[TaughtState]:
        rows = [np.frombuffer(each.content) for each in sorted(sample.windows, key=lambda each: each.at)]
        short, long = self._in_order(rows, sample) if rows else self._of_inputs(sample)
        if sample.recents and sample.features == self._features:
            taught = kept_states(base, taught, key, Baseline(sample.recents[-1].states), self.is_safe)
        threshold, row_count = min(1.0, sample.threshold), max(len(short), sample.count) * self._windowing.step
        return taught_states(base, taught, key, short, long, threshold, self.is_safe, is_asked, row_count)

    def keep(self, base: Baseline, taught: Sequence[TaughtState], key: str, earlier: Baseline) -> Sequence[TaughtState]:
        return kept_states(base, taught, key, earlier, self.is_safe)

    def scores(self, base: Baseline, taught: Sequence[TaughtState], sample: AlarmSample) -> Array:
        pairs = zip(all_states(base, taught), self._of_inputs(sample), strict=True)
        return np.asarray(np.max([scores_of(states, features) for states, features in pairs if states], 0))

    def lacks(self, lessons: Sequence[Lesson]) -> tuple[int, ...]:
        """Return the columns that are absent from a machine's latest alarm."""
        for lesson in reversed(lessons):
            if (sample := lesson.read()) and sample.inputs:
                is_absent = np.isnan(self._of_inputs(sample)[0, 0, : len(self._features)])
                return () if is_absent.all() else tuple(np.flatnonzero(is_absent).tolist())
        return ()

    def _sample_of(self, recording: PeriodRecording) -> MachineSample:
        if self._sample is None:
            first = self._read_first() if recording.period.is_first else ()
            self._sample = sample_of(recording.read(), self._windowing, self._features, self._limit, first)
        return self._sample

    def _of_inputs(self, sample: AlarmSample) -> Array:
        return self._in_order([self._features_of(each.content) for each in sample.inputs], sample)

    def _in_order(self, rows: Sequence[Array], sample: AlarmSample) -> Array:
        """Return (short and long, windows, features). The sample may be from a version with other quantities."""
        table = np.reshape(rows, (len(rows), 2, 2, -1))
        table = np.concatenate([table, np.full((len(rows), 2, 2, 1), np.nan)], -1)
        columns = [sample.features.index(name) if name in sample.features else -1 for name in self._features]
        return table[..., columns].reshape(len(rows), 2, -1).swapaxes(0, 1)

    def _fit_of(self, sample: MachineSample) -> MachineFit | None:
        has_enough = sample.short.points().weights.sum() >= MIN_WINDOWS
        return MachineFit(sample, self._windowing, conditions=self._conditions) if has_enough else None

    def _leave_out(self, sample: MachineSample, lesson: Lesson) -> None:
        """Its alarm may have ended early, because a refit had learned it before anybody looked."""
        period = self._windowing.period or 1.0
        short_s, long_s = (rows * period for rows in (self._windowing.length, sample.long_rows))
        times = np.sort(np.append(self._similar_times(sample, lesson), [lesson.first_time, lesson.last_time]))
        for windows, margin_s in ((sample.short, 1.5 * short_s), (sample.long, long_s)):
            own = windows.points().times
            is_far = np.searchsorted(times, own - margin_s) == np.searchsorted(times, own + margin_s)
            windows.keep(is_far & ((own < lesson.first_time) | (own > lesson.last_time)))

    def _similar_times(self, sample: MachineSample, lesson: Lesson) -> list[float]:
        """Return the times of the windows that resemble this alarm, and nothing that was usual before it."""
        earlier = deepcopy(sample)
        for windows in (earlier.short, earlier.long):
            windows.keep(windows.points().times < lesson.first_time)
        if not ((alarm := lesson.read()) and alarm.inputs and (fit := self._fit_of(earlier))):
            return []
        views = zip(all_states(fit.baseline, ()), self._of_inputs(alarm), (sample.short, sample.long), strict=True)
        for states, features, windows in views:
            if states and (is_unusual := scores_of(states, features) > 1).mean() >= 0.5:
                points = windows.points()
                is_similar = scores_of([covering(states, features[is_unusual])], points.features) < 1
                return [*points.times[is_similar & (scores_of(states, points.features) > 1)]]
        return []
