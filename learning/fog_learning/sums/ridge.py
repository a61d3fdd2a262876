"""Ridge regression from one sum over the nodes, for classes and for numbers."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from fog_learning.models.sums import LINEAR_BIAS, LINEAR_WEIGHT
from fog_learning.strategies.base import Arrays, Updates
from fog_learning.sums.base import Batch, SumsModel, symmetric_matrix, total_sums, upper_triangle


class Ridge(SumsModel):
    def extras(self, weights: Arrays, state: Arrays) -> Arrays:
        width, outputs = self.width, self.spec.classes
        shapes = {"n": (1,), "x": (width,), "y": (outputs,), "yy": (outputs,), "xy": (width, outputs)}
        return {name: np.zeros(shape) for name, shape in shapes.items()} | {"xx": np.zeros(width * (width + 1) // 2)}

    def local_sums(self, weights: Arrays, round_number: int, batches: Iterable[Batch], min_examples: int) -> Arrays:
        sums = self.extras(weights, {})
        products = np.zeros((self.width, self.width))
        for x, targets, weight in batches:
            y = targets if self.regression else (targets[:, None] == np.arange(self.spec.classes)).astype(np.float64)
            sums["n"] += weight * len(x)
            sums["x"] += weight * x.sum(0)
            sums["y"] += weight * y.sum(0)
            sums["yy"] += weight * np.square(y).sum(0)
            sums["xy"] += weight * x.T @ y
            products += weight * (x.T @ x)
        return sums | {"xx": upper_triangle(products)}

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        sums = total_sums(updates)
        n = float(sums["n"][0])
        mean, target_mean = sums["x"] / n, sums["y"] / n
        covariance = symmetric_matrix(sums["xx"], self.width) / n - np.outer(mean, mean)
        scale = np.sqrt(np.diag(covariance).clip(1e-7))
        values, vectors = np.linalg.eigh(covariance / np.outer(scale, scale))
        values = values.clip(0)
        cross = vectors.T @ ((sums["xy"] / n - np.outer(mean, target_mean)) / scale[:, None])
        variance, energy = (sums["yy"] / n - target_mean**2).sum(), np.square(cross).sum(1)

        def cross_validation_error(penalty: float) -> float:
            residual = variance - (energy * (values + 2 * penalty) / (values + penalty) ** 2).sum()
            return float(residual / (1 - (1 + (values / (values + penalty)).sum()) / n) ** 2)

        penalty = min(np.logspace(-3, 2, 21), key=cross_validation_error)
        weight = vectors @ (cross / (values + penalty)[:, None]) / scale[:, None]
        return {LINEAR_WEIGHT: np.ascontiguousarray(weight.T), LINEAR_BIAS: target_mean - mean @ weight}
