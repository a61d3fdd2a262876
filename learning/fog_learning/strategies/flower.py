"""The built-in aggregation strategies of the Flower framework, with Flower's parameters and arithmetic.

A job that runs a Flower app uses them in place of the app's own (docs/how-to/flower.md).

They differ in details from those of `server_optimizers.py` and `robust.py`: the second moment starts at zero, FedAdam
corrects its bias, Multi-Krum weighs by examples, and BatchNorm's running statistics are treated like weights.

Stored jobs name these classes, so their names must stay. This module imports only numpy and the standard library.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from math import sqrt
from typing import Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.strategies.base import Arrays, Strategy, Update, Updates

GRID_STEP: Final = 2.0**-32
"""Updates and their mean are rounded to multiples of this (`fedavg.WEIGHT_GRID`).

Differences up to this size are ignored, because an adaptive optimiser would turn that rounding into a real step.
"""
BLOCK_VALUES: Final = 1 << 18
"""The number of values, over all updates together, that a robust rule holds in float64 at a time."""


@dataclass
class FedProx(Strategy):
    """FedProx (Li et al. 2020), in which the server only averages.

    Each node reads `proximal_mu` from Flower's ServerApp and passes it to its client.
    """

    proximal_mu: float

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        return updates.mean()


class _Optimizer(Strategy):
    """Takes the difference between the mean and the old weights as a step. Arrays of integers take the mean."""

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        new_weights = updates.mean()
        for name, old_array in weights.items():
            if old_array.dtype.kind == "f":
                with np.errstate(invalid="ignore"):  # an attention mask may hold infinity
                    delta = np.subtract(new_weights[name], old_array, dtype=np.result_type(old_array, np.float32))
                new_weights[name] = old_array + self._step(
                    name, np.where(abs(delta) > GRID_STEP, delta, 0), state, updates.round
                )
        return new_weights

    @abstractmethod
    def _step(self, name: str, delta: Array, state: Arrays, round_number: int) -> Array:
        """Return the change of one array in that round, and replace its moments in `state`."""


@dataclass
class FedAvgM(_Optimizer):
    """Server momentum (Hsu et al. 2019)."""

    server_learning_rate: float
    server_momentum: float

    def _step(self, name: str, delta: Array, state: Arrays, round_number: int) -> Array:
        m = state[f"m/{name}"] = self.server_momentum * state.get(f"m/{name}", 0.0) + delta
        return self.server_learning_rate * m


@dataclass
class _Adaptive(_Optimizer):
    """The adaptive server optimisers of Reddi et al. 2021: w += eta · m / (√v + tau).

    `eta` is the learning rate, and `beta_1` and `beta_2` are the decay rates of the first moment m and the second
    moment v.
    """

    eta: float
    tau: float
    beta_1: float = 0.0
    beta_2: float = 0.0

    def _step(self, name: str, delta: Array, state: Arrays, round_number: int) -> Array:
        zeros = np.zeros_like(delta)
        m = state[f"m/{name}"] = self.beta_1 * state.get(f"m/{name}", zeros) + (1 - self.beta_1) * delta
        v = state[f"v/{name}"] = self._second_moment(state.get(f"v/{name}", zeros), np.square(delta))
        return np.asarray(self._learning_rate(round_number) * m / (np.sqrt(v) + self.tau))

    def _learning_rate(self, round_number: int) -> float:
        return self.eta

    @abstractmethod
    def _second_moment(self, v: Array, delta_squared: Array) -> Array: ...


class FedAdam(_Adaptive):
    def _learning_rate(self, round_number: int) -> float:
        """Apply Adam's bias correction as Flower does, which counts round 1 as step 2."""
        return self.eta * sqrt(1 - self.beta_2 ** (round_number + 1)) / (1 - self.beta_1 ** (round_number + 1))

    def _second_moment(self, v: Array, delta_squared: Array) -> Array:
        return self.beta_2 * v + (1 - self.beta_2) * delta_squared


class FedYogi(_Adaptive):
    def _second_moment(self, v: Array, delta_squared: Array) -> Array:
        return np.asarray(v - (1 - self.beta_2) * delta_squared * np.sign(v - delta_squared))


class FedAdagrad(_Adaptive):
    def _second_moment(self, v: Array, delta_squared: Array) -> Array:
        return np.asarray(v + delta_squared)


class FedMedian(Strategy):
    needs_each_update = True

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        return _combine_by_coordinate(list(updates), lambda block: np.median(block, axis=0))


@dataclass
class FedTrimmedAvg(Strategy):
    beta: float
    """The fraction of the values that is cut off at each end, rounded down."""
    needs_each_update = True

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        trim_count = int(self.beta * len(updates))
        return _combine_by_coordinate(
            list(updates), lambda block: np.sort(block, axis=0)[trim_count : len(block) - trim_count].mean(axis=0)
        )


@dataclass
class MultiKrum(Strategy):
    """The mean, weighted by examples, of the updates that are closest to their neighbours (Blanchard et al. 2017)."""

    num_malicious_nodes: int
    num_nodes_to_select: int = 1
    needs_each_update = True

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        update_list = list(updates)
        ranking = _krum_ranking(_squared_distances(weights, update_list), self.num_malicious_nodes)
        return Updates([update_list[index] for index in ranking[: self.num_nodes_to_select]]).mean()


class Krum(MultiKrum):
    """Selects one update."""


@dataclass
class Bulyan(Strategy):
    """Selects n - 2f updates by Krum, and averages for each value the n - 4f that are closest to the median.

    n is the number of updates, and f is `num_malicious_nodes`. A round with fewer than 4f + 3 updates leaves the
    weights as they are.
    """

    num_malicious_nodes: int
    needs_each_update = True

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        update_list = list(updates)
        f = self.num_malicious_nodes
        if len(update_list) < 4 * f + 3:
            return weights

        def around_median(block: Array) -> Array:
            with np.errstate(invalid="ignore"):
                by_distance = np.argsort(abs(block - np.median(block, axis=0)), axis=0, kind="stable")
            closest = by_distance[: len(update_list) - 4 * f]
            return np.asarray(np.take_along_axis(block, closest, axis=0).mean(axis=0))

        selected = self._select(_squared_distances(weights, update_list), len(update_list) - 2 * f)
        return _combine_by_coordinate([update_list[index] for index in selected], around_median)

    def _select(self, distances: Array, count: int) -> list[int]:
        return _krum_ranking(distances, self.num_malicious_nodes)[:count]


class IterativeBulyan(Bulyan):
    """The Bulyan of `flwr.server.strategy`, which ranks the remaining updates again after each choice."""

    def _select(self, distances: Array, count: int) -> list[int]:
        remaining = list(range(len(distances)))
        selected = list[int]()
        while len(selected) < count:
            best = _krum_ranking(distances[np.ix_(remaining, remaining)], self.num_malicious_nodes)[0]
            selected.append(remaining.pop(best))
        return selected


def _krum_ranking(distances: Array, malicious: int) -> list[int]:
    """Return the indices of the updates, by the sum of the squared distances to their nearest neighbours."""
    neighbours = max(1, len(distances) - malicious - 2)
    scores = np.sort(distances, axis=1)[:, 1 : neighbours + 1].sum(axis=1)  # column 0 is the distance to itself
    return [int(index) for index in np.argsort(scores, kind="stable")]


def _squared_distances(weights: Arrays, update_list: Sequence[Update]) -> Array:
    gram_matrix = np.zeros((len(update_list), len(update_list)))
    with np.errstate(all="ignore"):
        for name, old_array in weights.items():
            for span, block in _coordinate_blocks(update_list, name):
                old_values = old_array.reshape(-1)[span]
                deltas = np.where(block == old_values, 0.0, block - old_values)  # an attention mask may hold infinity
                gram_matrix += deltas @ deltas.T
        squared_norms = gram_matrix.diagonal()
        distances = np.nan_to_num(
            squared_norms[:, None] + squared_norms - 2 * gram_matrix, nan=np.inf, posinf=np.inf
        ).clip(min=0)
    np.fill_diagonal(distances, 0)
    return np.asarray(distances)


def _combine_by_coordinate(update_list: Sequence[Update], combine: Callable[[Array], Array]) -> Arrays:
    """Build a model from blocks of coordinates. `combine` reduces an array (updates, coordinates) to one row."""
    new_weights = {}
    for name, template in update_list[0].weights.items():
        flat = np.empty(template.size, template.dtype)
        for span, block in _coordinate_blocks(update_list, name):
            flat[span] = combine(block) if template.dtype.kind == "f" else np.rint(combine(block))
        new_weights[name] = flat.reshape(template.shape)
    return new_weights


def _coordinate_blocks(update_list: Sequence[Update], name: str) -> Iterator[tuple[slice, Array]]:
    """Yield (coordinates, their values in all updates) of one array."""
    flat_tensors = [update.weights[name].reshape(-1) for update in update_list]
    block_width = max(256, BLOCK_VALUES // len(update_list))
    for start in range(0, len(flat_tensors[0]), block_width):
        span = slice(start, start + block_width)
        yield span, np.array([flat[span] for flat in flat_tensors], np.float64)
