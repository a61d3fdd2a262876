"""Turns a ridge regression on classes into a linear layer whose softmax gives calibrated probabilities.

The regression's own outputs are poor class scores: a rare class never wins, and nor does one that lies between two
others. Linear discriminant analysis (LDA) with the same penalty has neither fault, and its scores are a linear function
of those outputs. It is far too confident, though, because it has seen its examples and takes them to be Gaussian. So we
estimate from the sums how its scores fall on new examples, give them heavy tails, and scale them by the factor that has
the lowest log loss there.
"""

from __future__ import annotations

from math import exp, log, sqrt
from typing import Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.sums.ridge_moments import NOISE, Moments, require_possible
from fog_learning.sums.ridge_solution import IMPOSSIBLE_PRODUCTS, MAX_EXCESS, Solution

ABSENT_SCORE: Final = -30.0
"""The score of a class without examples. The scores of the others add up to 0, so one of them is always higher."""
TAIL_DEGREES: Final = 4
"""The degrees of freedom of Student's t distribution, which the scores are taken to have."""
DOUBT_EXAMPLES: Final = 3
"""With this many examples to a class, the variance of the scores is doubled, because it is only an estimate."""
MIN_RELATIVE_SPREAD: Final = 0.01
"""The least standard deviation of a margin, as a share of its mean. It keeps the scores finite on noiseless data."""
MAX_RIVAL_DISTANCE: Final = 16
"""A class is compared with this many before and after it. With many classes, these are a sample of all pairs."""
MAX_PAIRS: Final = 8192
"""With hundreds of classes the distance shrinks, since each pair costs time and memory."""
MIN_MARGIN, MAX_FACTOR = 0.01, 1e9
BISECTIONS: Final = 48


def class_layer(moments: Moments, solution: Solution) -> tuple[Array, Array]:
    """Return the weight (features, classes) and the bias of the class scores, for standardised features."""
    all_shares = moments.target_mean
    require_possible(all_shares.min() > -NOISE and abs(all_shares.sum() - 1) < MAX_EXCESS, "wrong class counts")
    is_present = all_shares > NOISE
    shares = all_shares[is_present]
    weight = np.zeros_like(solution.weight)
    bias = np.where(is_present, 0.0, ABSENT_SCORE)
    if len(shares) == 1:  # the job has only one class
        return weight, bias

    # Divided by its share, the regression's output for a class measures how much an example resembles that class.
    class_means = moments.cross_covariance[:, is_present].T / shares[:, None]
    resemblance_weight = solution.weight[:, is_present] / shares
    resemblances = class_means @ resemblance_weight
    to_lda = _lda_transform(resemblances, shares)
    lda_weight = resemblance_weight @ to_lda
    seen_means = resemblances @ to_lda
    seen_covariance = lda_weight.T @ moments.covariance @ lda_weight - seen_means.T @ (shares[:, None] * seen_means)

    # An output without the example itself is (output - leverage * target) / (1 - leverage).
    leverage = solution.leverage
    targets = (np.diag(1 / shares) - 1) @ to_lda
    means = (seen_means - leverage * targets) / (1 - leverage)
    covariance = seen_covariance / (1 - leverage) ** 2 * (1 + DOUBT_EXAMPLES * len(shares) / moments.examples)

    # Without its only example, nothing is left of a class. It gets the cautious bias of the examples that were seen,
    # and takes no part in the calibration. `support` is 0 for such a class and 1 from two examples on.
    support = (2 * (shares * moments.examples - 1.5)).clip(0, 1)
    lda_bias = -(support * means.diagonal() + (1 - support) * seen_means.diagonal()) / 2
    factor = _calibration_factor(means + lda_bias, covariance, shares, support)
    present_bias = factor * lda_bias + np.log(shares)
    weight[:, is_present] = factor * (lda_weight - lda_weight.mean(1, keepdims=True))
    bias[is_present] = present_bias - present_bias.mean()
    return weight, bias


def _lda_transform(resemblances: Array, shares: Array) -> Array:
    """Return the matrix that turns an example's resemblances into its scores of LDA.

    The regression divides by the covariance of all examples, and LDA by that within the classes. They differ by the
    covariance of the class means, so Woodbury's identity gives the inverse of (1 - diag(shares) @ resemblances).
    """
    roots = np.sqrt(shares)
    explained, directions = np.linalg.eigh(roots[:, None] * resemblances * roots)
    require_possible(explained[-1] < 1 + MAX_EXCESS, IMPOSSIBLE_PRODUCTS)
    inverse = (directions / np.abs(1 - explained).clip(NOISE)) @ directions.T
    return np.asarray(roots[:, None] * inverse / roots)


def _calibration_factor(means: Array, covariance: Array, shares: Array, support: Array) -> float:
    """Return the factor on the scores with the lowest expected log loss, summed over pairs of classes.

    A margin is the score of an example's own class minus that of a rival.

    Args:
        means: The mean scores of new examples, with a row for each true class.
        covariance: That of the scores within a class.
        shares: The share of each class in the examples.
        support: How much the examples of each class count, from 0 to 1.
    """
    own, rival = _class_pairs(len(shares))
    mean_margins = means[own, own] - means[own, rival]
    variances = covariance[own, own] + covariance[rival, rival] - 2 * covariance[own, rival]
    spreads = np.sqrt(variances.clip(0) + (MIN_RELATIVE_SPREAD * mean_margins) ** 2)
    points, probabilities = _heavy_tailed_points()
    margins = mean_margins[:, None] + spreads[:, None] * points
    prior_margins = np.log(shares[own] / shares[rival])[:, None]

    # The loss is convex in the factor, so we bisect for where it stops falling.
    low, high = log(MIN_MARGIN / (1 + np.abs(mean_margins).max())), log(MAX_FACTOR)
    for _ in range(BISECTIONS):
        middle = (low + high) / 2
        rival_probabilities = np.exp(-np.logaddexp(0, exp(middle) * margins + prior_margins))
        is_falling = (support * shares)[own] @ (rival_probabilities * margins) @ probabilities > 0
        low, high = (middle, high) if is_falling else (low, middle)
    return exp(low)


def _class_pairs(class_count: int) -> tuple[Array, Array]:
    """Return the numbers of the first and of the second class of each pair. A pair occurs in both orders."""
    numbers = np.arange(class_count)
    distances = np.abs(numbers[:, None] - numbers)
    distances = np.minimum(distances, class_count - distances)
    first, second = np.nonzero((distances > 0) & (distances <= min(MAX_RIVAL_DISTANCE, MAX_PAIRS // (2 * class_count))))
    return first, second


def _heavy_tailed_points() -> tuple[Array, Array]:
    """Return points and their probabilities, which stand for Student's t distribution with a variance of 1."""
    steps = np.linspace(-7, 7, 141)
    points = np.sinh(steps)
    probabilities = np.cosh(steps) * (1 + points**2 / TAIL_DEGREES) ** (-(TAIL_DEGREES + 1) / 2)
    return points * sqrt(1 - 2 / TAIL_DEGREES), probabilities / probabilities.sum()
