"""What a model from sums computes on a node and at the server.

Such a model is a Strategy whose `extras` are empty sums. Each node fills them in, the protocols add them up like any
other update, and `aggregate` makes the next weights from the total.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import numpy as np

from fog_learning.array_type import Array
from fog_learning.models.spec import ModelSpec
from fog_learning.models.sums import feature_count
from fog_learning.strategies.base import Arrays, Strategy, Updates

Reader = Callable[[Array], Array]
"""Returns the features of the examples with these numbers, in float64."""
BATCH_VALUES: Final = 1 << 18


class GroupSums(NamedTuple):
    """All that a node's sums are made from. A group is a class, or some similar examples."""

    counts: Array
    means: Array
    """With the shape (groups, features)."""
    products: Array
    """Of the features of all examples."""
    examples: float
    """The effective number of examples behind the products."""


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
    def summarise(self, weights: Arrays, read: Reader, targets: Array) -> GroupSums:
        """Return the guarded sums of some of a node's examples, which serve for all rounds.

        `targets` are class numbers, or standardised numbers with the shape (examples, outputs).
        """

    @abstractmethod
    def local_sums(self, weights: Arrays, summary: GroupSums, weight: float = 1.0) -> Arrays:
        """Return what those examples add to the round's sums, in the layout of `extras`.

        `weight` is how much each of them counts. It differs from 1 only when a job retrains on captured examples.
        """


def batches_of(count: int, width: int) -> Iterator[Array]:
    """Divide the numbers of so many examples with so many features into batches that take little memory."""
    size = max(1, BATCH_VALUES // width)
    return (np.arange(start, min(start + size, count)) for start in range(0, count, size))


def read_all(read: Reader, count: int, width: int) -> Array:
    features = np.empty((count, width))
    for rows in batches_of(count, width):
        features[rows] = read(rows)
    return features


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
