"""Differential privacy for each node, at a server that is trusted (DP-FedAvg, McMahan et al. 2018)."""

from __future__ import annotations

from collections.abc import Callable
from math import fsum, isfinite, sqrt

import numpy as np

from fog_learning.core.arrays import Array, narrowed, widened
from fog_learning.strategies.base import Arrays, Strategy, Updates


class PrivateMean(Strategy):
    """Clips each update to the L2 norm `clip`, weighs all alike, adds Gaussian noise, and divides by a fixed number.

    A server optimiser or the job's own strategy then gets this mean alone. Buffers stay as they are.

    Args:
        sigma: The noise multiplier.
        expected: The number of updates of a full round. The actual number would tell whether a node took part.
        normal: Draws so many secret standard normal values.
    """

    needs_each_update = True

    def __init__(self, clip: float, sigma: float, expected: int, normal: Callable[[int], Array]) -> None:
        self.clip, self.sigma, self.expected, self._normal = clip, sigma, expected, normal

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        buffers = set(updates.buffers)  # without a strategy's extras, which get noise like the weights
        trained = {name: array for name, array in weights.items() if name not in buffers and array.dtype.kind == "f"}
        total = {name: self.sigma * self.clip * self._normal(array.size).reshape(array.shape) for name, array in trained.items()}
        for update in updates:
            change = {name: widened(update.weights[name]) - array for name, array in trained.items()}
            if isfinite(norm := sqrt(fsum(float(np.vdot(each, each)) for each in change.values()))):
                for name, each in change.items():
                    total[name] += each * (self.clip / max(self.clip, norm))
        return {
            name: narrowed(array + total[name] / self.expected, array.dtype) if name in total else array.copy() for name, array in weights.items()
        }
