"""Rounds the means and variances that leave a node, so that no row can be computed from them.

Exact ones give away the only value of a column that is otherwise constant, any extreme value, and a row that was added
between two jobs. So each is rounded to a step that is larger than what any one row adds to it. Ordinary values lose less
than their sampling error. If one value makes up the variance, the standard deviation is right within a factor of 2.
"""

from __future__ import annotations

from math import ceil, log2, sqrt

import numpy as np

from fog_learning.array_type import Array


def rounded_moments(mean: float, variance: float, farthest: float, rows: float) -> tuple[float, float]:
    """Return the mean and the variance. `farthest` is the largest distance of a value from the mean."""
    if not (variance > 0 and farthest > 0):  # all rows share the value
        return mean, variance
    largest_share = min(1.0, farthest / variance * farthest / rows)
    octaves = _power_of_two_above(4 * largest_share)
    variance = 2.0 ** (round(log2(variance) / octaves) * octaves)
    # This step follows from what is reported anyway. One that followed `farthest` would show it.
    step = _power_of_two_above(sqrt(variance) * sqrt(octaves / rows))
    return round(mean / step) * step, variance


def nearest_powers_of_two(values: Array) -> Array:
    """Keep only the sign and the rough size of each value."""
    return np.asarray(np.sign(values) * 2 ** np.log2(abs(values).clip(1e-100)).round())


def _power_of_two_above(number: float) -> float:
    return float(2.0 ** ceil(log2(number)))
