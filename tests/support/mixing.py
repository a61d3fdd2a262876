"""What `iterations` of a consensus do to its inputs, by plain formulas: the reference of the tests."""

from __future__ import annotations

import math

from fog_learning.protocols.tree.graphs import MixingWeights


def error_bound(eigenvalue: float, iterations: int, spread: float, share: float = 1.0) -> float:
    """Upper bound of |y_i/m_i - mean| after `iterations`, for every node i.

    spread: sqrt(sum_j m_j(0)^2 |w_j - mean|^2), the disagreement before the first turn (plain mean: all m = 1); share: m_i
    after the turns. It follows from y_i - m_i mean = sum_j (W^k)_ij (y_j(0) - m_j(0) mean), whose parts sum to 0.
    """
    return float(eigenvalue**iterations * spread / share)


def mixing_matrix(weights: MixingWeights, iterations: int) -> list[list[float]]:
    """W^turns as n rows of n numbers: the weight of each input in each node's value after the turns."""
    n = len(weights)
    rows = [[1.0 if i == j else 0.0 for j in range(n)] for i in range(n)]
    for _ in range(iterations):
        rows = [[math.fsum(w * rows[k][j] for k, w in row.items()) for j in range(n)] for row in weights]
    return rows
