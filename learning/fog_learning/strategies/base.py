"""The interface for a user's own aggregation: how the server turns a round's updates into the next model.

A Strategy is the server's counterpart to a Learner. `round.config` and `round.extras` belong to the object that
describes a round to a Learner. This module imports only numpy and the standard library.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import Any

import numpy as np

Arrays = dict[str, np.ndarray[Any, Any]]


@dataclass(frozen=True)
class Update:
    """What one node sent. If the nodes aggregate in a tree of clusters, it is the mean of one cluster."""

    weights: Arrays
    """The weights after the node's training, which are read-only."""
    examples: float = 1.0
    """The number of the node's training examples."""
    extras: Arrays = field(default_factory=dict)
    """The arrays that the node's Learner sent beside its weights, by leaving them in `round.extras`."""
    slot: int = -1
    """The node's slot, its number among the job's nodes with data; -1 for the mean of a cluster."""


class Updates:
    """The updates of one round.

    `len(updates)` is their number, and `Updates([Update(weights), ...])` is enough to try a Strategy by hand.

    Iterating gives each `Update` in slot order. That needs `aggregation: each` in the job, because the server otherwise
    keeps only their sum.
    """

    def __init__(
        self,
        each: Sequence[Update] = (),
        *,
        mean: Update | None = None,
        count: int = 0,
        round: int = 1,
        slots: int = 0,
        buffers: Collection[str] = (),
    ) -> None:
        self._updates = each
        self._mean = mean
        self._count = count or len(each)
        self.round = round
        """The round's number, counted from 1."""
        self.slots = slots or self._count
        """The number of nodes with data in the job, whether or not they took part in this round."""
        self.examples = mean.examples if mean else sum(update.examples for update in each)
        """The number of training examples behind all updates."""
        self.buffers = buffers
        """The names of the weights that no optimiser trains, such as running statistics.

        Most strategies take their mean.
        """

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Update]:
        if not self._updates:
            raise TypeError(
                "the server has kept only the mean of the updates; set `aggregation: "
                "each` in the job to iterate over them"
            )
        return iter(self._updates)

    def mean(self) -> Arrays:
        """Return the mean of the nodes' weights, weighted by their examples.

        If the job's `aggregation` names a robust rule, such as the median, return that rule's result.
        """
        return dict(self._mean.weights) if self._mean else self._weighted_mean([update.weights for update in self])

    def mean_extras(self) -> Arrays:
        """Return the mean of the arrays that came back beside the weights, weighted as in `mean`."""
        return dict(self._mean.extras) if self._mean else self._weighted_mean([update.extras for update in self])

    def with_mean(self, weights: Arrays) -> Updates:
        """Return the same updates with another result of `mean`, to pass one strategy's result on to the next."""
        updates_copy = copy(self)
        updates_copy._mean = Update(weights, self.examples, self.mean_extras())
        return updates_copy

    def _weighted_mean(self, values: Sequence[Arrays]) -> Arrays:
        means = {}
        for name, first in values[0].items():
            weighted = (
                update.examples * value[name].astype(np.float64) for update, value in zip(self, values, strict=True)
            )
            mean = sum(weighted) / self.examples
            means[name] = np.asarray(mean if first.dtype.kind == "f" else np.rint(mean), first.dtype)
        return means


class Strategy(ABC):
    """How the server turns the updates of a round into the next model. The job builds it as `Factory(**arguments)`.

    A round can be repeated after a crash, on another node and by a new instance. So keep in `state`, not in `self`,
    whatever must outlive a call.
    """

    needs_each_update: bool = False
    """Set this to True if `aggregate` iterates over the updates.

    A job without `aggregation: each` is then refused before it starts.
    """

    @abstractmethod
    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        """Return the next weights, with the names and shapes of `weights`.

        Args:
            weights: The weights with which the round began, which are read-only.
            updates: What the nodes made of them.
            state: Arrays that are checkpointed with the model, empty at first. Change the dict in place, and the next
                round receives it.
        """

    def configure(self, round: int, state: Arrays) -> Mapping[str, Any]:
        """Return numbers, strings or booleans that the Learners find in `round.config` in this round.

        Only read `state` here.
        """
        return {}

    def extras(self, weights: Arrays, state: Arrays) -> Arrays:
        """Return arrays that the Learners find in `round.extras` beside these weights. Only read `state` here.

        Their names, shapes and dtypes hold for the whole job. What the Learners leave in their place comes back as
        `updates.mean_extras()`.
        """
        return {}


class StrategyWrapper(Strategy):
    """A strategy that passes every call on to `inner`. Override what you want to change."""

    def __init__(self, inner: Strategy) -> None:
        self.inner = inner
        self.needs_each_update = self.needs_each_update or inner.needs_each_update

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        return self.inner.aggregate(weights, updates, state)

    def configure(self, round: int, state: Arrays) -> Mapping[str, Any]:
        return self.inner.configure(round, state)

    def extras(self, weights: Arrays, state: Arrays) -> Arrays:
        return self.inner.extras(weights, state)
