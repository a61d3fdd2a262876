"""k-means in which the nodes send only sums and counts."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from fog_learning.models.sums import CENTRES, LINEAR_BIAS, LINEAR_WEIGHT
from fog_learning.models.sums_outputs import squared_distances
from fog_learning.strategies.base import Arrays, Updates
from fog_learning.sums.base import Batch, SumsModel, total_sums


class KMeans(SumsModel):
    """Lloyd's algorithm. The first round finds the mean, around which the centres start."""

    def extras(self, weights: Arrays, state: Arrays) -> Arrays:
        return {"counts": np.zeros(len(weights[CENTRES])), "sums": np.zeros(weights[CENTRES].shape)}

    def local_sums(self, weights: Arrays, round_number: int, batches: Iterable[Batch], min_examples: int) -> Arrays:
        sums = self.extras(weights, {})
        for batch in batches:
            points = batch.features.reshape(-1, self.width)
            nearest = squared_distances(points, weights[CENTRES]).argmin(1)
            np.add.at(sums["counts"], nearest, 1)
            np.add.at(sums["sums"], nearest, points)
        is_small = sums["counts"] < min_examples
        sums["counts"][is_small] = sums["sums"][is_small] = 0
        return sums

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        sums = total_sums(updates)
        counts = sums["counts"][:, None]
        centres = np.where(counts > 0.5, sums["sums"] / counts.clip(0.5), weights[CENTRES])
        if updates.round == 1:
            centres = centres[0] + 0.01 * np.random.default_rng(self.seed).normal(size=centres.shape)
        if LINEAR_WEIGHT not in weights:
            return {CENTRES: centres}
        return {LINEAR_WEIGHT: np.eye(self.width), LINEAR_BIAS: np.zeros(self.width), CENTRES: centres}
