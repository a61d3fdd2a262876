"""Aggregation with client-level differential privacy, at a trusted server (DP-FedAvg, McMahan et al. 2018)."""

from __future__ import annotations

from collections.abc import Callable
from math import fsum, isfinite, sqrt

import numpy as np

from fog_learning.core.arrays import Array, cast_to, to_float64
from fog_learning.strategies.base import Arrays, Strategy, Updates


class PrivateMean(Strategy):
    """Clips each update to the L2 norm `clip`, weighs all alike, adds Gaussian noise, and divides by a fixed number.

    A server optimiser or the job's custom strategy then sees only this mean. Buffers, the tensors that no optimiser
    trains, stay as they are.

    Args:
        sigma: The noise multiplier.
        expected_updates: The number of updates in a full round. The actual number would reveal whether a node took
            part.
        draw_normal: Returns the given number of secret standard normal values.
    """

    needs_each_update = True  # `aggregate` reads the individual updates, not only their mean

    def __init__(self, clip: float, sigma: float, expected_updates: int, draw_normal: Callable[[int], Array]) -> None:
        self.clip = clip
        self.sigma = sigma
        self.expected_updates = expected_updates
        self._draw_normal = draw_normal

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        # `updates.buffers` may be a set subclass whose `in` also matches the extra arrays that a custom strategy sends
        # beside the weights. Copying it to a plain set drops that rule, so those arrays get noise like the weights.
        buffers = set(updates.buffers)
        trainable = {name: array for name, array in weights.items() if name not in buffers and array.dtype.kind == "f"}
        total = {
            name: self.sigma * self.clip * self._draw_normal(array.size).reshape(array.shape)
            for name, array in trainable.items()
        }
        for update in updates:
            deltas = {name: to_float64(update.weights[name]) - array for name, array in trainable.items()}
            norm = sqrt(fsum(float(np.vdot(delta, delta)) for delta in deltas.values()))
            if isfinite(norm):
                for name, delta in deltas.items():
                    total[name] += delta * (self.clip / max(self.clip, norm))
        return {
            name: cast_to(array + total[name] / self.expected_updates, array.dtype) if name in total else array.copy()
            for name, array in weights.items()
        }
