"""Finds the quantities that have stepped for good during a recording, as with a new unit or a new set point.

A state that spans such a step is deaf to its quantity. So the earlier windows are converted to the latest level.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from math import inf, log
from typing import Final, NamedTuple

import numpy as np

from fog_learning.array_type import Array
from fog_learning.sums.baseline.gaussians import weighted_quantile
from fog_learning.sums.baseline.outliers import MAX_ONE_OFF_SHARE
from fog_learning.sums.baseline.sampling import Points

MAX_PARTS: Final = 64
MIN_UNIT_FACTOR: Final = 1.7
"""If the level and the noise change alike and by this much, it is taken for a new unit."""
MIN_STEP_SHARE, MIN_HELD_STEP_SHARE = 0.01, 0.05
"""A step that is a smaller share of the level may be the machine's own wander, or a digit of a held reading."""


class Step(NamedTuple):
    """Between `since` and `time`, a reading x of this quantity stands for gain * x + offset."""

    column: int
    since: float
    time: float
    gain: float
    offset: float
    is_unit: bool


def steps_of(points: Points, part_rows: float, conditions: Sequence[int], is_left_over: bool = False) -> list[Step]:
    """Compare the lows and the highs of parts of the recording, each with at least `part_rows`, such as a cycle."""
    numbers = (points.progress * min(MAX_PARTS, points.weights.sum() // part_rows)).astype(int)
    parts = [points.where(numbers == number) for number in np.unique(numbers)]
    if len(parts) < 5:
        return []
    low, median, high = (
        np.nan_to_num([weighted_quantile(part.features, part.weights, share) for part in parts])
        for share in (0.1, 0.5, 0.9)
    )
    count = low.shape[1] // 2
    steps = [
        step
        for column in range(count)
        for step in _steps_in(
            parts, column, np.c_[low[:, column], high[:, column]], median[:, count + column] ** 2, is_left_over
        )
    ]
    few, near = max(1, np.count_nonzero(np.ptp(high, axis=0)[:count]) // 2), 2 * np.ptp(points.times) / len(parts)
    others = set(conditions)
    for step in steps:
        together = {each.column for each in steps if abs(each.time - step.time) <= near}
        # Where most quantities step, the machine has another regime. A late step may be a fault, which is left out.
        is_late = points.progress[points.times.searchsorted(step.time)] > 1 - MAX_ONE_OFF_SHARE
        if together & {*conditions} or (len(together) > few) + is_late > step.is_unit:
            others.add(step.column)
    return [step for step in steps if step.column not in others]


def _steps_in(parts: list[Points], column: int, ends: Array, noise: Array, is_left_over: bool) -> list[Step]:
    """Return one or two steps. `ends` has each part's low and high level, and `noise` its usual deviation."""
    jumps = abs(ends[2:] - ends[:-2]).max(1) / (abs(ends[2:]) + abs(ends[:-2])).max(1).clip(1e-300)
    first = 1 + int(jumps.argmax())
    second = 1 + int(np.where(abs(np.arange(len(jumps)) + 1 - first) > 3, jumps, -1).argmax())
    for cuts in (sorted({first, second}), [first]):
        sides = [slice(before + 1, after) for before, after in pairwise([-1, *cuts, len(parts)])]
        if any(side.start >= side.stop for side in sides):
            continue
        usual = np.array([np.median(ends[side], 0) for side in sides])
        noises = np.array([np.median(noise[side]) for side in sides])
        widths = np.array([np.ptp(np.quantile(ends[side], [0.1, 0.9], axis=0), axis=0) for side in sides])
        share = MIN_STEP_SHARE if noises.all() else MIN_HELD_STEP_SHARE
        least = 2 * (widths + noises[:, None]) + share * abs(usual).max(1, keepdims=True)
        is_apart = (abs(usual - usual[:, None]) > np.maximum(least, least[:, None])).any(2)
        is_sudden = abs(ends[np.add(cuts, 1)] - ends[np.subtract(cuts, 1)]).max(1) > 0.7 * abs(
            np.diff(usual, axis=0)
        ).max(1)
        if not (np.diag(is_apart, 1).all() and is_sudden.all()):
            continue
        if not is_apart[0, -1] and cuts[-1] - cuts[0] < MAX_ONE_OFF_SHARE * len(parts):
            return []
        sizes, levels = np.ptp(usual, axis=1) + noises, usual.mean(1)
        gains = sizes[-1] / sizes if sizes.all() else np.ones(len(sides))
        if is_left_over:  # its range says little, so it has either a factor or an offset
            is_factor = levels.min() > 0 and np.ptp(np.log((noises / levels).clip(1e-300))) < np.ptp(np.log(levels)) / 2
            gains = levels[-1] / levels if is_factor else np.ones(len(sides))
        if (noises * gains).max() > 2.5 * (noises * gains).min():  # it behaves differently, as after a stop
            return []
        steps: list[Step] = []
        for side, cut in enumerate(cuts):
            features, times, _ = map(np.concatenate, zip(*parts[cut - 1 : cut + 2], strict=True))
            before, after = (abs(features[:, [column]] - usual[each]).min(1) for each in (side, side + 1))
            time = float(times[np.sign(before - after).cumsum().argmin()])
            ratio = levels[side + 1] / levels[side] if levels[side] else 0
            is_unit = ratio > 0 and abs(log(ratio)) > log(MIN_UNIT_FACTOR)
            is_unit = is_unit and abs(log(gains[side] / gains[side + 1] / ratio)) < 0.5
            offset = levels[-1] - gains[side] * levels[side]
            steps.append(Step(column, steps[-1].time if steps else -inf, time, gains[side], offset, bool(is_unit)))
        return steps
    return []


def conversion(steps: Sequence[Step], times: Array, quantities: int) -> tuple[Array, Array]:
    """Return the gains and the offsets that take the features of windows at these times to the latest levels."""
    gains, offsets = np.ones((2, len(times), quantities)), np.zeros((2, len(times), quantities))
    for step in steps:
        is_meant = (times > step.since) & (times <= step.time)
        gains[:, is_meant, step.column] = [[step.gain], [step.gain**0.5]]
        offsets[0, is_meant, step.column] = step.offset
    return np.hstack([*gains]), np.hstack([*offsets])


def converted(points: Points, steps: Sequence[Step], margin: float) -> Points:
    """Convert the windows, and leave out those within `margin` of a step."""
    points = points.where((abs(points.times[:, None] - [step.time for step in steps]) > margin).all(1))
    gains, offsets = conversion(steps, points.times, points.features.shape[1] // 2)
    return points._replace(features=points.features * gains + offsets)
