"""Checks the sums of `ridge`, which come from other nodes, and turns them into means and covariances."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import numpy as np

from fog_common.disclosure import public
from fog_common.errors import OpError
from fog_learning.array_type import Array
from fog_learning.strategies.base import Arrays
from fog_learning.sums.base import symmetric_matrix

SUM_SCALE: Final = 2.0**8
"""All sums are sent multiplied by this. Secure aggregation then resolves their means to 2^-36, and cuts them only at
2^26, which is a node whose examples lie 8192 standard deviations out.
"""
NOISE: Final = 1e-9
"""A bound on the error of a mean, which the rounding of secure aggregation stays below with thousands of nodes."""
MIN_VARIANCE: Final = 100 * NOISE
MIN_RELATIVE_DEVIATION: Final = 1e-4
"""A feature that varies by less than this share of its mean counts as constant, because it is served in float32."""
MAX_MEAN: Final = 1e30
BETWEEN_CLASSES_DISCOUNT: Final = 0.9
"""The share of the variance between the classes that a scale leaves out. The rest keeps it above 0."""

Scaling = Literal["each", "within_classes", "common"]
"""What standardises the features: the deviation of each, that within the classes, or one deviation for all.

The penalty weighs most on the features with a large scale. Within the classes, it spares those that tell them apart.
"""


class Moments(NamedTuple):
    """The statistics of all examples. A standardised feature is (feature - mean) * inverse_scale."""

    examples: float
    """The effective number of examples, which is below their number if they have different weights."""
    mean: Array
    inverse_scale: Array
    """It is 0 for a constant feature."""
    covariance: Array
    """Between the standardised features."""
    cross_covariance: Array
    """Between the standardised features and the targets, with the shape (features, outputs)."""
    target_mean: Array
    target_variance: Array
    tolerance: float
    """How far rounding can have moved an eigenvalue of `covariance`."""


def moments_of(sums: Arrays, examples: float, scaling: Scaling) -> Moments:
    """Return the moments of the total over all nodes, or raise OpError.

    Args:
        sums: As `Ridge.extras` lays them out.
        examples: The number of examples that the nodes have, including those that they left out.
        scaling: How the features are standardised.
    """
    limit = MAX_MEAN * SUM_SCALE * examples
    require_possible(all(-limit <= total.min() <= total.max() <= limit for total in sums.values()), "a huge value")
    total_weight, squared_weights = float(sums["w"][0]), float(sums["ww"][0])
    require_possible(min(total_weight, squared_weights) > NOISE, "a wrong number of examples")
    count = total_weight**2 / squared_weights / SUM_SCALE
    require_possible(0.99 < count < 1.01 * examples, "a wrong number of examples")

    mean, target_mean = sums["x"] / total_weight, sums["y"] / total_weight
    covariance = symmetric_matrix(sums["xx"], len(mean))
    covariance /= total_weight
    covariance -= np.outer(mean, mean)
    variance = covariance.diagonal().copy()
    target_variance = sums["yy"] / total_weight - target_mean**2
    require_possible((variance > -_constant_variance(mean)).all(), "a negative variance")
    require_possible((target_variance > -_constant_variance(target_mean)).all(), "a negative variance")

    cross_covariance = sums["xy"] / total_weight - np.outer(mean, target_mean)
    inverse_scale = _inverse_scale(mean, variance, _squared_scale(scaling, variance, cross_covariance, target_mean))
    covariance *= inverse_scale
    covariance *= inverse_scale[:, None]
    cross_covariance *= inverse_scale[:, None]
    tolerance = NOISE * (1 + float((1 + mean**2) @ inverse_scale**2))
    return Moments(
        max(count, 1),
        mean,
        inverse_scale,
        covariance,
        cross_covariance,
        target_mean,
        target_variance.clip(0),
        tolerance,
    )


def require_possible(is_possible: bool | np.bool_, finding: str) -> None:
    """Raise OpError unless the sums have a property that those of any real examples have."""
    if not is_possible:
        raise OpError(
            public(
                f"the nodes' sums hold {finding}, so no model can be fitted; look for extreme values in the data "
                "with `fogctl data stats`, or leave out a node that may be faulty with `nodes.select`"
            )
        )


def _constant_variance(mean: Array) -> Array:
    """Return the variance up to which a value with this mean counts as constant."""
    return np.asarray(MIN_VARIANCE + (MIN_RELATIVE_DEVIATION * mean) ** 2)


def _squared_scale(scaling: Scaling, variance: Array, cross_covariance: Array, target_mean: Array) -> Array:
    if scaling == "common":
        return np.full_like(variance, variance.mean())
    if scaling == "each":
        return variance
    is_present = target_mean > NOISE
    between_classes = cross_covariance[:, is_present] ** 2 @ (1 / target_mean[is_present])
    return np.asarray(variance - BETWEEN_CLASSES_DISCOUNT * np.minimum(between_classes, variance))


def _inverse_scale(mean: Array, variance: Array, squared_scale: Array) -> Array:
    threshold = _constant_variance(mean)
    # A feature fades in between the threshold and twice that, so that rounding cannot switch it on or off.
    share = (variance / threshold - 1).clip(0, 1)
    return np.asarray(share / np.sqrt(np.maximum(squared_scale, threshold)))
