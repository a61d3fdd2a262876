"""Tests of the paper's theorems against simulation and numerical minima."""

from __future__ import annotations

from math import comb

import numpy as np
import pytest
from scipy.optimize import minimize

from fog_common.errors import ConfigError
from fog_lab.papers.network_aware.theorems import random_links, simulate_mean_wait, simulate_saving
from fog_learning.protocols.offload.movement.theory import (
    capacity_for_wait,
    expected_overloads,
    fractions_with_server,
    offloading_value,
)


@pytest.mark.parametrize(("rate", "wait"), [(10.0, 1.0), (6.0, 0.5), (40.0, 0.1)])
def test_theorem_2_keeps_the_mean_wait_below_the_limit(rate: float, wait: float) -> None:
    capacity = float(capacity_for_wait(rate, wait))
    at_capacity, error = simulate_mean_wait(rate, capacity, seed=1)
    assert abs(at_capacity - wait) < 4 * error
    rounded_wait, error = simulate_mean_wait(rate, np.floor(capacity), seed=2)
    assert rounded_wait + 4 * error < wait


def test_theorem_4_is_the_least_cost() -> None:
    n, points, c, server, transfer, gamma = 5, 60.0, 0.8, 0.2, 0.1, 300.0

    def cost(shares: np.ndarray) -> float:
        sent, discarded = shares
        kept = 1 - sent - discarded
        if min(sent, kept) <= 0:
            return np.inf
        local = n * kept * points * c + n * gamma / np.sqrt(kept * points)
        return float(local + n * sent * points * (server + transfer) + gamma / np.sqrt(sent * n * points))

    best = minimize(cost, (0.3, 0.3), method="Nelder-Mead", options={"xatol": 1e-10, "fatol": 1e-12, "maxiter": 2000})
    assert fractions_with_server(n, points, c, server, transfer, gamma) == pytest.approx(best.x, abs=1e-6)
    with pytest.raises(ConfigError, match="too few"):
        fractions_with_server(n, 10, c, server, transfer, gamma)


@pytest.mark.parametrize("density", [0.05, 0.3])
def test_theorem_5_matches_the_simulated_saving(density: float) -> None:
    links = random_links(60, density, seed=5)
    degrees = np.bincount(links[:, 0], minlength=60)
    assert len(set(degrees)) > 5
    saved, error = simulate_saving(links, 60, largest_cost=3.0, seed=6)
    assert abs(saved - offloading_value(degrees, 3.0)) < 4 * error


@pytest.mark.parametrize("k", [1, 2, 7, 20])
def test_theorem_5_equals_the_sum_in_the_paper(k: int) -> None:
    terms = sum(comb(k, i) * (-1) ** i * (k + 3) / ((i + 2) * (i + 3)) for i in range(k))
    assert offloading_value([k], 1) == pytest.approx(1 / 2 - (-1) ** k / (k + 2) - terms)


def test_theorem_6_predicts_the_overloads_of_a_ring_and_a_star() -> None:
    ring = [(i, (i + step) % 6) for i in range(6) for step in (1, 5)]
    assert expected_overloads(6, ring, 10, [5, 9, 11, 20]) == pytest.approx(3)  # each node gets 10
    star = [(0, i) for i in range(1, 4)] + [(i, 0) for i in range(1, 4)]
    # the centre gets 10 (1/4 + 3/2), each leaf 10 (1/2 + 1/4)
    assert expected_overloads(4, star, 10, [7, 16, 18]) == pytest.approx(2 / 3 + 3 / 3)
