"""Finds the stretches of a recording that are far from the rest: glitches, faults that were left in, and rare states."""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from fog_learning.array_type import Array
from fog_learning.sums.baseline.gaussians import weighted_quantile
from fog_learning.sums.baseline.sampling import Points

PARTS: Final = 9
TAIL: Final = 0.05
REACH: Final = (1.25, 5.0)
"""An outlier lies so many times the width of the usual range outside it, in its level or in its spread."""
LONG_REACH: Final = (1.0, 2.0)
BRIEF_EXCESS: Final = 5.0
"""The level of a brief stretch must go this much further, because real readings have heavier tails than noise."""
CLEAR_EXCESS: Final = 1.5
SETTLED_WINDOWS: Final = 10_000
"""A shorter recording shows less of the usual range, so it takes more to be clearly outside."""
MIN_WINDOWS: Final = 100
MAX_ONE_OFF_SHARE: Final = 0.25
"""What goes on or comes back over a longer part of the recording belongs to the machine."""


class Stretch(NamedTuple):
    """Outliers that follow each other closely."""

    windows: Array
    column: int
    is_above: bool
    excess: float
    """How far it goes, in multiples of what makes an outlier."""
    is_clear: bool
    """Whether it is so far out that it cannot be the edge of what is normal."""


def excess_of(points: Points, floor: Array, reach: tuple[float, float]) -> Array:
    """Return how far each feature lies above or below its usual range, where more than 1 makes an outlier.

    The range is one that a third of the parts of the recording reach, so a fault cannot widen it, and a drift does.
    """
    features, _, weights = points
    if len(features) < MIN_WINDOWS:
        return np.zeros_like(features)
    numbers = (points.progress * PARTS).astype(int)
    parts = [numbers == number for number in np.unique(numbers)]
    low, high = (
        np.quantile([weighted_quantile(features[part], weights[part], tail) for part in parts], share, axis=0)
        for tail, share in ((TAIL, 3 / 8), (1 - TAIL, 5 / 8))
    )
    excess = np.nan_to_num(
        (features - features.clip(low, high)) / (np.repeat(reach, len(low) // 2) * (high - low + np.sqrt(floor)))
    )
    return np.asarray(excess)


def stretches_of(points: Points, excess: Array, max_pause: float, brief_windows: float) -> list[Stretch]:
    outliers = np.flatnonzero(abs(excess).max(1) > 1)
    pauses = np.diff(points.weights.cumsum()[outliers])
    quantities = excess.shape[1] // 2
    clear_excess = max(CLEAR_EXCESS, np.sqrt(SETTLED_WINDOWS / points.weights.sum()))
    stretches = []
    for windows in np.split(outliers, np.flatnonzero(pauses > max_pause) + 1) if len(outliers) else ():
        total = points.weights[windows] @ excess[windows]
        column = int(abs(total).argmax()) % quantities
        peak = float(abs(excess[windows]).max())
        is_jolt = abs(excess[windows, quantities:]).max() > 1
        if is_jolt or peak > BRIEF_EXCESS or points.weights[windows].sum() > brief_windows:
            stretches.append(
                Stretch(windows, column, bool(total[column] >= 0), peak, bool(is_jolt or peak > clear_excess))
            )
    return stretches


def recurrences(points: Points, stretches: list[Stretch]) -> tuple[list[Stretch], list[list[Stretch]]]:
    """Return the stretches that occur once, and the others in groups that look alike, the largest group first."""
    groups: list[list[Stretch]] = []
    for stretch in sorted(stretches, key=lambda each: (each.column, each.is_above, each.excess)):
        last = groups[-1][-1] if groups else None
        if (
            last
            and (last.column, last.is_above) == (stretch.column, stretch.is_above)
            and stretch.excess < 3 * last.excess
        ):
            groups[-1].append(stretch)
        else:
            groups.append([stretch])
    progress = points.progress
    once, recurring = [], []
    for group in sorted(groups, key=lambda group: -points.weights[windows_of(group)].sum()):
        if np.ptp(progress[windows_of(group)]) > MAX_ONE_OFF_SHARE:
            recurring.append(group)
        else:
            once += group
    return once, recurring


def windows_of(stretches: list[Stretch]) -> Array:
    return np.sort(np.concatenate([np.zeros(0, int), *(stretch.windows for stretch in stretches)]))
