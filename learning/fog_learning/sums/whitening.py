"""The covariance that examples have around their centres, and the linear layers that `kmeans` makes from it."""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.data.array_type import Array
from fog_learning.models.sums import LINEAR_BIAS, LINEAR_WEIGHT
from fog_learning.strategies.base import Arrays
from fog_learning.sums.base import symmetric_matrix

MIN_VARIANCE: Final = 1e-6
"""The variance that a constant feature is given. It lies well above the rounding of masked sums."""
SHRINKAGE: Final = 0.001
"""The least that is added to the variance around the centres in every direction, in units of standardised features."""
FEW_EXAMPLES_SHRINKAGE: Final = 0.1
"""The share of the mean variance that is added to this, if there are only as many examples as features."""
TOLERANCE: Final = 1e-4
"""The relative error up to which sums that contradict each other are put down to rounding."""


class Covariance:
    """The covariance of all examples, less the part that their centres explain.

    Args:
        sums: `n` counts the examples, `x` adds up their features, and `xx` the products of these.
        means: The centres, each the mean of as many examples as `counts` says.
    """

    def __init__(self, sums: Arrays, means: Array, counts: Array) -> None:
        count, width = sums["n"][0], len(sums["x"])
        self._mean = sums["x"] / count
        squares = symmetric_matrix(sums["xx"], width) / count
        total = squares - np.outer(self._mean, self._mean)
        offsets = means - self._mean
        around_centres = total - (offsets.T * counts / count) @ offsets
        self.is_possible = bool((np.diag(around_centres) >= -TOLERANCE * (1 + np.diag(squares))).all())
        self._scale = np.sqrt(np.diag(total).clip(MIN_VARIANCE))
        self.matrix: Array = around_centres / np.outer(self._scale, self._scale)
        """The covariance of the standardised features."""
        # Few examples miss some of the directions in which normal ones vary.
        mean_variance = np.diag(self.matrix).clip(0).mean()
        self.matrix[np.diag_indices(width)] += SHRINKAGE + FEW_EXAMPLES_SHRINKAGE * mean_variance * width / count

    def standardising_layer(self) -> Arrays:
        return self._layer(np.diag(1 / self._scale))

    def whitening_layer(self) -> Arrays:
        """Return the layer after which the examples vary around their centres by about 1 in every direction."""
        variances, directions = np.linalg.eigh(self.matrix)
        return self._layer(np.ascontiguousarray((directions / np.sqrt(variances.clip(SHRINKAGE))).T / self._scale))

    def _layer(self, weight: Array) -> Arrays:
        return {LINEAR_WEIGHT: weight, LINEAR_BIAS: -weight @ self._mean}
