"""The model `ridge`: a linear layer for classes or numbers, from one sum over the nodes.

The server turns the sums into means and covariances (`ridge_moments.py`), and solves a ridge regression with a penalty
that it chooses itself (`ridge_solution.py`). For classes, it makes calibrated scores of that (`ridge_classes.py`).
"""

from __future__ import annotations

from collections.abc import Iterable
from math import sqrt
from typing import Final

import numpy as np

from fog_common.disclosure import public
from fog_common.errors import OpError
from fog_learning.job.label_hints import measurement_hint
from fog_learning.job.sums import MIN_EXAMPLES, MORE_EXAMPLES_REMEDY
from fog_learning.models.sums import LINEAR_BIAS, LINEAR_WEIGHT, RANDOM_BIAS, RANDOM_WEIGHT
from fog_learning.models.sums_outputs import with_random_features
from fog_learning.strategies.base import Arrays, Updates
from fog_learning.sums.base import Batch, SumsModel, total_sums, upper_triangle
from fog_learning.sums.random_features import random_layer, solve_with_or_without
from fog_learning.sums.ridge_classes import class_layer
from fog_learning.sums.ridge_moments import NOISE, SUM_SCALE, Scaling, moments_of
from fog_learning.sums.ridge_solution import solve_ridge

PHOTO_DIMENSIONS: Final = 3


class Ridge(SumsModel):
    """Sums the features x, the targets y, and their products. The target of a class is 1 for it and 0 for the others.

    `w` and `ww` are the sums of the examples' weights and of their squares. `xx` is the upper triangle of a matrix.
    """

    def initial_weights(self) -> Arrays:
        weights = super().initial_weights()
        if RANDOM_WEIGHT in weights:
            weights[RANDOM_WEIGHT], weights[RANDOM_BIAS] = random_layer(weights[RANDOM_WEIGHT].shape, self.seed)
        return weights

    def extras(self, weights: Arrays, state: Arrays) -> Arrays:
        width, outputs = self.width, self.spec.classes
        return {
            "w": np.zeros(1),
            "ww": np.zeros(1),
            "x": np.zeros(width),
            "y": np.zeros(outputs),
            "xx": np.zeros(width * (width + 1) // 2),
            "xy": np.zeros((width, outputs)),
            "yy": np.zeros(outputs),
        }

    def local_sums(self, weights: Arrays, round_number: int, batches: Iterable[Batch], min_examples: int) -> Arrays:
        sums = self.extras(weights, {})
        products = np.zeros((self.width, self.width))
        for features, targets, weight in batches:
            x = with_random_features(weights, features)
            y = targets if self.regression else (targets[:, None] == np.arange(self.spec.classes)).astype(np.float64)
            sums["w"] += weight * len(x)
            sums["ww"] += weight**2 * len(x)
            sums["x"] += weight * x.sum(0)
            sums["y"] += weight * y.sum(0)
            sums["xy"] += weight * (x.T @ y)
            sums["yy"] += weight * np.square(y).sum(0)
            weighted_x = sqrt(weight) * x
            products += weighted_x.T @ weighted_x
        sums["xx"] = upper_triangle(products)
        for name in sums:
            sums[name] *= SUM_SCALE
        return sums

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        """Return the linear layer. Raise OpError if the sums hold too little, or if no examples could have them."""
        sums = total_sums(updates)
        if sums["w"][0] == sums["ww"][0] == 0:
            raise self._too_few_examples("no node has sent an example")
        moments = moments_of(sums, updates.examples, self._scaling)
        if not self.regression and self.spec.classes > 1 and (np.abs(moments.target_mean) > NOISE).sum() == 1:
            raise self._too_few_examples("the nodes have sent only one class, which the model would always answer")
        random_weights = {name: weights[name] for name in (RANDOM_WEIGHT, RANDOM_BIAS) if name in weights}
        if random_weights:
            solution = solve_with_or_without(moments, value_count=weights[RANDOM_WEIGHT].shape[1])
        else:
            solution = solve_ridge(moments)
        if self.regression:
            weight, bias = solution.weight, moments.target_mean
        else:
            weight, bias = class_layer(moments, solution)
        # So far the layer takes standardised features.
        weight = weight * moments.inverse_scale[:, None]
        linear_layer = {LINEAR_WEIGHT: np.ascontiguousarray(weight.T), LINEAR_BIAS: bias - moments.mean @ weight}
        return random_weights | linear_layer

    def _too_few_examples(self, finding: str) -> OpError:
        hint = "" if self.regression else measurement_hint(self.spec.classes)
        return OpError(
            public(
                f"{finding}; without secure aggregation, a node leaves out what it has fewer than {MIN_EXAMPLES} "
                f"training examples of; {MORE_EXAMPLES_REMEDY}{hint}"
            )
        )

    @property
    def _scaling(self) -> Scaling:
        # Standardising each pixel would magnify those that hardly vary, such as the corners around a digit.
        if len(self.spec.input_shape) == PHOTO_DIMENSIONS:
            return "common"
        return "each" if self.regression else "within_classes"
