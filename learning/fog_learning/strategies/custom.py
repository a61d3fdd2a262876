"""Runs a Strategy, a user's own aggregation at the server, and carries its config and extras to the nodes.

The config is a few settings for a round, and the extras are arrays, such as control variates, that go to the nodes and
back. Both travel in a "sidecar": additional tensors stored with the model's own, so that every protocol moves them
unchanged. These tensors are named `~DTYPE/NAME` and count as untrained, like running statistics that no optimiser
changes. The config is a tensor of JSON bytes with an empty NAME. All nodes return the same bytes, so averaging keeps
them intact.

Only a job with a Learner has a sidecar. The code that runs the Learner adds it to the first weights, and takes it out
again for training, evaluation and the final model (ADR 61).
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import ARRAY_TYPES, TYPE_NAMES, Array, Arrays, cast_to
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies.base import Strategy, Update, Updates
from fog_learning.strategies.robust import matching_updates
from fog_learning.strategies.update_checks import is_finite, require_matching_tensors

SIDECAR_PREFIX: Final = "~"
CONFIG_TENSOR_NAME: Final = "~U8/"
CONFIG_BYTES: Final = 512


class UntrainedNames(frozenset[str]):
    """A set of the names of untrained tensors, which also contains the name of every sidecar tensor."""

    def __contains__(self, name: object) -> bool:
        return str(name).startswith(SIDECAR_PREFIX) or super().__contains__(name)


def aggregate(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Run the job's strategy on the inputs `weights`, `mean`, `state` and the individual updates add0, add1 ….

    The outputs are the new `state` and the new `weights`, which carry the next round's config and extras. The param
    `slots` is the number of nodes with data.

    A user's strategy runs in a separate process, so it works on copies, and that process has already checked the types.
    Raise OpError if what it returns does not fit the model.
    """
    strategy = inputs["strategy"]
    sent_weights = inputs["weights"]
    mean = inputs["mean"]
    round_number = int(params["round"])
    weights = model_of(sent_weights)
    state = Arrays(inputs.get("state"))
    # Updates whose tensors do not match those that were sent are left out.
    individual_updates = [
        replace(update, weights=model_of(update.weights), extras=extras_of(update.weights))
        for update in matching_updates(inputs, params, sent_weights)
    ]
    updates = Updates(
        individual_updates,
        mean=Update(model_of(mean), float(params["examples"]), extras_of(mean)),
        count=len(individual_updates) or int(params["count"]),
        round=round_number,
        slots=int(params.get("slots", 0)),
        buffers=frozenset(name for name in weights if name in backend.untrained_tensors),
    )
    new_weights = Arrays(strategy.aggregate(weights, updates, state))
    for name in new_weights.keys() & weights.keys():
        if new_weights[name].dtype != (dtype := weights[name].dtype):
            new_weights[name] = cast_to(new_weights[name], dtype)
    _require_matching("aggregate", new_weights, weights, "return finite arrays with the names and shapes of `weights`")
    sidecar = build_sidecar(
        strategy, new_weights, state, round_number + 1, always_send_config=CONFIG_TENSOR_NAME in sent_weights
    )
    config_is_new = CONFIG_TENSOR_NAME in sidecar and CONFIG_TENSOR_NAME not in sent_weights
    # Equal lengths mean that the weights were sent without a sidecar.
    sidecar_is_new = bool(sidecar) and len(sent_weights) == len(weights)
    if config_is_new or sidecar_is_new:
        raise OpError(
            f"the strategy's {'configure' if CONFIG_TENSOR_NAME in sidecar else 'extras'} returned values "
            "that cannot reach the nodes: only a Learner reads them, and only if round 1 has some too; "
            "give the job the section `learner` and return them from round 1 on, or remove the method"
        )
    _require_matching(
        "extras", extras_of(sidecar), extras_of(sent_weights), "keep the names, shapes and dtypes of round 1"
    )
    outputs = {"weights": Arrays({name: new_weights[name] for name in weights} | sidecar)}
    if state:
        outputs["state"] = state
    return outputs, {}


def initial_with_sidecar(strategy: Strategy, weights: Arrays, has_cluster_rounds: bool) -> Arrays:
    """Return the first weights together with the sidecar of round 1.

    `has_cluster_rounds` says that clusters of nodes run several rounds of their own in each round of the server, which
    rules out extras.
    """
    sidecar = build_sidecar(strategy, weights, Arrays(), 1)
    if has_cluster_rounds and extras_of(sidecar):
        raise OpError(
            "method.period: a strategy's extras go to the nodes and back once, "
            "but a cluster would train from their answers; remove the key"
        )
    return Arrays(weights | sidecar, frozen=True)


def build_sidecar(
    strategy: Strategy, weights: Arrays, state: Arrays, round_number: int, always_send_config: bool = False
) -> Arrays:
    """Return the sidecar of these weights for a round. With `always_send_config`, even an empty config is included."""
    extras = strategy.extras(weights, state)
    for name, array in extras.items():
        if not is_finite(array):
            raise OpError(f"the strategy's extras returned NaN or infinity in {name[:80]!r}")
    sidecar = _to_sidecar_names(extras)
    config = strategy.configure(round_number, state)
    if config or always_send_config:
        try:
            text = json.dumps(dict(config), separators=(",", ":"), allow_nan=False).encode()
        except ValueError:
            raise OpError(
                "the strategy's configure may return only finite numbers, strings and booleans; "
                "send arrays with `extras`"
            ) from None
        if len(text) > CONFIG_BYTES:
            raise OpError(
                f"the strategy's configure returned {len(text)} bytes of JSON, and at most {CONFIG_BYTES} fit; "
                "send arrays with `extras`"
            )
        sidecar[CONFIG_TENSOR_NAME] = np.frombuffer(text.ljust(CONFIG_BYTES), np.uint8).copy()
    return sidecar


def model_of(value: Mapping[str, Array]) -> Arrays:
    """Return the model's own tensors, without the sidecar."""
    return Arrays({name: array for name, array in value.items() if not name.startswith(SIDECAR_PREFIX)})


def without_sidecar(content: Any) -> bytearray | memoryview | None:
    """Return encoded weights without their sidecar, or None if they have none."""
    weights = Arrays.decode(content)
    model = model_of(weights)
    return None if len(model) == len(weights) else model.encode()


def extras_of(value: Mapping[str, Array]) -> Arrays:
    """Return the extras in a sidecar, under the names that the strategy gave them."""
    return Arrays(
        {
            name.partition("/")[2]: array
            for name, array in value.items()
            if name.startswith(SIDECAR_PREFIX) and name != CONFIG_TENSOR_NAME
        }
    )


def build_returned_sidecar(sent_sidecar: Arrays, extras: Mapping[str, Array]) -> Arrays:
    """Return the sidecar of a trained model: the config as it came, and the Learner's `round.extras`.

    Raise OpError unless the extras match those that were sent.
    """
    try:
        require_matching_tensors(extras, extras_of(sent_sidecar))
    except OpError as error:
        raise OpError(
            f"train left round.extras in which {error}; keep the names, shapes and dtypes that the job's strategy sent"
        ) from None
    return Arrays(sent_sidecar | _to_sidecar_names(extras))


def sidecar_dtype(name: str) -> np.dtype[Any]:
    return ARRAY_TYPES[name.removeprefix(SIDECAR_PREFIX).partition("/")[0]]


def _to_sidecar_names(extras: Mapping[str, Array]) -> Arrays:
    return Arrays({f"{SIDECAR_PREFIX}{TYPE_NAMES[array.dtype]}/{name}": array for name, array in extras.items()})


def config_of(value: Mapping[str, Array]) -> dict[str, Any]:
    """Return the config in a sidecar, or {} if there is none. Raise OpError if another node has damaged it."""
    try:
        return dict(json.loads(value[CONFIG_TENSOR_NAME].tobytes())) if CONFIG_TENSOR_NAME in value else {}
    except (TypeError, ValueError):
        raise OpError("the strategy's config arrived damaged") from None


def _require_matching(method: str, returned: Arrays, template: Mapping[str, Array], hint: str) -> None:
    try:
        require_matching_tensors(returned, Arrays(template))
    except OpError as error:
        raise OpError(f"the strategy's {method} returned arrays in which {error}; {hint}") from None
