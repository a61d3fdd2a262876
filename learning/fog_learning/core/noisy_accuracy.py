"""The part of an evaluation under differential privacy (ADR 76), and the accuracy and error bar that follow from it. Pure.

A node releases one noisy number: the count of its right answers, which moves by at most 1 if a held-out row is removed or replaced. The part holds two
means over `examples`, so that it is pooled like any other in `evaluation_sums`.
"""

from __future__ import annotations

from math import sqrt
from typing import Final

from fog_common.privacy.error_bar import ERROR_BAR
from fog_common.runtime.machine import Metrics

ACCURACY: Final = "noisy/accuracy"
"""It may lie outside 0 to 1, because clamping it on each node would bias the mean of the nodes."""
VARIANCE: Final = "noisy/variance"
"""Of the noise in the count of right answers, divided by the examples."""
Z_95: Final = 1.959964
MAX_DEVIATIONS: Final = 10.0
"""No draw of the noise is this large."""
MAX_VARIANCE: Final = 1e18


def noisy_partial_result(correct: int, examples: int, sigma: float, noise: float) -> Metrics:
    """Return what may leave a node. noise: a secret draw from the standard normal distribution."""
    count = correct + round(sigma * noise)  # whole numbers, so that the last bits of a float tell nothing
    variance = sigma**2 + 1 / 12  # the rounding adds a little
    return {"examples": float(examples), ACCURACY: count / examples, VARIANCE: variance / examples}


def is_noisy(partial_result: Metrics) -> bool:
    return ACCURACY in partial_result or VARIANCE in partial_result


def is_valid_noisy_result(partial_result: Metrics) -> bool:
    """Return whether another node's noisy part can be a true one."""
    if partial_result.keys() != {"examples", ACCURACY, VARIANCE} or not (
        1 <= partial_result["examples"] <= 2**32 and 0 < partial_result[VARIANCE] <= MAX_VARIANCE
    ):
        return False
    slack = MAX_DEVIATIONS * _standard_deviation(partial_result)
    return -slack <= partial_result[ACCURACY] <= 1 + slack


def noisy_metrics(partial_result: Metrics) -> Metrics:
    """Return the accuracy and its error bar for the record of a round. part: a credible one."""
    return {
        "accuracy": min(1.0, max(0.0, partial_result[ACCURACY])),
        ERROR_BAR: min(1.0, Z_95 * _standard_deviation(partial_result)),
    }


def _standard_deviation(partial_result: Metrics) -> float:
    return sqrt(partial_result[VARIANCE] / partial_result["examples"])
