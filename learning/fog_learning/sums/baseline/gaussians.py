"""One Gaussian from sums over blocks of time, and its threshold from scoring each block with the others."""

from __future__ import annotations

from collections.abc import Sequence
from math import sqrt
from typing import Final

import numpy as np
from msgspec.structs import replace

from fog_learning.array_type import Array
from fog_learning.models.baseline import Gaussian
from fog_learning.sums.baseline.outputs import arrays_of

BLOCKS: Final = 5
SHRINKAGE: Final = 0.1
"""The share of each variance that is added, so that no relation between quantities is taken as exact."""
TIGHT_SHRINKAGE: Final = 0.01
"""The same for levels whose relations hold in every block, as those of a pump at a changing load do."""
WANDER: Final = 0.3
"""How much a feature is distrusted if it differs more between the blocks than within them."""
RIDGE: Final = 0.01
"""The share that is added to the variance of each condition before the other features are regressed on it."""
CHANCE: Final = 90.0
"""A slope on a condition is dropped if it explains less of what is left over than this, divided by the number of windows.

That is three standard errors, where ten windows overlap. A slope from chance would let a condition raise an alarm.
"""
CONSTANT_TOLERANCE: Final = 0.05
"""A quantity that never changed is taken to vary by this share of its value, or of 1."""
QUANTILE: Final = 0.99
MARGIN: Final = 2.0
MIN_THRESHOLD: Final = 16.0
"""Four standard deviations. The windows of a machine on a timer hardly vary, so their quantile says nothing."""


def products_of(features: Array, weights: Array | float = 1.0) -> Array:
    """Return the weighted products of: 1 for each quantity that a window has, and its features."""
    has_quantity = ~np.isnan(features[:, : features.shape[1] // 2])
    padded = np.hstack([has_quantity, np.nan_to_num(features)]) * np.reshape(np.sqrt(weights), (-1, 1))
    return np.asarray(padded.T @ padded)


def block_sums(features: Array, weights: Array, blocks: Array) -> Array:
    return np.array([products_of(features[blocks == block], weights[blocks == block]) for block in range(BLOCKS)])


def constant_floor(levels: Array, deviations: Array) -> Array:
    """Return the variance that the features of a quantity get if it has never changed."""
    tolerances = np.where(deviations > 0, 0, CONSTANT_TOLERANCE * np.where(abs(levels) > 1e-30, abs(levels), 1))
    return np.append(tolerances**2, tolerances)


def weighted_quantile(values: Array, weights: Array, share: float) -> Array:
    """Return the quantile along the first axis."""
    order = values.argsort(0)
    rank = (weights[order].cumsum(0) < share * weights.sum()).sum(0, keepdims=True).clip(max=len(values) - 1)
    return np.asarray(np.take_along_axis(values, np.take_along_axis(order, rank, 0), 0)[0])


def threshold_of(distances: Array, weights: Array) -> float:
    return max(MIN_THRESHOLD, MARGIN * float(weighted_quantile(distances, weights, QUANTILE)))


def noise_threshold(features: float) -> float:
    """Return about the threshold that so many independent Gaussian features would get."""
    return MARGIN * (features + 2.33 * sqrt(2 * features) + 3)


class BlockGaussian:
    """Takes the `block_sums` of (features - shift) / scale. `floor` is a variance that is added in those units.

    The quantities in `conditions` are not watched, and the others are judged by what a regression on them leaves over.
    That is linear, so it is part of the whitening, whose columns for the conditions are 0.
    """

    def __init__(
        self,
        sums: Array,
        floor: Array | float,
        shift: Array,
        scale: Array,
        shrinkage: Array | float = SHRINKAGE,
        conditions: Sequence[int] = (),
    ) -> None:
        self._sums, self._shift, self._scale, self._floor = sums, shift, scale, floor
        self._is_condition = np.tile(np.isin(range(len(shift) // 2), conditions), 2)
        counts, mean, covariance = _moments(sums.sum(0))
        self.windows = float(counts.max())
        residuals = self._residuals(covariance)
        self.variances = np.diag(residuals.T @ covariance @ residuals).clip(0) + floor
        offsets = ((count, (block_mean - mean) * (count > 0)) for count, block_mean, _ in map(_moments, sums))
        between = sum(count * (offset @ residuals) ** 2 for count, offset in offsets) / counts.clip(1)
        share = (between / self.variances).clip(0, 0.999)
        self._slack = floor + self.variances * (shrinkage + WANDER * (share / (1 - share)) ** 2)

    def unseen_distances(self, features: Array, blocks: Array) -> Array:
        """Return each window's squared Mahalanobis distance from the other blocks, or from all if those are empty."""
        distances = np.zeros(len(features))
        for block, sums in enumerate(self._sums):
            mean, whitening = self._without(sums)
            distances[blocks == block] = np.square(np.nan_to_num(features[blocks == block] - mean) @ whitening).sum(1)
        return distances

    def left_over(self, features: Array) -> Array:
        """Return the features as they would be under the mean conditions. They are in the units of the sums."""
        _, mean, covariance = _moments(self._sums.sum(0))
        centre = self._shift + mean
        left = centre + np.nan_to_num(features - centre) @ self._residuals(covariance)
        return np.where(np.isnan(features), np.nan, left)

    def unseen_mean_distance(self) -> float:
        """Return the mean of `unseen_distances`, for which the sums are enough."""
        total = 0.0
        for sums in self._sums:
            (mean, whitening), (counts, own_mean, covariance) = self._without(sums), _moments(sums)
            offsets = (self._shift + own_mean * self._scale - mean) * (counts > 0)
            products = covariance * np.outer(self._scale, self._scale) + np.outer(offsets, offsets)
            total += counts.max() * float((products @ whitening * whitening).sum())
        return max(0.0, float(total) / self.windows)

    def _without(self, sums: Array) -> tuple[Array, Array]:
        total = self._sums.sum(0)
        return self._arrays(
            total - sums if (total - sums).diagonal()[: len(sums) // 3].max() > self.windows / 4 else total
        )

    def stored(self, threshold: float) -> Gaussian:
        mean, whitening = self._arrays(self._sums.sum(0))
        return Gaussian(mean.tobytes(), (whitening / np.sqrt(threshold)).tobytes(), self.windows, threshold)

    def _arrays(self, sums: Array) -> tuple[Array, Array]:
        """The whitening is symmetric, so each of its outputs still belongs to one feature, and can explain a score."""
        counts, mean, covariance = _moments(sums)
        residuals, deviations = self._residuals(covariance), np.sqrt(self.variances + self._slack)
        covariance = residuals.T @ covariance @ residuals + np.diag(self._slack)
        variances, axes = np.linalg.eigh(covariance / np.outer(deviations, deviations))
        whitening = (axes / np.sqrt(variances.clip(TIGHT_SHRINKAGE / 2))) @ axes.T * ~self._is_condition
        whitening = residuals @ (whitening * ((counts > 0.5) / deviations)[:, None])
        return self._shift + mean * self._scale, whitening / self._scale[:, None]

    def _residuals(self, covariance: Array) -> Array:
        """Return the matrix that turns offsets from the mean into what the conditions leave unexplained."""
        given = self._is_condition
        residuals = np.diag(1.0 * ~given)
        if given.any():
            ridged = covariance + np.diag(RIDGE * np.diag(covariance).clip(0) + self._floor)
            residuals[given] = -np.linalg.solve(ridged[np.ix_(given, given)], covariance[given] * ~given)
            explained = residuals[given] ** 2 * np.diag(covariance)[given, None]
            is_chance = explained * max(4 * CHANCE, self.windows) < CHANCE * np.diag(
                residuals.T @ covariance @ residuals
            )
            residuals[given] *= ~is_chance
        return residuals


def _moments(sums: Array) -> tuple[Array, Array, Array]:
    """Return the count and the mean of each feature, and the covariance, in which what is absent counts as the mean."""
    quantities = len(sums) // 3
    pair_counts = np.tile(sums[:quantities, :quantities], (2, 2))
    totals = np.tile(sums[quantities:, :quantities], 2)
    counts = np.diag(pair_counts)
    mean = np.diag(totals) / counts.clip(1)
    products = sums[quantities:, quantities:] - totals * mean - (totals * mean).T + pair_counts * np.outer(mean, mean)
    return counts, mean, products / np.sqrt(np.outer(counts.clip(1), counts.clip(1)))


def rescaled(state: Gaussian, gains: Array, offsets: Array | float = 0.0) -> Gaussian:
    """Return the state in which gains * features + offsets score as the features did."""
    mean, whitening = arrays_of(state)
    return replace(state, mean=(gains * mean + offsets).tobytes(), whitening=(whitening / gains[:, None]).tobytes())


def reaches_of(state: Gaussian) -> Array:
    """Return how far each feature alone can go until the score is 1."""
    return np.asarray(1 / np.linalg.norm(arrays_of(state)[1], axis=1).clip(1e-100))
