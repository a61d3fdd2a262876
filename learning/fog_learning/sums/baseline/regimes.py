"""Finds the levels at which a machine stays for a long time, such as two speeds, or the week and the weekend.

One state for both would take the step between them for a drift, and so distrust every quantity that takes part in it.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.sums.baseline.gaussians import BLOCKS, weighted_quantile
from fog_learning.sums.baseline.sampling import Points

MAX_REGIMES: Final = 4
MIN_SHARE, MIN_WINDOWS = 0.05, 30
MIN_BETWEEN_SHARE: Final = 0.3
"""Levels that alternate more quickly are in every block of time, and one state suits them."""
MIN_STEPPING_SHARE: Final = 1 / 3
"""If fewer of the quantities step, they may be counters or settings, and the others still watch the machine."""
MIN_GAP: Final = 0.75
"""As a share of the range of either side. A steady drift gives 0.25, and three even levels give 1."""
CHANGING_SHARE: Final = 0.1
"""A window is on its way to another level if its deviation exceeds the usual one by this share of the step."""


def regimes_of(points: Points, max_count: int) -> list[Array]:
    """Return the windows of each regime, the largest first, and then those of the changes between them."""
    regimes, changing = [np.arange(len(points.times))], np.zeros(0, int)
    least_weight = max(MIN_WINDOWS, MIN_SHARE * points.weights.sum())
    while len(regimes) < min(MAX_REGIMES, max_count - 1):
        splits = ((place, _split(points.where(rows), least_weight)) for place, rows in enumerate(regimes))
        if not (found := next((pair for pair in splits if pair[1]), None)):
            break
        rows = regimes.pop(found[0])
        low, high, between = (rows[mask] for mask in found[1])
        regimes, changing = [*regimes, low, high], np.union1d(changing, between)
    return [*sorted(regimes, key=lambda rows: -points.weights[rows].sum()), changing]


def _split(points: Points, least_weight: float) -> tuple[Array, ...]:
    """Return which windows are at the low level, at the high one, and between them, or nothing if there is no such step."""
    (levels, spreads), weights = np.hsplit(np.nan_to_num(points.features), 2), points.weights
    varies = np.ptp(levels, axis=0) > 0
    if weights.sum() < 2 * least_weight or not varies.any():
        return ()
    centred = levels[:, varies] - np.average(levels[:, varies], 0, weights)
    scaled = centred / np.sqrt(np.average(centred**2, 0, weights))
    position = scaled @ np.linalg.eigh((scaled.T * weights) @ scaled)[1][:, -1]
    is_high = position > _best_cut(position, weights)
    if min(weights[is_high].sum(), weights[~is_high].sum()) < least_weight:
        return ()
    blocks = np.asarray(points.progress * BLOCKS, int)
    totals, share = np.bincount(blocks, weights), np.average(is_high, weights=weights)
    between = totals @ (np.bincount(blocks, weights * is_high) / totals.clip(1e-300) - share) ** 2 / totals.sum()
    sides = [
        [weighted_quantile(levels[side], weights[side], each) for each in (0.1, 0.5, 0.9)]
        for side in (is_high, ~is_high)
    ]
    steps = abs(sides[0][1] - sides[1][1])
    noise = np.max([weighted_quantile(spreads[side], weights[side], 0.5) ** 2 for side in (is_high, ~is_high)], 0)
    gaps = np.maximum(sides[0][0] - sides[1][2], sides[1][0] - sides[0][2])
    is_stepping = (noise > 0) & (gaps > MIN_GAP * np.max([high - low for low, _, high in sides], 0) + 2 * noise)
    if between < MIN_BETWEEN_SHARE * share * (1 - share) or is_stepping.sum() < MIN_STEPPING_SHARE * varies.sum():
        return ()
    is_changing = np.median((spreads**2 - 2 * noise)[:, is_stepping] / steps[is_stepping], 1) > CHANGING_SHARE
    return ~is_high & ~is_changing, is_high & ~is_changing, is_changing


def _best_cut(values: Array, weights: Array) -> float:
    """Return the value that leaves the least variance within the two sides (Otsu 1979). The values have the mean 0."""
    order = values.argsort()
    below, sums = weights[order].cumsum()[:-1], (weights * values)[order].cumsum()[:-1]
    return float(values[order][(sums**2 / (below * (weights.sum() - below))).argmax()])
