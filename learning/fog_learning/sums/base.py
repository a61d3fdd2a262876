"""What a model from sums computes on a node and at the server.

Such a model is a Strategy whose `extras` are empty sums. Each node fills them in, the protocols add them up like any
other update, and `aggregate` makes the next weights from the total.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np

from fog_learning.models.spec import ModelSpec
from fog_learning.models.sums import feature_count
from fog_learning.strategies.base import Arrays, Strategy, Updates

Array = np.ndarray[Any, Any]


class Batch(NamedTuple):
    features: Array
    """In float64, as `models.sums_outputs.features_of` returns them."""
    targets: Array
    """Class numbers, or standardised numbers with the shape (examples, outputs)."""
    weight: float = 1.0
    """How much each of these examples counts. It differs from 1 only when a job retrains on captured examples."""


class SumsModel(Strategy):
    """A model that is fitted from sums. `rounds` is the job's number of rounds."""

    def __init__(self, spec: ModelSpec, rounds: int = 1, seed: int = 0, regression: bool = False) -> None:
        self.spec = spec
        self.width = feature_count(spec)
        self.rounds = rounds
        self.seed = seed
        self.regression = regression

    def initial_weights(self) -> Arrays:
        return {name: np.zeros(shape) for name, shape in self.spec.parameter_shapes().items()}

    @abstractmethod
    def extras(self, weights: Arrays, state: Arrays) -> Arrays:
        """Return the sums of no examples, in float64."""

    @abstractmethod
    def local_sums(self, weights: Arrays, round_number: int, batches: Iterable[Batch], min_examples: int) -> Arrays:
        """Return one node's sums, in the layout of `extras`, from one pass over its examples.

        A part of the sums that rests on fewer than `min_examples` examples must be left at 0. The caller has already
        left out the classes that are too small.
        """


def total_sums(updates: Updates) -> Arrays:
    """Return the sums over all nodes. Each sends its own divided by its examples, so that they travel as a mean."""
    return {name: mean * updates.examples for name, mean in updates.mean_extras().items()}


def upper_triangle(matrix: Array) -> Array:
    """Return the values that determine a symmetric matrix, which halves what is sent."""
    return np.asarray(matrix[~np.tri(len(matrix), k=-1, dtype=bool)])


def symmetric_matrix(triangle: Array, width: int) -> Array:
    """Reverse `upper_triangle`."""
    is_upper = ~np.tri(width, k=-1, dtype=bool)
    matrix = np.empty((width, width))
    matrix[is_upper] = triangle
    matrix.T[is_upper] = triangle
    return matrix
