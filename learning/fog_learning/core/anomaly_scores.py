"""The anomaly scores of held-out examples as a histogram, which adds up over nodes, and the threshold that follows from it. Pure.

Among the numbers of an evaluation, `scores/K` counts the scores above `upper_edge(K - 1)` and up to `upper_edge(K)`. Empty bins are left out.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from typing import Final

from fog_common.runtime.machine import Numbers

MEAN_SCORE: Final = "mean_score"
THRESHOLD: Final = "threshold"
SCORES: Final = "scores/"
PER_OCTAVE: Final = 16
"""Bins between a score and its double, so each is 4.4 % wide."""
LOWEST, HIGHEST = -20 * PER_OCTAVE, 40 * PER_OCTAVE
"""The outer bins, which have no bound on their outer side. All bins together fit into fog_common.wire.types.FEW numbers."""
_BINS: Final = {f"{SCORES}{number}": number for number in range(LOWEST, HIGHEST + 1)}


def upper_edge(number: int) -> float:
    return math.pow(2.0, number / PER_OCTAVE)


def _bin(score: float) -> int:
    if not score <= upper_edge(HIGHEST):  # also NaN
        return HIGHEST
    return math.ceil(PER_OCTAVE * math.log2(max(score, upper_edge(LOWEST))))


def scores_part(scores: list[float]) -> Numbers:
    """The mean and the histogram of at least one score."""
    counts = Counter(map(_bin, scores))
    return {MEAN_SCORE: sum(scores) / len(scores), **{f"{SCORES}{number}": float(counts[number]) for number in sorted(counts)}}


def histogram_of(numbers: Numbers) -> Numbers:
    return {name: count for name, count in numbers.items() if name.startswith(SCORES)}


def without_histogram(numbers: Numbers) -> Numbers:
    return {name: value for name, value in numbers.items() if not name.startswith(SCORES)}


def counts_each_once(part: Numbers, examples: float) -> bool:
    """Whether another node's evaluation has neither a mean score nor a histogram, or both, with each of its examples in one bin."""
    histogram = histogram_of(part)
    if MEAN_SCORE not in part:
        return not histogram
    known = all(name in _BINS and 0 < count <= examples for name, count in histogram.items())
    return known and math.fsum(histogram.values()) == examples and not part[MEAN_SCORE] < 0


def summed(parts: Iterable[Numbers]) -> Numbers:
    """The histogram of the examples of all parts."""
    total: Numbers = {}
    for part in parts:
        for name, count in histogram_of(part).items():
            total[name] = total.get(name, 0.0) + count
    return total


def with_threshold(numbers: Numbers, false_alarms: float) -> Numbers:
    """The numbers of an evaluation with THRESHOLD in place of its histogram, if it has one.

    A new example that is like the n held-out ones exceeds their k-th highest score with probability k / (n + 1). The threshold is the upper edge of
    that score's bin, for the largest k that keeps this within `false_alarms`, or for the highest score if the examples are too few for any.
    """
    bins = sorted(((_BINS[name], count) for name, count in numbers.items() if name in _BINS), reverse=True)
    rank, rest = math.floor(round(false_alarms * (math.fsum(count for _, count in bins) + 1), 9)), without_histogram(numbers)
    above = 0.0
    for number, count in bins:
        above += count
        if above >= rank:
            return rest if number == HIGHEST else {**rest, THRESHOLD: upper_edge(number)}
    return rest
