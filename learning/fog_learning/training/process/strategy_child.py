"""Builds and calls a Strategy in a child process of the job's worker.

The other end is backends/strategy.py. Each public method of `StrategyHost` answers the request of its name.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from importlib.metadata import entry_points
from typing import Any, Final

import numpy as np

from fog_learning.strategies.base import Arrays, Strategy, Update, Updates
from fog_learning.training.process.child import InterfaceViolation, UserCodeHost, as_arrays
from fog_learning.training.process.pipe import PipeMessage
from fog_learning.training.seeding import round_seed

ENTRY_POINT_GROUP: Final = "foglearn.strategies"


class StrategyHost(UserCodeHost):
    """Holds one job's Strategy. Each request names it by `reference`, a "module:name" that the worker has allowed.

    Calls that may add privacy noise go through `_call_with_noise_seed`, which seeds the global generators, with
    a secret if they do. The Strategy therefore needs no `seed` argument. `_setup` holds the job's seed and the
    arguments of the Strategy's constructor.
    """

    _instance: Strategy | None = None

    def offered(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        """Return the strategies that installed packages register as entry points, without importing any."""
        names_and_targets = {
            (point.name, f"{point.module}:{point.attr}") for point in entry_points(group=ENTRY_POINT_GROUP)
        }
        return {"offered": sorted(names_and_targets)}, {}

    def describe(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        return {"needs_each_update": bool(self._get_strategy(request).needs_each_update)}, {}

    def configure(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        """Return the settings that the Strategy sends to the nodes for a round."""
        strategy = self._get_strategy(request)
        state = _read_only(groups["state"])
        round_number = request["round"]
        config = self._call_with_noise_seed(
            "configure", lambda seed: strategy.configure(round_number, state), self._seed(round_number)
        )
        if not isinstance(config, Mapping):
            raise InterfaceViolation(f"configure returned a {type(config).__name__}; return a dict")
        config = {name: value.item() if isinstance(value, np.generic) else value for name, value in config.items()}
        for name, value in config.items():
            if not isinstance(name, str) or not isinstance(value, int | float | str):
                raise InterfaceViolation(
                    f"configure gave a {type(value).__name__} as {repr(name)[:80]}; "
                    "expected a number, string or boolean under a string"
                )
        return {"config": config}, {}

    def extras(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        """Return the arrays that the Strategy sends to the nodes besides the weights."""
        strategy = self._get_strategy(request)
        weights = _read_only(groups["weights"])
        state = _read_only(groups["state"])
        extras = self._call_seeded("extras", lambda: strategy.extras(weights, state))
        return {}, {"extras": as_arrays("extras", extras, what="extras")}

    def aggregate(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        """Return the next weights, and the `state` that the Strategy keeps from round to round.

        The request's `each` lists the example count and slot of each update, and `facts` has further arguments of
        `Updates`, such as the round. The arrays of update 0 are in the groups "0" and "0/extras",
        and those of the mean in "mean" and "mean/extras".
        """

        def update(name: str, examples: float, slot: int = -1) -> Update:
            return Update(_read_only(groups[name]), examples, _read_only(groups[f"{name}/extras"]), slot)

        strategy = self._get_strategy(request)
        weights = _read_only(groups["weights"])
        state = groups["state"]
        individual_updates = [
            update(str(index), examples, slot) for index, (examples, slot) in enumerate(request["each"])
        ]
        updates = Updates(individual_updates, mean=update("mean", request["examples"]), **request["facts"])
        new_weights = self._call_with_noise_seed(
            "aggregate", lambda seed: strategy.aggregate(weights, updates, state), self._seed(updates.round)
        )
        return {}, {"weights": as_arrays("aggregate", new_weights), "state": as_arrays("aggregate", state, "state")}

    def forget(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> PipeMessage:
        """Drop the instance, so that a dry run leaves no trace."""
        self._instance = None
        return {}, {}

    def _seed(self, round_number: int) -> int:
        return round_seed(self._setup["seed"], -1, round_number)  # -1 in place of a node's slot

    def _get_strategy(self, request: Mapping[str, Any]) -> Strategy:
        if self._instance is None:
            reference = request["reference"]
            factory = self._import_reference(reference)
            instance = self._call_seeded(reference, lambda: factory(**copy.deepcopy(self._setup["arguments"])))
            if not isinstance(instance, Strategy):
                raise InterfaceViolation(
                    f"{reference} gave a {type(instance).__name__}; "
                    "it must be a subclass of foglearn.Strategy, or return one"
                )
            self._instance = instance
        return self._instance


def _read_only(arrays: Arrays) -> Arrays:
    for array in arrays.values():
        array.flags.writeable = False
    return arrays
