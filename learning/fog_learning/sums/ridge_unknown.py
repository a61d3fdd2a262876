"""`ridge` with the class `unknown`. The class means and the covariance around them follow from the same sums."""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.job.sums import UNKNOWN_KEY
from fog_learning.models.unknown import CLASS_MEANS, WHITENING, unknown_shapes
from fog_learning.strategies.base import Arrays, Updates
from fog_learning.sums.base import symmetric_matrix, total_sums
from fog_learning.sums.exposure import is_wide
from fog_learning.sums.ridge import Ridge
from fog_learning.sums.ridge_moments import NOISE, SUM_SCALE

MARGIN: Final = 4.0
"""The threshold, in multiples of the mean distance that new examples of the classes are expected to have."""
DOUBT_EXAMPLES: Final = 12
"""With this many examples the threshold is doubled, because that estimate is too low for few."""
MIN_DIFFERENCE: Final = 0.3
"""Nothing is unknown whose squared difference from a class mean is less than this share of its squared length. Many
frames of a few parts would otherwise make each new part unknown.
"""
MAX_LEVERAGE: Final = 0.9
JITTERED_EXCESS: Final = 0.6


class RidgeWithUnknown(Ridge):
    holds_covariance = True

    def initial_weights(self) -> Arrays:
        shapes = unknown_shapes({UNKNOWN_KEY: True}, self.spec)
        return super().initial_weights() | {name: np.zeros(shape) for name, shape in shapes.items()}

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        layer = super().aggregate(weights, updates, state)  # it checks the sums
        sums = total_sums(updates)
        total = sums["w"][0]
        is_present = sums["y"] / total > NOISE
        sizes = sums["y"][is_present, None]
        means = sums["xy"].T[is_present] / sizes
        products = symmetric_matrix(sums["xx"], self.width) / total
        variances, directions = np.linalg.eigh(products - means.T @ (means * sizes) / total)
        variances, squared_length = variances.clip(0), max(products.trace(), NOISE)
        shrinkage = variances.mean() + 1e-3 * squared_length / self.width

        # As in generalised cross-validation, the mean leverage turns the distance of seen examples into that of new ones.
        count = total**2 / sums["ww"][0] / SUM_SCALE
        seen = (variances / (variances + shrinkage)).sum()
        leverages = np.minimum([len(means) / count, (len(means) + seen) / count], MAX_LEVERAGE)
        expected = seen / (1 - leverages).prod() * (1 + DOUBT_EXAMPLES / count)
        if is_wide(count, self.width):  # the guard's noise makes the examples seem to vary in more directions
            expected /= 1 + JITTERED_EXCESS * min(1, count / (3 * DOUBT_EXAMPLES))
        threshold = max(MARGIN * expected, MIN_DIFFERENCE * squared_length / shrinkage)
        whitening = directions / np.sqrt((variances + shrinkage) * threshold) @ directions.T
        # A class without examples gets a copy of another's mean.
        return layer | {WHITENING: whitening, CLASS_MEANS: np.resize(means @ whitening, weights[CLASS_MEANS].shape)}
