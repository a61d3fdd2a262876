"""Rows that arrive during a job: some arrive in each interval, and none arrives twice."""

from __future__ import annotations

import numpy as np
import pytest

from fog_learning.data.splits.arrivals import arrival_counts, arriving_rows
from fog_learning.job.sections import Arrivals


@pytest.mark.parametrize("rate", ["steady", "uniform", "poisson"])
@pytest.mark.parametrize(("rows", "intervals"), [(1000, 10), (7, 20), (600, 100)])
def test_each_row_arrives_once(rate: str, rows: int, intervals: int):
    arrive = Arrivals(intervals, rate)  # type: ignore[arg-type]
    counts = arrival_counts(rows, arrive, 3, 1)
    row, interval = arriving_rows(rows, arrive, 3, 1, 1, intervals)
    assert len(set(row.tolist())) == len(row) == counts.sum() <= rows
    assert set(row.tolist()) <= set(range(rows))
    assert np.bincount(interval, minlength=intervals + 1)[1:].tolist() == counts.tolist()
    parts = [arriving_rows(rows, arrive, 3, 1, first, first + 4)[0] for first in range(1, intervals + 1, 5)]
    assert np.concatenate(parts).tolist() == row.tolist()


def test_arrival_counts_follow_the_configured_distribution():
    assert arrival_counts(1000, Arrivals(10, "steady"), 0, 0).tolist() == [100] * 10
    assert arrival_counts(1000, Arrivals(10, "steady", part=0.5), 0, 0).tolist() == [50] * 10
    uniform = np.concatenate(
        [arrival_counts(10**6, Arrivals(1000, "uniform", part=0.5), 1, slot)[:900] for slot in range(5)]
    )
    assert uniform.min() >= 0 and uniform.max() <= 1000
    assert abs(uniform.mean() - 500) < 4 * uniform.std() / len(uniform) ** 0.5
    assert abs(uniform.std() - 1000 / 12**0.5) < 15
    poisson = np.concatenate(
        [arrival_counts(10**6, Arrivals(1000, "poisson", part=0.5), 1, slot)[:900] for slot in range(5)]
    )
    assert abs(poisson.mean() - 500) < 4 * poisson.std() / len(poisson) ** 0.5
    assert abs(poisson.std() - 500**0.5) < 1


def test_arrival_order_differs_between_slots_and_between_seeds():
    arrive = Arrivals(10)
    assert arriving_rows(100, arrive, 1, 0, 1, 10)[0].tolist() != arriving_rows(100, arrive, 1, 1, 1, 10)[0].tolist()
    assert arriving_rows(100, arrive, 1, 0, 1, 10)[0].tolist() != arriving_rows(100, arrive, 2, 0, 1, 10)[0].tolist()
