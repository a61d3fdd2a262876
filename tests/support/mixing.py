"""Reference formulas for tests of average consensus, in which nodes repeatedly average with their neighbours.

W is the mixing matrix. Node j starts with a value w_j, a mass m_j (its weight in the mean) and y_j = m_j w_j. Each
iteration multiplies the vectors y and m by W, and node i estimates the mean as y_i / m_i.
"""

from __future__ import annotations

import math

from fog_learning.protocols.consensus.graphs import MixingWeights


def error_bound(eigenvalue: float, iterations: int, spread: float, share: float = 1.0) -> float:
    """Return an upper bound on |y_i / m_i - mean| after k `iterations`, for any node i.

    It follows from y_i - m_i mean = sum_j (W^k)_ij (y_j(0) - m_j(0) mean), where the terms in brackets sum to 0.

    Args:
        eigenvalue: The second largest absolute eigenvalue of W.
        spread: The initial disagreement, sqrt(sum_j m_j(0)^2 |w_j - mean|^2). For an unweighted mean, all m are 1.
        share: The mass m_i after the iterations.
    """
    return float(eigenvalue**iterations * spread / share)


def mixing_matrix(weights: MixingWeights, iterations: int) -> list[list[float]]:
    """Return W to the power `iterations`. Row i holds the weight of each node's input in node i's final value."""
    n = len(weights)
    rows = [[1.0 if i == j else 0.0 for j in range(n)] for i in range(n)]
    for _ in range(iterations):
        rows = [[math.fsum(w * rows[k][j] for k, w in row.items()) for j in range(n)] for row in weights]
    return rows
