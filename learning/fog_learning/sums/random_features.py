"""Random features, with which `ridge` learns what is not linear in an example's values.

Each is the ReLU of a random combination of the standardised values. They are never trained, so the model is still
fixed by one sum over the nodes. The values themselves pass through the same layer, so those sums hold the linear model
too, and the server chooses between the two.
"""

from __future__ import annotations

from math import sqrt
from typing import Final

import numpy as np

from fog_learning.data.array_type import Array
from fog_learning.sums.ridge_moments import Moments
from fog_learning.sums.ridge_solution import Solution, solve_ridge

VALUE_OFFSET: Final = 32.0
"""It is added to each value, so that the ReLU leaves it alone down to this many standard deviations below the mean."""
MAX_ERROR_RATIO: Final = 0.75
"""Random features are used if they lower the error to this share. They also fit the step between two classes that a
line separates, which lowers the squared error a little and makes more answers wrong.
"""


def random_layer(shape: tuple[int, ...], seed: int) -> tuple[Array, Array]:
    """Return the weight, which has this shape (features, values), and the bias."""
    width, value_count = shape
    rng = np.random.default_rng(seed % 2**64)
    combinations = rng.normal(size=(width - value_count, value_count)) / sqrt(value_count)
    weight = np.vstack([np.eye(value_count), combinations])
    bias = np.concatenate([np.full(value_count, VALUE_OFFSET), rng.uniform(-1, 1, len(combinations))])
    return weight, bias


def solve_with_or_without(moments: Moments, value_count: int) -> Solution:
    """Return the better regression: that on all features, or that on the first `value_count`."""
    full = solve_ridge(moments)
    values = slice(value_count)
    linear = solve_ridge(
        moments._replace(
            covariance=moments.covariance[values, values], cross_covariance=moments.cross_covariance[values]
        )
    )
    if full.error <= MAX_ERROR_RATIO * linear.error:
        return full
    return linear._replace(weight=np.pad(linear.weight, ((0, len(full.weight) - value_count), (0, 0))))
