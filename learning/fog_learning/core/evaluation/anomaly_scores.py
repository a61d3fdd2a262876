"""Collects the anomaly scores of held-out examples in a histogram, and derives the anomaly threshold from it.

The histograms of several nodes can be added. Among the metrics, `scores/K` counts the scores above `upper_edge(K - 1)`
and up to `upper_edge(K)`. Empty bins are left out.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from typing import Final

from fog_common.runtime.machine import Metrics

MEAN_SCORE: Final = "mean_score"
THRESHOLD: Final = "threshold"
TOO_FEW_EXAMPLES: Final = "threshold/examples"
"""The number of examples behind the threshold. It is recorded if they are too few for the share of false alarms."""
SCORES_PREFIX: Final = "scores/"
BINS_PER_OCTAVE: Final = 16
"""Bins between a score and its double, so each is 4.4 % wide."""
LOWEST_BIN, HIGHEST_BIN = -20 * BINS_PER_OCTAVE, 40 * BINS_PER_OCTAVE
"""The outer bins, which have no bound on their outer side. With these limits, all bins fit into one message."""
_BIN_BY_NAME: Final = {f"{SCORES_PREFIX}{bin_index}": bin_index for bin_index in range(LOWEST_BIN, HIGHEST_BIN + 1)}


def upper_edge(bin_index: int) -> float:
    return math.pow(2.0, bin_index / BINS_PER_OCTAVE)


def _bin_of(score: float) -> int:
    if not score <= upper_edge(HIGHEST_BIN):  # also NaN
        return HIGHEST_BIN
    return math.ceil(BINS_PER_OCTAVE * math.log2(max(score, upper_edge(LOWEST_BIN))))


def scores_partial_result(scores: list[float]) -> Metrics:
    """Return the mean and the histogram of a non-empty list of scores."""
    counts = Counter(map(_bin_of, scores))
    return {
        MEAN_SCORE: sum(scores) / len(scores),
        **{f"{SCORES_PREFIX}{bin_index}": float(counts[bin_index]) for bin_index in sorted(counts)},
    }


def histogram_of(metrics: Metrics) -> Metrics:
    return {name: count for name, count in metrics.items() if name.startswith(SCORES_PREFIX)}


def without_histogram(metrics: Metrics) -> Metrics:
    return {name: value for name, value in metrics.items() if not name.startswith(SCORES_PREFIX)}


def is_histogram_consistent(partial_result: Metrics, examples: float) -> bool:
    """Whether the histogram in another node's evaluation is valid.

    It must count each example in one bin, and be present exactly if the mean score is.
    """
    histogram = histogram_of(partial_result)
    if MEAN_SCORE not in partial_result:
        return not histogram
    bins_are_valid = all(name in _BIN_BY_NAME and 0 < count <= examples for name, count in histogram.items())
    # `not … < 0` lets a NaN mean pass, since NaN scores are counted too, in the highest bin.
    return bins_are_valid and math.fsum(histogram.values()) == examples and not partial_result[MEAN_SCORE] < 0


def sum_histograms(partial_results: Iterable[Metrics]) -> Metrics:
    """Add up the histograms of several partial evaluation results."""
    total: Metrics = {}
    for partial_result in partial_results:
        for name, count in histogram_of(partial_result).items():
            total[name] = total.get(name, 0.0) + count
    return total


def count_above(metrics: Metrics, threshold: float) -> float:
    """Return how many scores in an evaluation's histogram exceed a threshold that `with_threshold` has chosen."""
    return math.fsum(
        count for name, count in metrics.items() if name in _BIN_BY_NAME and upper_edge(_BIN_BY_NAME[name]) > threshold
    )


def with_threshold(metrics: Metrics, false_alarm_share: float) -> Metrics:
    """Return an evaluation's metrics with its histogram, if it has one, replaced by the threshold.

    A new example that is like the n held-out ones exceeds their k-th highest score with probability k / (n + 1). The
    threshold is the upper edge of that score's bin, for the largest k that keeps this within `false_alarm_share`. If
    there are too few examples for any k, the highest score is used. No threshold is added if the score lies in
    HIGHEST_BIN, which has no upper bound.
    """
    bins = sorted(
        ((_BIN_BY_NAME[name], count) for name, count in metrics.items() if name in _BIN_BY_NAME), reverse=True
    )
    example_count = math.fsum(count for _, count in bins)
    rank = math.floor(round(false_alarm_share * (example_count + 1), 9))  # rounding removes floating-point error
    other_metrics = without_histogram(metrics)
    count_so_far = 0.0
    for bin_index, count in bins:
        count_so_far += count
        if count_so_far >= rank:
            if bin_index == HIGHEST_BIN:
                break
            shortage = {} if rank else {TOO_FEW_EXAMPLES: example_count}
            return {**other_metrics, THRESHOLD: upper_edge(bin_index), **shortage}
    return other_metrics
