"""Reduces a machine's recording, as it is read, to bounded samples of its short and its long windows.

It also finds the cycle of a machine by counting how often its quantities swing between a low and a high level.
"""

from __future__ import annotations

from math import ceil
from typing import Final, NamedTuple

import numpy as np
from msgspec import Struct

from fog_common.wire.data.windows import Windowing
from fog_learning.array_type import Array
from fog_learning.data.rounding import nearest_powers_of_two
from fog_learning.data.series.machines import GroupRows
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.sums.baseline.outputs import MAX_GAP_SHARE, features_of_moments, window_features, without_spikes

MAX_MIDDLE_SHARE: Final = 0.12
"""A quantity that switches spends less of its time in the middle half between its levels. Noise spends a quarter."""
MAX_STEADY_SHARE: Final = 0.1
"""A window is in one state if its standard deviation is below this share of the step between the states."""
MIN_SWITCH_SHARE: Final = 0.3
"""The least step, as a share of the level. A smaller one may be the last digit of a steady reading."""
CYCLES_BY_IRREGULARITY: Final = ((0.2, 2), (1.0, 8))
"""How many cycles show that a machine starts and stops, if their quartiles differ by up to this share of the median."""
SWING_IRREGULARITY, SWING_CYCLES = 0.4, 20
"""The same for a quantity that rises and falls without switching."""


class Cycle(NamedTuple):
    rows: float
    """Its usual length."""
    long_rows: float
    """Whole cycles, at least two, and so many that even a slow one fits."""
    switches: bool
    low: float
    high: float
    columns: tuple[int, ...] = ()
    """The quantities that follow it. The fields above describe the first."""


def find_cycle(levels: Array, bucket_rows: int, min_rows: int) -> Cycle | None:
    """Take each quantity's means over `bucket_rows`, as (buckets, quantities), and return the slowest cycle."""
    found = {
        column: cycle
        for column, values in enumerate(levels.T)
        if (cycle := _cycle_of(values[~np.isnan(values)], bucket_rows, max(min_rows, 8 * bucket_rows)))
    }
    if not found:
        return None
    leader = max(found, key=lambda column: (found[column].switches, found[column].rows))
    followers = (column for column, cycle in found.items() if 0.7 < cycle.rows / found[leader].rows < 1.4)
    return found[leader]._replace(columns=tuple(dict.fromkeys([leader, *followers])))


def _cycle_of(values: Array, bucket_rows: int, min_rows: int) -> Cycle | None:
    if not len(values):
        return None
    centre = values.clip(*np.quantile(values, [0.01, 0.99])).mean()
    if not values.min() < centre < values.max():
        return None
    low, high = float(np.median(values[values < centre])), float(np.median(values[values > centre]))
    swings = (values - (low + high) / 2) / (high - low)
    is_large = high - low > MIN_SWITCH_SHARE * max(abs(low), abs(high))
    switches = is_large and bool((abs(swings) < 0.25).mean() < MAX_MIDDLE_SHARE)
    decided = np.flatnonzero(abs(swings) >= (0.25 if switches else 0.5))
    changes = decided[1:][np.diff(swings[decided] > 0)]
    lengths = (changes[2:] - changes[:-2]) * bucket_rows  # from rise to rise, and from fall to fall
    if not len(lengths):
        return None
    lower, usual, upper, slow = np.quantile(lengths, [0.25, 0.5, 0.75, 0.9]).tolist()
    if usual < min_rows or (usual < 3 * min_rows and upper - lower > usual / 4):  # a reading that flickers
        return None
    evidence = CYCLES_BY_IRREGULARITY if switches else ((SWING_IRREGULARITY, SWING_CYCLES),)
    covers_recording = changes[-1] - changes[0] > len(values) / 3
    if covers_recording and any(
        upper - lower < share * usual and len(lengths) >= 2 * count for share, count in evidence
    ):
        return Cycle(usual, usual * max(2, ceil(1.25 * slow / usual)), switches, low, high)
    return None


MAX_IMPORTANCE: Final = 1000.0
BATCH_VALUES: Final = 1 << 19
POSITIONS_PER_WINDOW: Final = 32
"""A longer window is not taken at every row, but at about so many places along its length."""
SPIKE_STEPS: Final = 3.0
"""A lone spike leaves the other readings by this many large steps between rows, which in noise is 8 deviations."""
MAX_LONE_SPIKES: Final = 8
"""If a part of the recording has more in one quantity, they belong to the machine."""
MAX_NAMED_SPIKES: Final = 100
MAX_RARE_SHARE: Final = 0.2
"""A few readings that make up less of the variance are hidden by the others."""


class Points(NamedTuple):
    """The features of windows in the order of their times. A weight says for how many windows one stands."""

    features: Array
    times: Array
    weights: Array

    def where(self, mask: Array) -> Points:
        return Points(*(array[mask] for array in self))

    @property
    def progress(self) -> Array:
        """The share of the recording that lies before each window."""
        return np.asarray((self.weights.cumsum() - self.weights) / self.weights.sum())


class StoredSample(Struct, frozen=True):
    """The state of a `MachineSample`, with its arrays as float64."""

    rows: int
    cycle: Cycle | None
    long_rows: int
    short: tuple[bytes, float, float]
    long: tuple[bytes, float, float]
    bucket_rows: int
    buckets: bytes


class PrioritySample:
    """Keeps unusual windows more often than others, and weights them less (Duffield, Lund and Thorup 2007).

    So a rare state stays in the sample, and sums over the sample are still unbiased.
    """

    def __init__(self, width: int) -> None:
        self._rng = np.random.default_rng(0)
        self._kept = np.zeros((0, 4 + width))
        """Each window's priority, importance, weight, time and features."""
        self._least_priority = 0.0
        self._total_weight = 0.0

    def add(self, features: Array, times: Array, weight: float, limit: int) -> None:
        if not len(features):
            return
        self._total_weight += weight * len(features)
        squares = np.square(np.nan_to_num(features - features.mean(0)))
        importance = 1 + (squares / squares.mean(0).clip(1e-300)).max(1).clip(max=MAX_IMPORTANCE)
        priority = importance / (1 - self._rng.random(len(features)))
        new = np.column_stack([priority, importance, np.full(len(times), weight), times, features])
        self._kept = np.vstack([self._kept, new[priority > self._least_priority]])
        self.shrink(limit)

    def shrink(self, limit: int) -> None:
        if len(self._kept) > limit:
            self._least_priority = np.partition(self._kept[:, 0], -limit - 1)[-limit - 1]
            self._kept = self._kept[self._kept[:, 0] > self._least_priority]

    def stored(self) -> tuple[bytes, float, float]:
        return self._kept.tobytes(), float(self._least_priority), float(self._total_weight)

    def restore(self, stored: tuple[bytes, float, float]) -> None:
        kept, self._least_priority, self._total_weight = stored
        self._kept = np.frombuffer(kept).reshape(-1, self._kept.shape[1])
        self._rng = np.random.default_rng(int(self._total_weight))

    def keep(self, mask: Array) -> None:
        """Take a mask over `points`."""
        self._total_weight = self.points().weights[mask].sum()
        self._kept = self._kept[mask]

    def points(self) -> Points:
        kept = self._kept = self._kept[self._kept[:, 3].argsort(kind="stable")]
        weights = kept[:, 2] * (self._least_priority / kept[:, 1]).clip(1)
        return Points(kept[:, 4:], kept[:, 3], weights * (self._total_weight / max(1, weights.sum())))


class MachineSample:
    """The samples of one machine. A `limit` is the number of windows or buckets that each part of it may keep.

    The long window's length is unknown until the cycle shows. So the rows are kept as the means of buckets, which double
    in size whenever there are too many. Once a cycle is known, they become long windows instead.
    """

    def __init__(self, windowing: Windowing, quantities: int) -> None:
        self.rows = 0
        self.cycle: Cycle | None = None
        self.long_rows = 0
        self.spikes: list[tuple[float, int]] = []
        """The time and the column of the lone spikes that were smoothed away."""
        self.short = PrioritySample(2 * quantities)
        self.long = PrioritySample(2 * quantities)
        self._windowing = windowing
        self._quantities = quantities
        self._rare_counts = np.zeros(quantities, int)
        self._bucket_rows = 1
        self._buckets = np.zeros((0, 1 + 2 * quantities))
        """The means of the time, the values and their squares."""
        self._rest = (np.zeros(1 + 2 * quantities), 0)
        """The sum and the number of the rows that fill no bucket yet."""

    def add(self, found: GroupRows, limit: int) -> None:
        length = self._windowing.length
        has_quantity = np.isnan(found.values).mean(0) <= 0.5
        if not has_quantity.any():
            return
        found.values[:, ~has_quantity] = np.nan
        stride = ceil(length / POSITIONS_PER_WINDOW)
        ends = found.window_ends(length, stride, has_quantity)
        if not len(ends):
            return
        self._smooth_lone_spikes(found)
        self._round_rare_readings(found)
        batches = np.array_split(ends, ceil(len(ends) * length * self._quantities / BATCH_VALUES))
        features = np.vstack([window_features(found.windows(batch, length)) for batch in batches])
        self.short.add(features, found.times[ends], stride, limit)
        is_complete = ~np.isnan(found.values[:, has_quantity]).any(1)
        values = without_spikes(found.values[is_complete].T).T
        self.rows += len(values)
        self._add_to_buckets(np.column_stack([found.times[is_complete], values, values * values]))
        self.shrink(limit)

    def shrink(self, limit: int) -> None:
        self.short.shrink(limit)
        self.long.shrink(limit)
        if len(self._buckets) > limit:
            self.make_long_windows(limit)
        while len(self._buckets) > limit:
            pairs = self._buckets[len(self._buckets) % 2 :]
            self._buckets = (pairs[::2] + pairs[1::2]) / 2
            self._bucket_rows *= 2

    def end_at(self, time: float) -> None:
        """Drop what came from this time on."""
        short = self.short.points()
        self.rows = round(self.rows * short.weights[short.times < time].sum() / max(1.0, short.weights.sum()))
        for windows in (self.short, self.long):
            windows.keep(windows.points().times < time)
        self._buckets = self._buckets[self._buckets[:, 0] < time]

    def stored(self) -> StoredSample:
        samples = self.short.stored(), self.long.stored()
        return StoredSample(self.rows, self.cycle, self.long_rows, *samples, self._bucket_rows, self._buckets.tobytes())

    def restore(self, stored: StoredSample) -> None:
        self.rows, self.cycle, self.long_rows = stored.rows, stored.cycle, stored.long_rows
        self.short.restore(stored.short)
        self.long.restore(stored.long)
        self._bucket_rows = stored.bucket_rows
        self._buckets = np.frombuffer(stored.buckets).reshape(-1, self._buckets.shape[1])

    def make_long_windows(self, limit: int) -> None:
        """Look for the cycle, and turn the buckets into long windows if there is one. Call it after the last row."""
        buckets, step = self._buckets, self._windowing.step
        if self.cycle is None:
            levels = buckets[:, 1 : 1 + self._quantities]
            self.cycle = find_cycle(levels, self._bucket_rows, self._windowing.length)
            if self.cycle is None:
                return
            self.long_rows = max(1, round(self.cycle.long_rows / step)) * step
        count = max(2, round(self.long_rows / self._bucket_rows))
        if len(buckets) < count:
            return
        self._buckets = buckets[1 - count :].copy()
        times = buckets[:, 0]
        max_gap_rows = self._bucket_rows + max(MAX_GAP_SHARE * self.long_rows, self._windowing.length)
        gaps = np.append(0, abs(np.diff(times)) > (max_gap_rows * self._windowing.period or np.inf)).cumsum()
        is_whole = gaps[count - 1 :] == gaps[: 1 - count]
        follows_cycle = np.tile(np.isin(range(self._quantities), self.cycle.columns), 2)
        sums = np.vstack([np.zeros(len(follows_cycle)), np.where(follows_cycle, buckets[:, 1:], np.nan).cumsum(0)])
        levels, squares = np.hsplit((sums[count:] - sums[:-count])[is_whole] / count, 2)
        features = features_of_moments(levels, squares - levels * levels)
        self.long.add(features, times[count - 1 :][is_whole], self._bucket_rows, limit)

    def _smooth_lone_spikes(self, found: GroupRows) -> None:
        for column, all_values in enumerate(found.values.T):
            rows = np.flatnonzero(~np.isnan(all_values))
            if len(rows) < 20:
                continue
            values = all_values[rows]
            smooth = without_spikes(np.append(values, values[-2]))
            low, high = np.quantile(smooth, [0.02, 0.98])
            limit = max(SPIKE_STEPS * np.quantile(abs(np.diff(values)), 0.95), high - low)
            spikes = np.flatnonzero(abs(values - smooth[1:]) > limit)
            if limit and len(spikes) <= MAX_LONE_SPIKES:
                all_values[rows[spikes]] = smooth[1:][spikes]
                self.spikes += [(time, column) for time in found.times[rows[spikes]].tolist()]
        del self.spikes[MAX_NAMED_SPIKES:]

    def _round_rare_readings(self, found: GroupRows) -> None:
        """Any sum would give away the few readings that lie far from all others. Leaving them out costs false alarms."""
        for column, values in enumerate(found.values.T):
            present = np.sort(values[~np.isnan(values)])
            if len(present) >= 2 * MIN_EXAMPLES and self._rare_counts[column] < MIN_EXAMPLES:
                low, usual, high = present[[MIN_EXAMPLES - 1, len(present) // 2, -MIN_EXAMPLES]]
                is_rare = abs(values - values.clip(low, high)) > high - low
                is_rare &= np.square(values[is_rare] - usual).sum() > MAX_RARE_SHARE * len(present) * present.var()
                values[is_rare] = usual + nearest_powers_of_two(values[is_rare] - usual)
                self._rare_counts[column] += is_rare.sum()  # what comes back in part after part is not rare

    def _add_to_buckets(self, rows: Array) -> None:
        rest, rest_rows = self._rest
        sums = np.add.reduceat(rows, np.arange(-rest_rows, len(rows), self._bucket_rows).clip(0))
        sums[0] += rest
        whole, rest_rows = divmod(rest_rows + len(rows), self._bucket_rows)
        self._rest = (sums[whole:].sum(0), rest_rows)
        self._buckets = np.vstack([self._buckets, sums[:whole] / self._bucket_rows])
