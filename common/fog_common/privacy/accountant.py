"""Converts between noise and ε, by Rényi differential privacy (RDP) over the orders 2 to 256.

The RDP of a Poisson-sampled Gaussian step follows Mironov, Talwar and Zhang 2019. Its conversion to (ε, δ) follows
Canonne, Kamath and Steinke 2020, Proposition 12. This module imports no numerical library, so that the daemon on each
node can use it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from functools import lru_cache
from math import exp, fsum, inf, lgamma, log, log1p, sqrt
from typing import Final, NamedTuple

ORDERS: Final = range(2, 257)


class Charge(NamedTuple):
    """A number of steps that each sample rows at `sample_rate` and add noise of `sigma` times the clipping norm."""

    sigma: float
    sample_rate: float
    steps: int


@lru_cache(maxsize=4096)
def step_rdp(sigma: float, sample_rate: float, order: int) -> float:
    """Return the RDP of one step at this order. `sigma` is the noise multiplier."""
    if sample_rate >= 1.0:
        return order / (2 * sigma**2)
    # The logarithms of the terms of a binomial sum, which are added up by log-sum-exp.
    terms = [
        lgamma(order + 1)
        - lgamma(k + 1)
        - lgamma(order - k + 1)
        + k * log(sample_rate)
        + (order - k) * log1p(-sample_rate)
        + (k * k - k) / (2 * sigma**2)
        for k in range(order + 1)
    ]
    largest = max(terms)
    return max(0.0, largest + log(fsum(exp(term - largest) for term in terms))) / (order - 1)


def compute_epsilon(charges: Iterable[Charge], delta: float) -> float:
    """Return the ε of all these steps together."""
    steps: Counter[tuple[float, float]] = Counter()
    for charge in charges:
        steps[charge.sigma, charge.sample_rate] += charge.steps
    if not steps.total():
        return 0.0
    epsilon = inf
    for order in ORDERS:
        rdp = fsum(count * step_rdp(sigma, sample_rate, order) for (sigma, sample_rate), count in steps.items())
        lower_bound = rdp + log1p(-1 / order) - log(order) / (order - 1)
        # The ε of this order is `lower_bound` plus a positive term for δ. The bound only grows with the order.
        if lower_bound > epsilon:
            break
        epsilon = min(epsilon, lower_bound - log(delta) / (order - 1))
    return max(0.0, epsilon)


@lru_cache(maxsize=256)
def noise_multiplier(
    target_epsilon: float, delta: float, sample_rate: float, steps: int, other_charges: tuple[Charge, ...] = ()
) -> float:
    """Return the smallest σ, to six digits, that keeps `steps` steps and `other_charges` within the target (ε, δ)."""
    low, high = 1e-3, 1e9
    while high > low * (1 + 1e-6):
        # Bisect on a log scale. Approach from below, where ε needs few orders and is cheap to compute.
        middle = sqrt(low * high) if high < 1e9 else min(4 * low, sqrt(low * high))
        if compute_epsilon([Charge(middle, sample_rate, steps), *other_charges], delta) <= target_epsilon:
            high = middle
        else:
            low = middle
    return high
