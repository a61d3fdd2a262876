"""Inside a Strategy's process: builds the user's Strategy and calls it. The other end is backends/strategy.py."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from importlib.metadata import entry_points
from typing import Any, Final

import numpy as np

from fog_learning.strategies.base import Arrays, Strategy, Update, Updates
from fog_learning.training.process.child import Code, Mistake, as_arrays
from fog_learning.training.process.pipe import Message
from fog_learning.training.seeding import round_seed

GROUP: Final = "foglearn.strategies"


class StrategyCode(Code):
    """One job's Strategy. Each request names it by `reference`, which the worker has allowed."""

    _built: Strategy | None = None

    def offered(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> Message:
        """Return the entry points of the installed packages, without importing any."""
        return {"offered": sorted({(point.name, f"{point.module}:{point.attr}") for point in entry_points(group=GROUP)})}, {}

    def describe(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> Message:
        return {"needs_each_update": bool(self._strategy(request).needs_each_update)}, {}

    def configure(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> Message:
        strategy, state, number = self._strategy(request), _read_only(groups["state"]), request["round"]
        config = self._call_noisy("configure", lambda seed: strategy.configure(number, state), self._seed(number))
        if not isinstance(config, Mapping):
            raise Mistake(f"configure returned a {type(config).__name__}; return a dict")
        config = {name: value.item() if isinstance(value, np.generic) else value for name, value in config.items()}
        for name, value in config.items():
            if not isinstance(name, str) or not isinstance(value, int | float | str):
                raise Mistake(f"configure gave a {type(value).__name__} as {repr(name)[:80]}; expected a number, string or boolean under a string")
        return {"config": config}, {}

    def extras(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> Message:
        strategy, weights, state = self._strategy(request), _read_only(groups["weights"]), _read_only(groups["state"])
        return {}, {"extras": as_arrays("extras", self._call("extras", lambda: strategy.extras(weights, state)), "extras")}

    def aggregate(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> Message:
        def update(name: str, examples: float, slot: int = -1) -> Update:
            return Update(_read_only(groups[name]), examples, _read_only(groups[f"{name}/extras"]), slot)

        strategy, weights, state = self._strategy(request), _read_only(groups["weights"]), groups["state"]
        each = [update(str(at), examples, slot) for at, (examples, slot) in enumerate(request["each"])]
        updates = Updates(each, mean=update("mean", request["examples"]), **request["facts"])
        new = self._call_noisy("aggregate", lambda seed: strategy.aggregate(weights, updates, state), self._seed(updates.round))
        return {}, {"weights": as_arrays("aggregate", new), "state": as_arrays("aggregate", state, "state")}

    def forget(self, request: Mapping[str, Any], groups: dict[str, Arrays]) -> Message:
        """Drop the instance, so that a trial leaves no trace in it."""
        self._built = None
        return {}, {}

    def _seed(self, number: int) -> int:
        return round_seed(self._setup["seed"], -1, number)

    def _strategy(self, request: Mapping[str, Any]) -> Strategy:
        if self._built is None:
            reference = request["reference"]
            factory = self._imported(reference)
            built = self._call(reference, lambda: factory(**copy.deepcopy(self._setup["arguments"])))
            if not isinstance(built, Strategy):
                raise Mistake(f"{reference} gave a {type(built).__name__}; it must be a subclass of foglearn.Strategy, or return one")
            self._built = built
        return self._built


def _read_only(arrays: Arrays) -> Arrays:
    for array in arrays.values():
        array.flags.writeable = False
    return arrays
