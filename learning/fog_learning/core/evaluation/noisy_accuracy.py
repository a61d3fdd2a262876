"""Federated evaluation under differential privacy: a node's noisy result, and the accuracy with its error bar.

A node releases one noisy number, the count of its correct answers, which changes by at most 1 if a held-out example is
removed or replaced. Its partial result (its part of the evaluation) holds that count and the variance of its noise,
each divided by `examples`, so the results of all nodes can be pooled by a weighted mean, like any other metric.
"""

from __future__ import annotations

from math import sqrt
from typing import Final

from fog_common.privacy.error_bar import ERROR_BAR
from fog_common.runtime.machine import Metrics

ACCURACY: Final = "noisy/accuracy"
"""The key of the noisy accuracy. It may lie outside 0 to 1, because clamping it on each node would bias the mean."""
VARIANCE: Final = "noisy/variance"
"""The key of the variance of the noise in the count of correct answers, divided by the number of examples."""
Z_95: Final = 1.959964
"""The half width of a 95 % confidence interval, in standard deviations."""
MAX_DEVIATIONS: Final = 10.0
"""A bound, in standard deviations, that no draw of the noise reaches in practice."""
MAX_VARIANCE: Final = 1e18
"""The largest value of VARIANCE that is accepted from another node."""


def noisy_partial_result(correct: int, examples: int, sigma: float, noise: float) -> Metrics:
    """Return the result that may leave a node.

    `sigma` is the standard deviation of the noise, and `noise` a secret draw from the standard normal distribution.
    """
    count = correct + round(sigma * noise)  # an integer, so that a float's last bits reveal nothing
    variance = sigma**2 + 1 / 12  # 1/12 is the variance of the rounding error
    return {"examples": float(examples), ACCURACY: count / examples, VARIANCE: variance / examples}


def is_noisy(partial_result: Metrics) -> bool:
    return ACCURACY in partial_result or VARIANCE in partial_result


def is_valid_noisy_result(partial_result: Metrics) -> bool:
    """Whether another node's noisy result is well formed and within the range that the noise allows."""
    if partial_result.keys() != {"examples", ACCURACY, VARIANCE}:
        return False
    if not (1 <= partial_result["examples"] <= 2**32 and 0 < partial_result[VARIANCE] <= MAX_VARIANCE):
        return False
    slack = MAX_DEVIATIONS * _standard_deviation(partial_result)
    return -slack <= partial_result[ACCURACY] <= 1 + slack


def noisy_metrics(partial_result: Metrics) -> Metrics:
    """Return the accuracy and its 95 % error bar for a round's record. The result must be a valid one."""
    return {
        "accuracy": min(1.0, max(0.0, partial_result[ACCURACY])),
        ERROR_BAR: min(1.0, Z_95 * _standard_deviation(partial_result)),
    }


def _standard_deviation(partial_result: Metrics) -> float:
    return sqrt(partial_result[VARIANCE] / partial_result["examples"])
