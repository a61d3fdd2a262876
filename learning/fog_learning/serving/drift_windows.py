"""Summarises a window of rows in the statistics whose normal ranges a node learns.

A number gives its level, its spread, the share of rows that lack it, and how long it has stood still. A category gives
the share of each of its values, and a picture also gives the share of black frames.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final, NamedTuple

import numpy as np
from msgspec import Struct

from fog_common.wire.serving.monitoring import DriftCause
from fog_learning.core.arrays import Array
from fog_learning.serving.drift_features import kind_of

CATEGORY_SHARES: Final = 16
"""A feature with more categories has them folded into this many."""
CLIPPED_SHARE: Final = 0.01
"""This share of the rows at either extreme is clipped (winsorised), so that single wild readings do not count."""
MAX_MAGNITUDE: Final = 1e100
"""Values are clipped to this, so that sums of their squares stay finite."""
MIN_SHARE_VARIANCE: Final = 0.01
"""The least variance of the rows behind a share or a probability. A change of about a point is then no alarm."""
MIN_PICTURE_CHANGE: Final = 0.01
"""A change of brightness or contrast below this share of the contrast is no alarm, however still the scene is."""
BLACK_CONTRAST: Final = 0.2
"""A frame counts as black, or blank, below this share of the usual contrast."""
SPREAD_PER_LEVEL: Final = 0.25
"""The least margin of a spread, as a share of its level's margin. A smooth signal's spread is only its slope."""
CHANCE_TREND: Final = 2.0
"""A level's trend within a window counts only beyond this many standard errors."""
MIN_CHANGES: Final = 100
"""A value that has changed less often than this is coarse or a setting. It cannot be stuck."""
COARSE_MARGIN: Final = 0.1
"""The least margin of such a value, as a share of its size, since the size of its steps is unknown."""
ROUNDING_MARGIN: Final = 1e-5
"""The least margin of any other value, as a share of its size."""
STUCK_FACTOR: Final = 2.5
"""A value is stuck if it stands still for this many times as long as it ever did."""
MIN_JITTER: Final = 0.1
"""A value jitters if it changes direction in this share of the rows."""
CALM_REST_WINDOWS: Final = 10
"""A value that did not jitter before it stood still is taken to have rested this long before, as a slow quantity does."""


class Stillness(Struct):
    """What is remembered from window to window about each numeric feature, in order to tell when it stands still."""

    last_values: list[float] = []
    changes: list[int] = []
    """How often it has changed, counted up to MIN_CHANGES."""
    still_windows: list[int] = []
    """The number of windows since the last one in which it changed."""
    jitter: list[float] = []
    """The share of rows in which it changed direction, in the last windows in which it changed."""

    def allow_present_rests(self) -> None:
        """Let each value that stands still now go on doing so. It counts as coarse until it moves freely again."""
        self.changes = np.where(self.still_windows, 0, self.changes).tolist()


class Statistic(NamedTuple):
    feature: str
    cause: DriftCause
    """What an alarm of this statistic means."""


class WindowSummary:
    """The statistics of one window. The arrays are in the order of `statistics`."""

    def __init__(self, window: Mapping[str, Array], stillness: Stillness, centres: Array | None) -> None:
        """Summarise the window, and update `stillness`. `centres` are the statistics' normal values, if known."""
        names = [name for name, values in window.items() if values.dtype.kind == "f"]
        kinds = np.array([kind_of(name) for name in names], str)
        rows = len(next(iter(window.values())))
        table = np.array([window[name] for name in names], float).reshape(len(names), rows)
        is_finite = np.isfinite(table)
        table = np.clip(np.where(is_finite, table, np.nan), -MAX_MAGNITUDE, MAX_MAGNITUDE)
        self.statistics: list[Statistic] = []
        self._parts: list[Array] = []
        self._numeric_count = len(names)

        _update_stillness(stillness, table, kinds)
        is_coarse = np.array(stillness.changes, int) < MIN_CHANGES
        clipped = _winsorised(table)
        levels, variances, spread_variances = _moments(clipped)
        spreads = np.sqrt(variances)
        if centres is not None:  # a feature without any value has no level, and is noticed as missing
            levels = np.where(is_finite.any(1), levels, centres[: len(names)])
        usual_levels = levels if centres is None else centres[: len(names)]
        least_variances = MIN_SHARE_VARIANCE * (kinds == "probability")
        least_margins = np.abs(usual_levels) * np.where(is_coarse, COARSE_MARGIN, ROUNDING_MARGIN)
        contrast = usual_levels[kinds == "contrast"].max(initial=0)
        least_margins += MIN_PICTURE_CHANGE * contrast * np.isin(kinds, ("brightness", "contrast"))
        self._add(names, "changed", levels, np.maximum(variances, least_variances), least_margins)
        self._add(names, "changed", spreads, np.maximum(spread_variances, least_variances), least_margins)
        self._add_shares(names, "changed", 1 - is_finite.mean(1), is_settled=True)

        is_calm = (np.array(stillness.jitter) < MIN_JITTER) & (kinds == "reading")
        durations = np.log(np.maximum(stillness.still_windows / np.where(is_calm, CALM_REST_WINDOWS, 1), 1))
        stuck_margins = np.where(is_coarse, np.inf, math.log(STUCK_FACTOR))
        causes: dict[str, DriftCause] = {"reading": "stuck", "contrast": "frozen"}
        has_stopped = (np.array(stillness.still_windows) > 0) & ~is_coarse & ~is_calm
        self.stopped: list[Statistic] = []
        """The pictures and the jittering readings that have stood still throughout this window."""
        for kind, cause in causes.items():
            chosen = np.flatnonzero(kinds == kind)
            self.stopped += [Statistic(names[index], cause) for index in chosen if has_stopped[index]]
            self._add([names[index] for index in chosen], cause, durations[chosen], 0, stuck_margins[chosen], True)
        for index in np.flatnonzero(kinds == "contrast"):
            is_black = table[index] <= BLACK_CONTRAST * usual_levels[index]
            self._add_shares([names[index]], "black", is_black.mean(keepdims=True), is_settled=True)
        for name, values in window.items():
            if values.dtype.kind != "f":
                shares = np.bincount(values % CATEGORY_SHARES, minlength=CATEGORY_SHARES) / rows
                self._add_shares([name] * CATEGORY_SHARES, "changed", shares, is_settled=False)
        self.values, self.row_variances, self._least_margins, settled_flags = np.hstack(self._parts)
        """`row_variances / rows` would be the variance of the `values` if the rows were independent."""
        self.is_settled = settled_flags.astype(bool)
        """Marks the statistics that are known to be constant when all is well."""
        self.rows = rows
        self.trends = np.zeros(len(self.values))
        """How far a level has moved from the first half of the window to the second, beyond chance."""
        chance_trends = CHANCE_TREND * 2 * np.sqrt(variances / rows)
        self.trends[: len(names)] = np.maximum(_trends(clipped, levels) - chance_trends, 0)
        self.is_input_level = np.zeros(len(self.values), bool)
        self.is_input_level[: len(names)] = np.isin(kinds, ("reading", "brightness"))
        self.is_output = np.array([kind_of(feature) in ("output", "probability") for feature, _ in self.statistics])

    def widen(self, margins: Array) -> Array:
        """Return the margins, widened where a change of their size would not matter."""
        margins = np.maximum(margins, np.maximum(self._least_margins, 1 / MAX_MAGNITUDE))
        levels, spreads = slice(self._numeric_count), slice(self._numeric_count, 2 * self._numeric_count)
        margins[:, spreads] = np.maximum(margins[:, spreads], SPREAD_PER_LEVEL * margins[:, levels])
        return np.asarray(margins)

    def _add(
        self,
        features: list[str],
        cause: DriftCause,
        values: Array,
        row_variances: Array | float,
        least_margins: Array | float,
        is_settled: bool = False,
    ) -> None:
        self.statistics += [Statistic(feature, cause) for feature in features]
        part = np.empty((4, len(features)))
        part[0], part[1], part[2], part[3] = values, row_variances, least_margins, is_settled
        self._parts.append(part)

    def _add_shares(self, features: list[str], cause: DriftCause, shares: Array, is_settled: bool) -> None:
        self._add(features, cause, shares, np.maximum(shares * (1 - shares), MIN_SHARE_VARIANCE), 0, is_settled)


def _winsorised(table: Array) -> Array:
    """Return the table, which has a line for each feature, with each line's extremes clipped. NaN stays NaN."""
    ordered = np.sort(table, 1)  # NaN comes last
    counts = _counts(table)
    clipped_counts = np.minimum(np.ceil(CLIPPED_SHARE * counts).astype(int), (counts - 1) // 2)
    lines = np.arange(len(table))
    return np.asarray(np.clip(table.T, ordered[lines, clipped_counts], ordered[lines, counts - 1 - clipped_counts]).T)


def _moments(table: Array) -> tuple[Array, Array, Array]:
    """Return each feature's mean and variance, and the variance that one row gives to its standard deviation."""
    counts = _counts(table)
    means = np.nansum(table, 1) / counts
    squares = np.square(table - means[:, None])
    variances = np.nansum(squares, 1) / counts
    relative_squares = squares / np.maximum(variances, 1 / MAX_MAGNITUDE)[:, None]
    # By the delta method, the last is the variance times (kurtosis - 1) / 4.
    return means, variances, variances * np.nansum(np.square(relative_squares - 1), 1) / counts / 4


def _trends(table: Array, means: Array) -> Array:
    """Return how far each feature's mean moves from the first half of the rows to the second."""
    first_half = table[:, : table.shape[1] // 2]
    return np.asarray(2 * np.abs(np.nansum(first_half - means[:, None], 1)) / _counts(first_half))


def _counts(table: Array) -> Array:
    """Return how many values each feature has that are not NaN, but at least 1."""
    return np.asarray(np.maximum((~np.isnan(table)).sum(1), 1))


def _update_stillness(stillness: Stillness, table: Array, kinds: Array) -> None:
    """Count a window, whose `table` has a line for each feature. A missing value is compared as 0."""
    values = np.nan_to_num(table)
    if len(stillness.last_values) != len(values):
        stillness.last_values = values[:, 0].tolist()
        stillness.changes = (MIN_CHANGES * (kinds == "contrast")).tolist()  # no live picture is constant
        stillness.still_windows = [0] * len(values)
        stillness.jitter = [0.0] * len(values)
    directions = np.sign(np.diff(values, prepend=np.array(stillness.last_values).reshape(-1, 1)))
    new_changes = np.count_nonzero(directions, 1)
    # The window in which a value gets stuck shows only a part of its jitter, so the one before still counts by half.
    jitter = np.maximum((directions[:, 1:] * directions[:, :-1] < 0).mean(1), np.divide(stillness.jitter, 2))
    stillness.jitter = np.where(new_changes, jitter, stillness.jitter).tolist()
    changes = np.minimum(stillness.changes + new_changes, MIN_CHANGES)
    # `allow_present_rests` resets `changes`. Such a rest is still counted, so that its whole length is learned.
    has_moved = (changes > 0) | (np.array(stillness.still_windows) > 0)
    is_still = (new_changes == 0) & has_moved & ~np.isnan(table).all(1)
    stillness.last_values = values[:, -1].tolist()
    stillness.changes = changes.tolist()
    stillness.still_windows = np.where(is_still, np.add(stillness.still_windows, 1), 0).tolist()
