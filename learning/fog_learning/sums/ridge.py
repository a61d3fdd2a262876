"""The model `ridge`: a linear layer for classes or numbers, from one sum over the nodes.

The server turns the sums into means and covariances (`ridge_moments.py`), and solves a ridge regression with a penalty
that it chooses itself (`ridge_solution.py`). For classes, it makes calibrated scores of that (`ridge_classes.py`).

Random features let it learn what is not linear. Each is the ReLU of a random combination of the standardised values.
They are never trained, so the model is still fixed by one sum over the nodes. The values themselves pass through the
same layer, so those sums hold the linear model too, and the server chooses between the two.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import sqrt
from typing import Final

import numpy as np

from fog_common.disclosure import public
from fog_common.errors import ConfigError, OpError
from fog_learning.array_type import Array
from fog_learning.job.label_hints import measurement_hint
from fog_learning.job.sums import MIN_EXAMPLES, small_classes_reason
from fog_learning.models.sums import LINEAR_BIAS, LINEAR_WEIGHT, RANDOM_BIAS, RANDOM_WEIGHT
from fog_learning.models.sums_outputs import with_random_features
from fog_learning.strategies.base import Arrays, Updates
from fog_learning.sums.base import GroupSums, Reader, SumsModel, total_sums, upper_triangle
from fog_learning.sums.guard import guarded_sums
from fog_learning.sums.ridge_classes import class_layer
from fog_learning.sums.ridge_moments import NOISE, SUM_SCALE, Moments, Scaling, moments_of
from fog_learning.sums.ridge_solution import Solution, solve_ridge

PHOTO_DIMENSIONS: Final = 3
MAX_CLASSES: Final = 2000
"""The server's memory grows with the square of the classes, and its time with their cube."""
VALUE_OFFSET: Final = 32.0
"""It is added to each value, so that the ReLU leaves it alone down to this many standard deviations below the mean."""
MAX_ERROR_RATIO: Final = 0.75
"""Random features are used if they lower the error to this share. They also fit the step between two classes that a
line separates, which lowers the squared error a little and makes more answers wrong.
"""


class Ridge(SumsModel):
    """Sums the features x, the targets y, and their products. The target of a class is 1 for it and 0 for the others.

    `w` and `ww` are the sums of the examples' weights and of their squares. `xx` is the upper triangle of a matrix.
    """

    holds_covariance = False
    """Whether the covariance of the features can be read from the model."""
    class_names: Sequence[str] = ()
    """The job's classes, none of which the model may lack."""
    min_count = 0.0
    """The fewest examples that a class may have on all nodes together."""

    def initial_weights(self) -> Arrays:
        if not self.regression and self.spec.classes > MAX_CLASSES:
            remedy = "check that the label is the right column, merge classes, or use the model `mlp`"
            raise ConfigError(public(f"`ridge` takes {MAX_CLASSES} classes, not {self.spec.classes}; {remedy}"))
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

    def summarise(self, weights: Arrays, read: Reader, targets: Array) -> GroupSums:
        def columns(rows: Array) -> Array:
            x = with_random_features(weights, read(rows))
            return np.hstack([x, targets[rows]]) if self.regression else x

        if self.regression:
            return guarded_sums(columns, np.zeros(len(targets), np.int64), targets.shape[1])
        return guarded_sums(columns, targets, is_published=self.holds_covariance)

    def local_sums(self, weights: Arrays, summary: GroupSums, weight: float = 1.0) -> Arrays:
        width, count = self.width, summary.counts.sum(keepdims=True)
        totals = summary.means.T * summary.counts
        if self.regression:
            y, xy, yy = totals[width:, 0], summary.products[:width, width:], summary.products.diagonal()[width:]
        else:
            absent = (0, self.spec.classes - len(summary.counts))
            y = yy = np.pad(summary.counts, absent)
            xy = np.pad(totals, ((0, 0), absent))
        sums = {"w": count, "ww": weight * count**2 / summary.examples, "x": totals[:width].sum(1), "y": y}
        sums |= {"xx": upper_triangle(summary.products[:width, :width]), "xy": xy, "yy": yy}
        return {name: total * weight * SUM_SCALE for name, total in sums.items()}

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        """Return the linear layer. Raise OpError if the sums hold too little, or if no examples could have them."""
        sums = total_sums(updates)
        if sums["w"][0] == sums["ww"][0] == 0:
            kind, hint = ("", "") if self.regression else (" of one class", measurement_hint(self.spec.classes))
            raise OpError(public(f"no node has {MIN_EXAMPLES} training examples{kind}; add examples{hint}"))
        moments = moments_of(sums, updates.examples, self._scaling)
        if not self.regression:
            self._require_classes(sums["y"] / SUM_SCALE)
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

    def _require_classes(self, counts: Array) -> None:
        """Raise OpError if a class is missing. The coordinator has checked that, as far as the nodes told it."""
        is_absent = np.abs(counts) < NOISE * counts.sum()
        names = (*self.class_names, *map(str, range(len(self.class_names), len(counts))))
        # A number that no example has may be a gap between the labels.
        lost = [
            name
            for name, count, absent in zip(names, counts, is_absent, strict=False)
            if (not name.isdecimal() if absent else 0 < count < self.min_count)
        ]
        if lost:
            reason = f"{small_classes_reason(lost, is_masked=False)}; or train again, if a node has missed the round"
            raise OpError(public(reason))
        if self.spec.classes > 1 and (~is_absent).sum() == 1:
            raise OpError(
                public(
                    f"the model would always answer the same, because only one class has {MIN_EXAMPLES} training examples on a node; add examples"
                )
            )

    @property
    def _scaling(self) -> Scaling:
        # Standardising each pixel would magnify those that hardly vary, such as the corners around a digit.
        if len(self.spec.input_shape) == PHOTO_DIMENSIONS:
            return "common"
        return "each" if self.regression else "within_classes"


def random_layer(shape: tuple[int, ...], seed: int) -> tuple[Array, Array]:
    """Return the weight, which has this shape (features, values), and the bias."""
    width, value_count = shape
    rng = np.random.default_rng(seed % 2**64)
    combinations = rng.normal(size=(width - value_count, value_count)) / sqrt(value_count)
    weight = np.vstack([np.eye(value_count), combinations])
    bias = np.concatenate([np.full(value_count, VALUE_OFFSET), rng.uniform(-1, 1, len(combinations))])
    return weight, bias


def solve_with_or_without(moments: Moments, value_count: int) -> Solution:
    """Return the better regression: that on all features, or that on the first `value_count`."""
    full = solve_ridge(moments)
    values = slice(value_count)
    linear = solve_ridge(
        moments._replace(
            covariance=moments.covariance[values, values], cross_covariance=moments.cross_covariance[values]
        )
    )
    if full.error <= MAX_ERROR_RATIO * linear.error:
        return full
    return linear._replace(weight=np.pad(linear.weight, ((0, len(full.weight) - value_count), (0, 0))))
