"""Which training rows of a slot arrive in which interval: a function of the job, the same on every run."""

from __future__ import annotations

from typing import Any

import numpy as np

from fog_learning.data.random_streams import stream
from fog_learning.job.sections import Arrivals

Rows = np.ndarray[Any, Any]


def arrival_counts(rows: int, arrive: Arrivals, seed: int, slot: int) -> Rows:
    """int64 (intervals,): how many of the slot's rows arrive in each interval; none arrives twice, so that the last intervals may have fewer."""
    draws, mean = stream("arrivals", seed, slot), rows * arrive.part / arrive.intervals
    if arrive.rate == "uniform":
        drawn = np.floor(draws.random_sample(arrive.intervals) * (2.0 * mean + 1.0))
    elif arrive.rate == "poisson":
        drawn = draws.poisson(mean, arrive.intervals)
    else:
        drawn = np.diff(np.floor(np.arange(arrive.intervals + 1) * mean + 1e-9))
    return np.diff(np.minimum(np.cumsum(drawn), rows), prepend=0).astype(np.int64)


def arriving_rows(rows: int, arrive: Arrivals, seed: int, slot: int, first: int, last: int) -> tuple[Rows, Rows]:
    """(numbers of the rows that arrive in the intervals first … last, counted from 1; the interval of each), both int64."""
    ends = np.concatenate([[0], np.cumsum(arrival_counts(rows, arrive, seed, slot))])
    last = min(last, arrive.intervals)
    if first > last:
        return np.empty(0, np.int64), np.empty(0, np.int64)
    order = stream("arriving rows", seed, slot).permutation(rows)[ends[first - 1] : ends[last]]
    return order.astype(np.int64), np.repeat(np.arange(first, last + 1), np.diff(ends[first - 1 : last + 1]))
