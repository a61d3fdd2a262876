"""Simulate training data that arrives over time, by deciding in which interval each row arrives.

This is done for each slot, and the result is the same on every run of a job. In the job's `Arrivals` settings,
`intervals` is the number of time steps, `part` is the fraction of the rows that arrives over all of them on average,
and `rate` is the distribution of the count per interval.
"""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np

from fog_learning.data.random_streams import stream
from fog_learning.job.sections import Arrivals

Rows: TypeAlias = np.ndarray[Any, Any]


def arrival_counts(rows: int, arrivals: Arrivals, seed: int, slot: int) -> Rows:
    """Return how many of the slot's rows arrive in each interval. Rows arrive only once, so they may run out early."""
    rng = stream("arrivals", seed, slot)  # a random generator that is seeded by these values
    mean = rows * arrivals.part / arrivals.intervals
    if arrivals.rate == "uniform":  # between 0 and about twice the mean
        counts = np.floor(rng.random_sample(arrivals.intervals) * (2.0 * mean + 1.0))
    elif arrivals.rate == "poisson":
        counts = rng.poisson(mean, arrivals.intervals).astype(float)
    else:  # a steady rate; 1e-9 keeps a floating-point error from rounding a whole number down
        counts = np.diff(np.floor(np.arange(arrivals.intervals + 1) * mean + 1e-9))
    return np.diff(np.minimum(np.cumsum(counts), rows), prepend=0).astype(np.int64)


def arriving_rows(rows: int, arrivals: Arrivals, seed: int, slot: int, first: int, last: int) -> tuple[Rows, Rows]:
    """Return the rows that arrive in the intervals `first` to `last`, and the interval of each, both as int64.

    Intervals are counted from 1, and `last` is included.
    """
    arrived_so_far = np.concatenate([[0], np.cumsum(arrival_counts(rows, arrivals, seed, slot))])
    last = min(last, arrivals.intervals)
    if first > last:
        return np.empty(0, np.int64), np.empty(0, np.int64)
    arrival_order = stream("arriving rows", seed, slot).permutation(rows)
    row_indices = arrival_order[arrived_so_far[first - 1] : arrived_so_far[last]]
    interval_of_row = np.repeat(np.arange(first, last + 1), np.diff(arrived_so_far[first - 1 : last + 1]))
    return row_indices.astype(np.int64), interval_of_row
