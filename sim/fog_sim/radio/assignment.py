"""Exact assignments of nodes to resource blocks, each node and each block at most once. Pure; matrices are nodes x blocks."""

from __future__ import annotations

from bisect import bisect_left

import numpy as np

from fog_common.errors import ConfigError
from fog_learning.protocols.offload.movement.problem import Floats

Pairs = list[tuple[int, int]]
"""(node, block), as row and column."""


def most_worth(worth: Floats) -> Pairs:
    """The pairs with the largest sum; those of worth 0 are left out. No worth is negative. ConfigError without scipy."""
    try:
        from scipy.optimize import linear_sum_assignment
    except ModuleNotFoundError:
        raise ConfigError("cell.scheduler: scipy solves the assignment of blocks, and is not installed; install it") from None
    return [(int(node), int(block)) for node, block in zip(*linear_sum_assignment(worth, maximize=True), strict=True) if worth[node, block] > 0]


def soonest(seconds: Floats) -> Pairs:
    """As many pairs of finite seconds as there can be; of all such sets one whose slowest is fastest, and of these the least sum."""
    limits = np.unique(seconds[np.isfinite(seconds)])
    if not len(limits):
        return []

    def count(limit: float) -> int:
        return len(most_worth((seconds <= limit).astype(np.float64)))

    slowest = limits[bisect_left(limits, count(limits[-1]), key=count)]
    return most_worth(np.where(seconds <= slowest, min(seconds.shape) + 1 - seconds / slowest, 0.0))
