"""Fits one machine's own baseline from the sample of its recording.

A machine that starts and stops has three states: low, high and changing. So a value between off and on is unusual.
One that stays at different levels for long has a state for each.
What is far from these is left out if it occurs once, and becomes a further state if it recurs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from fog_common.wire.data.windows import Windowing
from fog_learning.array_type import Array
from fog_learning.models.baseline import MAX_STATES, Baseline, Coverage, Gaussian
from fog_learning.sums.baseline.gaussians import (
    BLOCKS,
    CONSTANT_TOLERANCE,
    SHRINKAGE,
    TIGHT_SHRINKAGE,
    BlockGaussian,
    block_sums,
    constant_floor,
    noise_threshold,
    rescaled,
    threshold_of,
    weighted_quantile,
)
from fog_learning.sums.baseline.outliers import (
    LONG_REACH,
    MAX_ONE_OFF_SHARE,
    REACH,
    Stretch,
    excess_of,
    recurrences,
    stretches_of,
    windows_of,
)
from fog_learning.sums.baseline.outputs import arrays_of, scores_of
from fog_learning.sums.baseline.regimes import regimes_of
from fog_learning.sums.baseline.sampling import MAX_STEADY_SHARE, MachineSample, Points
from fog_learning.sums.baseline.steps import conversion, converted, steps_of
from fog_learning.sums.baseline.taught import step_state

MIN_WINDOWS: Final = 10
# The least variance of a level and of a spread, as shares of the quantity's own scale.
FLOOR: Final = (1e-6, 1e-6)
STATE_FLOOR: Final = (0.002, 0.01)
LONG_FLOOR: Final = (0.005, 0.00125)
OUTLIER_FLOOR: Final = (0.002, 0.1)
MAX_HELD_SHARE, MIN_HELD_CHANGES = 0.05, 3
"""A slow or coarse sensor changes in so few windows that their variance says nothing about its ordinary steps."""
GLITCH_EXCESS: Final = 5.0
"""What recurs but forms no state is learned with the rest, unless it is so far out that it would blind the model."""
MAX_TIGHT_RISE: Final = 1.5
"""Relations are trusted if that raises the threshold by at most this factor, and not above that of plain noise."""
STOP_SCORE: Final = 1.3
MIN_SLOW_CYCLES: Final = 14
SLOW_CYCLE_S: Final = 6 * 3600
"""So slow a cycle follows the shifts, and says nothing about a weekend until it was recorded for weeks."""


class Finding(NamedTuple):
    """Something unusual in the recording. Its times are those of its first occurrence."""

    start: float
    end: float
    column: int
    excess: float
    is_left_out: bool
    occurrences: int


class MachineFit:
    """`short` and `long` are the windows that were learned, and `scores` are those of the short ones."""

    def __init__(
        self, sample: MachineSample, windowing: Windowing, has_timestamps: bool = True, conditions: Sequence[int] = ()
    ) -> None:
        self.rows, self.cycle, self._conditions = sample.rows, sample.cycle, conditions
        self.findings: list[Finding] = []
        self._window_time = (windowing.length - 1) * (windowing.period or 1)
        self._brief_windows = 3 * windowing.length
        self._max_pause = max(self._brief_windows, sample.long_rows // 2)
        self.short = _with_usual_quantities(sample.short.points())
        self.lacks = tuple(np.flatnonzero(np.isnan(np.hsplit(self.short.features, 2)[0]).all(0)).tolist())
        self.long = _with_usual_quantities(sample.long.points())
        self._unit, self._constant_floor = _scales(self.short)
        earlier = self._convert_steps(sample.long_rows, windowing.period or 1)
        states = self._fit_states()
        self.scores = scores_of(states, self.short.features)
        for copies in [
            [rescaled(state, 1 / gains, -offsets / gains) for state in states] for gains, offsets in earlier
        ]:
            states += [*copies, step_state(copies[0], states[0], 1.0)]
        long = self._fit_long(sample.long_rows, windowing.period or 1, has_timestamps)
        self.findings += [Finding(time, time, column, 1.0, True, 1) for time, column in sample.spikes]
        self.baseline = Baseline(tuple(states[:MAX_STATES]), long, sample.long_rows if long else 0)

    @property
    def cycles(self) -> float:
        return self.rows / self.cycle.rows if self.cycle else 0.0

    def coverage(self, row_s: float, with_scores: bool) -> Coverage:
        weights = self.short.weights * with_scores
        scored = (weights.sum(), weights @ (self.scores > 1), weights @ self.scores)
        return Coverage(*np.array((self.rows, self.rows * row_s, self.cycles, *scored), float).clip(0, 1e15).tolist())

    def _convert_steps(self, long_rows: int, period: float) -> list[tuple[Array, Array]]:
        """Return the conversions of the earlier levels that have lasted and so stay normal, the latest first."""
        points, cycle_rows = self.short, self.cycle.rows if self.cycle else 0.0
        part_rows = max(self._brief_windows / 1.5, 1.25 * cycle_rows)
        self.steps = steps_of(points, part_rows, self._conditions)
        if self._conditions and not self.steps:  # a new unit would have spoilt the regression
            self.steps = steps_of(self._left_over(points), part_rows, self._conditions, is_left_over=True)
        margin = self._window_time + cycle_rows * period
        if not self.steps or len((short := converted(points, self.steps, margin)).times) < MIN_WINDOWS:
            self.steps = []
            return []
        self.short, self.long = short, converted(self.long, self.steps, margin + long_rows * period)
        self._unit, self._constant_floor = _scales(short)
        if (cycle := self.cycle) and any(step.column in cycle.columns for step in self.steps):
            levels = short.features[:, cycle.columns[0]]
            low, high = (float(np.median(levels[side])) for side in (levels <= levels.mean(), levels >= levels.mean()))
            self.cycle = cycle._replace(low=low, high=high)
            return []  # the one long window could not have both levels
        times = np.unique([step.time for step in self.steps])
        has_lasted = np.diff(np.interp(times, points.times, points.progress), prepend=0) > MAX_ONE_OFF_SHARE
        return [*zip(*conversion(self.steps, times[has_lasted][::-1], points.features.shape[1] // 2), strict=True)]

    def _left_over(self, points: Points) -> Points:
        if not (self._conditions and len(points.times)):
            return points
        model = self._block_gaussian(points, blocks_of(points), self._floor(FLOOR))
        return points._replace(features=model.left_over(points.features))

    def _floor(self, shares: tuple[float, float]) -> Array:
        return np.asarray(self._constant_floor + np.repeat(shares, len(self._unit) // 2) * self._unit)

    def _state_numbers(self, blocks: Array) -> Array:
        levels, spreads = np.hsplit(self.short.features, 2)
        if (cycle := self.cycle) and cycle.switches:
            is_steady = spreads[:, cycle.columns[0]] ** 2 < MAX_STEADY_SHARE * (cycle.high - cycle.low)
            numbers = np.where(is_steady, levels[:, cycle.columns[0]] < (cycle.low + cycle.high) / 2, 2)
            if all(len(np.unique(blocks[numbers == state])) >= 3 for state in range(3)):
                return numbers
        return np.zeros(len(levels), int)

    def _fit_states(self) -> list[Gaussian]:
        points, blocks = self.short, blocks_of(self.short)
        numbers = self._state_numbers(blocks)
        members = [numbers == state for state in np.unique(numbers)]
        shares = STATE_FLOOR if len(members) > 1 else FLOOR
        excess = np.zeros_like(points.features)
        for is_member in members:
            excess[is_member] = excess_of(self._left_over(points.where(is_member)), self._floor(OUTLIER_FLOOR), REACH)
        once, recurring = recurrences(points, stretches_of(points, excess, self._max_pause, self._brief_windows))
        self.findings += [self._finding(points, [stretch], self._window_time) for stretch in once]
        is_learned = _outside(points, self.findings, self._window_time)
        is_common = is_learned.copy()
        rare_states: list[Gaussian] = []
        for group in recurring[:MAX_STATES]:
            is_clear = any(stretch.is_clear for stretch in group)
            states = self._rare_states(windows_of(group), excess, blocks) if is_clear else []
            if states and len(members) + len(rare_states) + len(states) <= MAX_STATES:
                rare_states += states
                is_common[windows_of(group)] = False
                self.findings.append(self._finding(points, group, self._window_time)._replace(is_left_out=False))
            elif self._are_glitches(group):
                is_learned[windows_of(group)] = is_common[windows_of(group)] = False
                self.findings.append(self._finding(points, group, self._window_time))
        self.short = points.where(is_learned)
        self._unit, self._constant_floor = _scales(points.where(is_common))
        members = [is_member & is_common for is_member in members]
        common = points.where(is_common)
        if len(members) == 1 and len(regimes := regimes_of(self._left_over(common), MAX_STATES - len(rare_states))) > 2:
            *steady, changing = map(common.where, regimes)
            # The windows of a change differ one after another, which is no drift either.
            parts = [*((each, blocks_of(each)) for each in steady), (changing, np.arange(len(changing.times)) % BLOCKS)]
            return [self._fit(*part, self._floor(STATE_FLOOR)) for part in parts if len(part[1])] + rare_states
        return [
            self._fit(points.where(each), blocks[each], self._floor(shares)) for each in members if each.any()
        ] + rare_states

    def _are_glitches(self, group: list[Stretch]) -> bool:
        """Whether these are single readings that are absurd beside a quantity that does vary."""
        lengths = [np.ptp(self.short.times[stretch.windows]) for stretch in group]
        varies = np.median(np.hsplit(self.short.features, 2)[1][:, group[0].column]) > 0
        is_far = np.median([stretch.excess for stretch in group]) > GLITCH_EXCESS
        return bool(varies and is_far and np.median(lengths) <= 1.05 * self._window_time)

    def _rare_states(self, windows: Array, excess: Array, blocks: Array) -> list[Gaussian]:
        """Return a state for these outliers and one for the way there, or none if they are only the tail of the rest."""
        points = self.short
        is_usual = abs(excess).max(1) <= 1
        usual = points.where(is_usual)
        mean = np.average(usual.features, 0, usual.weights)
        floor = np.nan_to_num(
            np.average((self._left_over(usual).features - mean) ** 2, 0, usual.weights)
        ) + self._floor(FLOOR)
        is_changing = np.hsplit(excess[windows], 2)[1].max(1) > 0.2
        parts = (windows[~is_changing], windows[is_changing])
        states = [self._fit(points.where(part), blocks[part], floor) for part in parts if len(part)]
        return states if scores_of(states, mean) > 1 else []

    def _fit_long(self, rows: int, period: float, has_timestamps: bool) -> Gaussian | None:
        cycle, points, floor = self.cycle, self.long, self._floor(LONG_FLOOR)
        if cycle and self._conditions and not (cycle.switches and {*cycle.columns}.isdisjoint(self._conditions)):
            return None  # it follows the weather or the load
        if cycle is None or (has_timestamps and cycle.rows * period > SLOW_CYCLE_S and self.cycles < MIN_SLOW_CYCLES):
            return None
        faults = [each for each in self.findings if each.end > each.start]
        points = points.where(_outside(points, faults, rows * period))
        if points.weights.sum() < cycle.rows / 2:
            return None
        once, _ = recurrences(
            points, stretches_of(points, excess_of(self._left_over(points), floor, LONG_REACH), rows, 0)
        )
        stops = [self._finding(points, [stretch], rows * period / 2) for stretch in once]
        stops = [stop._replace(start=stop.start - rows * period / 2, is_left_out=True) for stop in stops]
        self.findings += stops
        points = self.long = points.where(_outside(points, stops, rows * period))
        model = self._block_gaussian(points, blocks_of(points), floor)
        distances = model.unseen_distances(points.features, blocks_of(points))
        threshold = threshold_of(distances, points.weights)
        # Uneven cycles raise the threshold so far that even a standstill stays below it. Then the margin gives way.
        to_stop = float(scores_of([model.stored(1.0)], self._standstill()))
        if to_stop / STOP_SCORE > distances.max():
            threshold = min(threshold, to_stop / STOP_SCORE)
        return model.stored(threshold) if to_stop > threshold else None

    def _block_gaussian(
        self, points: Points, blocks: Array, floor: Array, shrinkage: Array | float = SHRINKAGE
    ) -> BlockGaussian:
        shift = np.nan_to_num(np.average(points.features, 0, points.weights))
        sums = block_sums(points.features - shift, points.weights, blocks)
        return BlockGaussian(sums, floor, shift, np.ones(len(shift)), shrinkage, self._conditions)

    def _fit(self, points: Points, blocks: Array, floor: Array) -> Gaussian:
        fitted = []
        for shrinkage in (SHRINKAGE, TIGHT_SHRINKAGE):
            model = self._block_gaussian(points, blocks, floor, np.repeat([shrinkage, SHRINKAGE], len(floor) // 2))
            threshold = threshold_of(model.unseen_distances(points.features, blocks), points.weights)
            fitted.append(model.stored(min(1e15, threshold)))
        loose, tight = fitted
        features = int(np.count_nonzero((np.ptp(points.features, axis=0) > 0) & arrays_of(loose)[1].any(0)))
        return tight if tight.threshold <= min(MAX_TIGHT_RISE * loose.threshold, noise_threshold(features)) else loose

    def _standstill(self) -> Array:
        """Return the features of a long window in which the machine stays at the low point of its cycle."""
        assert self.cycle is not None
        levels, spreads = np.hsplit(self.short.features, 2)
        leader = self.cycle.columns[0]
        nearest = (abs(levels[:, leader] - self.cycle.low) + spreads[:, leader] ** 2).argsort()
        return np.asarray(np.median(self.short.features[nearest[: 1 + len(nearest) // 20]], 0))

    @staticmethod
    def _finding(points: Points, group: list[Stretch], window_time: float) -> Finding:
        first = min(group, key=lambda stretch: stretch.windows[0])
        start, last = points.times[first.windows[[0, -1]]].tolist()
        end = last - window_time
        return Finding(
            start,
            end if end - start > window_time / 20 else start,
            first.column,
            first.excess,
            first.is_clear,
            len(group),
        )


def blocks_of(points: Points) -> Array:
    return np.asarray(points.progress * BLOCKS, int)


def _outside(points: Points, findings: list[Finding], window_time: float) -> Array:
    """Return which windows touch none of the findings that are left out, or all if that would be too few."""
    is_outside = np.ones(len(points.times), bool)
    for finding in (each for each in findings if each.is_left_out):
        first, end = np.searchsorted(points.times, [finding.start - window_time / 2, finding.end + 1.5 * window_time])
        is_outside[first : end + 1] = False
    return is_outside if 3 * points.weights[is_outside].sum() > points.weights.sum() else np.ones_like(is_outside)


def _with_usual_quantities(points: Points) -> Points:
    """Keep the quantities that most windows have, and the windows that have those."""
    is_missing = np.isnan(points.features)
    if not is_missing.any():
        return points
    is_rare = points.weights @ is_missing > points.weights.sum() / 2
    if is_rare.all() or is_missing[:, ~is_rare].any(1).all():
        is_rare = is_missing[-1]
    return points._replace(features=np.where(is_rare, np.nan, points.features)).where(
        is_missing[:, ~is_rare].sum(1) == 0
    )


def _scales(points: Points) -> tuple[Array, Array]:
    """Return the variance that a quantity's readings give each feature, and the floor for one that seldom changes."""
    features = np.nan_to_num(points.features)
    bulk = features.clip(*(weighted_quantile(features, points.weights, share) for share in (0.05, 0.95)))

    def deviations_in(features: Array) -> Array:
        levels, spreads = np.hsplit(features, 2)
        mean = np.average(levels, 0, points.weights)
        deviations = np.sqrt(np.average((levels - mean) ** 2 + spreads**4, 0, points.weights))
        return np.asarray(np.where(deviations > 1e-12 * abs(mean), deviations, 0))

    # A glitch must not count, unless nothing else has changed.
    deviations = np.where((of_bulk := deviations_in(bulk)) > 0, of_bulk, deviations_in(features))
    levels = abs(bulk[0, : len(deviations)])
    floors = constant_floor(levels, deviations).reshape(2, -1)
    for column, swings in enumerate(np.hsplit(features, 2)[1].T ** 2):
        changes = swings > 1e-9 * levels[column]
        if 0 < points.weights @ changes < MAX_HELD_SHARE * points.weights.sum():
            small, large = 3 * np.quantile(swings[changes], [0.1, 0.9])  # a window at the edge of a step shows a third
            is_digit = small < CONSTANT_TOLERANCE * levels[column]
            if is_digit or np.count_nonzero(changes[1:] > changes[:-1]) >= MIN_HELD_CHANGES:
                floors[:, column] += small**2 * is_digit, large / 12
    return np.append(deviations**2, deviations), floors.ravel()
