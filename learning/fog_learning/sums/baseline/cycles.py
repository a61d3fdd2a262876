"""Finds the cycle of a machine by counting how often its quantities swing between a low and a high level."""

from __future__ import annotations

from math import ceil
from typing import Final, NamedTuple

import numpy as np

from fog_learning.array_type import Array

MAX_MIDDLE_SHARE: Final = 0.12
"""A quantity that switches spends less of its time in the middle half between its levels. Noise spends a quarter."""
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
