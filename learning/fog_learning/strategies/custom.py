"""Runs a user's Strategy, and carries its config and extras inside the model's value, so that every protocol and channel moves them unchanged.

They are tensors named `~DTYPE/NAME`, which count as untrained. The config is JSON in bytes, which survive every mean; its NAME is empty.
Only the backend of a Learner adds them to the first weights, and it takes them out for training, evaluation and results (ADR 61).
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import ARRAY_TYPES, TYPE_NAMES, Array, Arrays, narrowed
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies.base import Strategy, Update, Updates
from fog_learning.strategies.robust import fitting
from fog_learning.strategies.update_checks import is_finite, require_fit

BESIDE: Final = "~"
CONFIG: Final = "~U8/"
CONFIG_BYTES: Final = 512


class Untrained(frozenset[str]):
    """These names, and those of all tensors beside the model."""

    def __contains__(self, name: object) -> bool:
        return str(name).startswith(BESIDE) or super().__contains__(name)


def aggregate(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights, state: what the job's strategy makes of `weights`, `mean`, `state` and the updates add0, add1 …, with the next round's config and extras.

    A user's strategy is a StrategyProcess, so it works on copies, and its process has checked the types. OpError if the values do not fit.
    """
    strategy, sent, mean, number = inputs["strategy"], inputs["weights"], inputs["mean"], int(numbers["round"])
    weights, state = model_of(sent), Arrays(inputs.get("state"))
    each = [replace(one, weights=model_of(one.weights), extras=extras_of(one.weights)) for one in fitting(inputs, numbers, sent)]
    updates = Updates(
        each,
        mean=Update(model_of(mean), float(numbers["examples"]), extras_of(mean)),
        count=len(each) or int(numbers["count"]),
        round=number,
        slots=int(numbers.get("slots", 0)),
        buffers=frozenset(name for name in weights if name in backend.untrained),
    )
    new = Arrays(strategy.aggregate(weights, updates, state))
    for name in new.keys() & weights.keys():
        if new[name].dtype != (dtype := weights[name].dtype):
            new[name] = narrowed(new[name], dtype)
    _require("aggregate", new, weights, "return finite arrays with the names and shapes of `weights`")
    beside = beside_model(strategy, new, state, number + 1, configures=CONFIG in sent)
    if CONFIG in beside.keys() - sent.keys() or (beside and len(sent) == len(weights)):
        raise OpError(
            f"the strategy's {'configure' if CONFIG in beside else 'extras'} returned values that cannot reach the nodes: only a Learner reads them, "
            "and only if round 1 has some too; give the job the section `learner` and return them from round 1 on, or remove the method"
        )
    _require("extras", extras_of(beside), extras_of(sent), "keep the names, shapes and dtypes of round 1")
    return {"weights": Arrays({name: new[name] for name in weights} | beside), **({"state": state} if state else {})}, {}


def first_value(strategy: Strategy, weights: Arrays, repeated: bool) -> Arrays:
    """The first weights, with what travels beside them in round 1. repeated: the nodes train several times in a round, which rules out extras."""
    beside = beside_model(strategy, weights, Arrays(), 1)
    if repeated and extras_of(beside):
        raise OpError(
            "method.period: a strategy's extras go to the nodes and back once, but a cluster would train from their answers; remove the key"
        )
    return Arrays(weights | beside, frozen=True)


def beside_model(strategy: Strategy, weights: Arrays, state: Arrays, number: int, configures: bool = False) -> Arrays:
    """The tensors that travel beside these weights in round `number`. configures: with a config, even if it is empty."""
    extras = strategy.extras(weights, state)
    if bad := next((name for name, array in extras.items() if not is_finite(array)), None):
        raise OpError(f"the strategy's extras returned NaN or infinity in {bad[:80]!r}")
    beside, config = _named(extras), strategy.configure(number, state)
    if config or configures:
        try:
            text = json.dumps(dict(config), separators=(",", ":"), allow_nan=False).encode()
        except ValueError:
            raise OpError("the strategy's configure may return only finite numbers, strings and booleans; send arrays with `extras`") from None
        if len(text) > CONFIG_BYTES:
            raise OpError(f"the strategy's configure returned {len(text)} bytes of JSON, and at most {CONFIG_BYTES} fit; send arrays with `extras`")
        beside[CONFIG] = np.frombuffer(text.ljust(CONFIG_BYTES), np.uint8).copy()
    return beside


def model_of(value: Mapping[str, Array]) -> Arrays:
    """The model alone."""
    return Arrays({name: array for name, array in value.items() if not name.startswith(BESIDE)})


def extras_of(value: Mapping[str, Array]) -> Arrays:
    """The extras, by the names that the strategy gave them."""
    return Arrays({name.partition("/")[2]: array for name, array in value.items() if name.startswith(BESIDE) and name != CONFIG})


def returned_beside(sent: Arrays, extras: Mapping[str, Array]) -> Arrays:
    """What travels back beside a trained model: the config as it came, and the Learner's `round.extras`. OpError unless they fit."""
    try:
        require_fit(extras, extras_of(sent))
    except OpError as error:
        raise OpError(f"train left round.extras in which {error}; keep the names, shapes and dtypes that the job's strategy sent") from None
    return Arrays(sent | _named(extras))


def dtype_beside(name: str) -> np.dtype[Any]:
    return ARRAY_TYPES[name.removeprefix(BESIDE).partition("/")[0]]


def _named(extras: Mapping[str, Array]) -> Arrays:
    return Arrays({f"{BESIDE}{TYPE_NAMES[array.dtype]}/{name}": array for name, array in extras.items()})


def config_of(value: Mapping[str, Array]) -> dict[str, Any]:
    """OpError if another node has damaged it."""
    try:
        return dict(json.loads(value[CONFIG].tobytes())) if CONFIG in value else {}
    except (TypeError, ValueError):
        raise OpError("the strategy's config arrived damaged") from None


def _require(method: str, given: Arrays, like: Mapping[str, Array], hint: str) -> None:
    try:
        require_fit(given, Arrays(like))
    except OpError as error:
        raise OpError(f"the strategy's {method} returned arrays in which {error}; {hint}") from None
