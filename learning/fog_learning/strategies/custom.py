"""Runs a user's Strategy, and carries its config and extras inside the model's value, so that every protocol and channel moves them unchanged.

They are tensors named `~DTYPE/NAME`, which count as untrained. The config is JSON in bytes, which survive every mean; its NAME is empty.
Only the backend of a Learner adds them to the first weights, and it takes them out for training, evaluation and results (ADR 61).
"""

from __future__ import annotations

import json
import traceback
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import ARRAY_TYPES, TYPE_NAMES, Array, Arrays, narrowed
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies.base import Strategy, Update, Updates
from fog_learning.strategies.robust import fitting
from fog_learning.strategies.validation import is_finite, require_fit

BESIDE: Final = "~"
CONFIG: Final = "~U8/"
CONFIG_BYTES: Final = 512


class Untrained(frozenset[str]):
    """These names, and those of all tensors beside the model."""

    def __contains__(self, name: object) -> bool:
        return str(name).startswith(BESIDE) or super().__contains__(name)


def aggregate(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights, state: what the job's strategy makes of `weights`, `mean`, `state` and the updates add0, add1 …, with the next round's config and extras.

    OpError if the strategy raises, or returns what does not fit.
    """
    strategy, sent, number = inputs["strategy"], inputs["weights"], int(numbers["round"])
    weights = _read_only(model_of(sent))
    each = [
        replace(one, weights=_read_only(model_of(one.weights)), extras=_read_only(extras_of(one.weights))) for one in fitting(inputs, numbers, sent)
    ]
    mean = Arrays(inputs["mean"], frozen=True).own()
    updates = Updates(
        each,
        mean=Update(model_of(mean), float(numbers["examples"]), extras_of(mean)),
        count=len(each) or int(numbers["count"]),
        round=number,
        slots=int(numbers.get("slots", 0)),
        buffers=frozenset(name for name in weights if name in backend.untrained),
    )
    state = Arrays(inputs.get("state"), frozen=True).own()
    new = _arrays("aggregate", _call("aggregate", strategy.aggregate, dict(weights), updates, state))
    for name in new.keys() & weights.keys():
        if new[name].dtype != (dtype := weights[name].dtype):
            new[name] = narrowed(new[name], dtype)
    _require("aggregate", new, weights, "return finite arrays with the names and shapes of `weights`")
    state = _arrays("aggregate", state, "left a state")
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
    extras = _arrays("extras", _call("extras", strategy.extras, _read_only(weights), _read_only(state)))
    if bad := next((name for name, array in extras.items() if not is_finite(array)), None):
        raise OpError(f"the strategy's extras returned NaN or infinity in {bad[:80]!r}")
    beside, config = _named(extras), _call("configure", strategy.configure, number, _read_only(state))
    if not isinstance(config, Mapping):
        raise OpError(f"the strategy's configure returned {type(config).__name__}; expected a dict")
    if config or configures:
        try:
            text = json.dumps(dict(config), separators=(",", ":"), allow_nan=False, default=lambda value: value.item()).encode()
        except (AttributeError, TypeError, ValueError):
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


def _call(name: str, method: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return method(*arguments)
    except OpError:
        raise
    except (Exception, SystemExit) as error:
        frames = traceback.extract_tb(error.__traceback__)
        frame = next((each for each in reversed(frames) if each.filename == frames[min(1, len(frames) - 1)].filename), frames[-1])
        raise OpError(
            f"the strategy's {name} raised {type(error).__name__} at {Path(frame.filename).name}:{frame.lineno}: {str(error)[:400]}"
        ) from error


def _arrays(method: str, value: Any, what: str = "returned a value") -> Arrays:
    """Copies, so that the user's code holds no memory of ours."""
    if not isinstance(value, Mapping):
        raise OpError(f"the strategy's {method} returned {type(value).__name__}; expected a dict of numpy arrays")
    for name, array in value.items():
        if not (
            isinstance(name, str) and name and isinstance(array, np.ndarray | np.generic | float | int) and np.asarray(array).dtype in TYPE_NAMES
        ):
            raise OpError(f"the strategy's {method} {what} in which {str(name)[:80]!r} is {type(array).__name__}; expected named arrays of numbers")
    return Arrays({name: np.array(array, order="C") for name, array in value.items()})


def _require(method: str, given: Arrays, like: Mapping[str, Array], hint: str) -> None:
    try:
        require_fit(given, Arrays(like))
    except OpError as error:
        raise OpError(f"the strategy's {method} returned arrays in which {error}; {hint}") from None


def _read_only(arrays: Mapping[str, Array]) -> dict[str, Array]:
    views = {name: array.view() for name, array in arrays.items()}
    for view in views.values():
        view.flags.writeable = False
    return views
