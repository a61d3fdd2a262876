"""Solves a ridge regression from moments, and chooses its penalty by generalised cross-validation (GCV).

An example's leverage is the share of its own target in what the fit predicts for it. Dividing its error by
(1 - leverage) gives the error of a fit without it. GCV takes the mean leverage for all examples, which needs only sums.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from fog_learning.array_type import Array
from fog_learning.sums.ridge_moments import NOISE, Moments, require_possible

MIN_PENALTY: Final = 1e-6
PENALTY_COUNT: Final = 80
MAX_LEVERAGE: Final = 1 - 1e-6
MAX_EXCESS: Final = 0.01
"""The share by which rounding may let a fit explain more than all of a target's variance."""
IMPOSSIBLE_PRODUCTS: Final = "products that contradict each other"


class Solution(NamedTuple):
    weight: Array
    """For standardised features, with the shape (features, outputs)."""
    leverage: float
    """The mean over the examples."""
    error: float
    """The estimated squared error on new examples, summed over the outputs."""


def solve_ridge(moments: Moments) -> Solution:
    """Return the regression of the targets on the standardised features. Raise OpError if no examples fit the sums."""
    variances, directions = np.linalg.eigh(moments.covariance)
    require_possible(variances[0] > -moments.tolerance, IMPOSSIBLE_PRODUCTS)
    # A negative variance is rounding. Its size, unlike 0, damps the rounding of the cross covariance along with it.
    variances = np.abs(variances)
    cross = directions.T @ moments.cross_covariance
    penalties = _candidate_penalties(variances, moments.examples)
    explained = (1 / (variances + penalties[0])) @ cross**2
    max_explained = (1 + MAX_EXCESS) * moments.target_variance + moments.tolerance * (1 + moments.target_mean**2)
    require_possible((explained <= max_explained).all(), IMPOSSIBLE_PRODUCTS)

    errors = np.array([_held_out_error(moments, variances, cross, penalty) for penalty in penalties])
    # The candidates are averaged by their likelihood. Taking the best would jump when two are nearly as good.
    likelihoods = (errors.min() / errors) ** (moments.examples / 2)
    penalty = float(np.exp(np.average(np.log(penalties), weights=likelihoods)))
    weight = directions @ (cross / (variances + penalty)[:, None])
    error = _held_out_error(moments, variances, cross, penalty)
    return Solution(weight, _leverage(variances, penalty, moments.examples), error)


def _candidate_penalties(variances: Array, count: float) -> Array:
    """Return penalties from almost none to one that leaves almost only the mean.

    With fewer examples than features, a tiny penalty fits them exactly, and GCV would divide rounding by rounding. So
    the smallest grows as the examples get fewer.
    """
    total_variance = max(float(variances.sum()), 1.0)
    return np.geomspace(MIN_PENALTY + 0.1 * total_variance / count**2, 100 * total_variance, PENALTY_COUNT)


def _held_out_error(moments: Moments, variances: Array, cross: Array, penalty: float) -> float:
    """Return GCV's estimate of the squared error on new examples, summed over the outputs."""
    explained = ((variances + 2 * penalty) / (variances + penalty) ** 2) @ cross**2
    residual = float(((moments.target_variance - explained).clip(0) + NOISE).sum())
    return residual / (1 - _leverage(variances, penalty, moments.examples)) ** 2


def _leverage(variances: Array, penalty: float, count: float) -> float:
    fitted_parameters = 1 + float((variances / (variances + penalty)).sum())  # the bias counts as one
    return min(fitted_parameters / count, MAX_LEVERAGE)
