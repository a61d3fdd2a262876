"""Stand-in ops on plain lists of numbers, for testing federated methods that average among neighbours.

An op is a computation that a job's tasks request by name. It maps named `inputs` and scalar `params` to outputs and
metrics. A slot is one node's numbered part of the training data.

The weights are [parameter, share of slot 0, share of slot 1, …]. Training on a slot halves the parameter, adds
`training_increment(slot)`, and sets the shares to a one-hot vector for that slot. Any mean of such weights therefore
shows how much each slot contributed.

In a consensus, a node with n examples starts with the `value` y = n * weights and the mass m = n, and its estimate of
the mean is y / m. The input `add` is an update, `like` is a model of the right shape, and the param `gain` scales the
change that training made.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from itertools import zip_longest
from typing import Any

from fog_common.errors import OpError
from fog_common.runtime.machine import Metrics

SLOTS = 12
Values = dict[str, Any]


def training_increment(slot: int) -> float:
    return math.sin(slot + 1.0)


def examples(slot: int) -> int:
    return 10 + 7 * slot


def _train(task: str, inputs: Values, params: Values) -> tuple[Values, Metrics]:
    slot = int(params["slot"])
    after = 0.5 * inputs["weights"][0] + training_increment(slot)
    metrics = {"examples": examples(slot), "loss": 1.0}
    if "gain" in params:
        delta = after - inputs["weights"][0]
        after = inputs["weights"][0] + params["gain"] * delta
        metrics["norm"] = abs(delta)
    return {"weights": [after, *(1.0 if slot == other else 0.0 for other in range(SLOTS))]}, metrics


def _evaluate_local(task: str, inputs: Values, params: Values) -> tuple[Values, Metrics]:
    """Return an accuracy that identifies the slot, and a loss that identifies the model."""
    slot = int(params["slot"])
    return {}, {
        "accuracy": abs(training_increment(slot)),
        "loss": inputs["weights"][0],
        "examples": float(examples(slot)),
    }


def _accumulate(task: str, inputs: Values, params: Values) -> tuple[Values, Metrics]:
    total = inputs.get("sum") or {"y": [0.0] * len(inputs["add"]), "n": 0.0}
    n = float(params["n"])
    return {"sum": {"y": [y + n * w for y, w in zip(total["y"], inputs["add"], strict=True)], "n": total["n"] + n}}, {}


def _vet(task: str, inputs: Values, params: Values) -> tuple[Values, Metrics]:
    """Check an update without adding it to a sum."""
    _require_same_length(inputs["add"], inputs["like"])
    return {}, {}


def _require_same_length(update: list[float], template: list[float]) -> None:
    if len(update) != len(template):
        raise OpError(f"{len(update)} numbers were received, but the model has {len(template)}")


def _mean(task: str, inputs: Values, params: Values) -> tuple[Values, Metrics]:
    return {"weights": [y / inputs["sum"]["n"] for y in inputs["sum"]["y"]]}, {}


def _pair(task: str, inputs: Values, params: Values) -> tuple[Values, Metrics]:
    """Start a consensus with the node's initial value, which is also what it has `sent` to its neighbours."""
    gain = params.get("gain", 1.0)
    before = inputs["before"] if "before" in inputs else inputs["weights"]
    # Gradient tracking appends values to the weights. They have no earlier value, so they are paired with 0.
    value = [(old + gain * (w - old)) * params["n"] for w, old in zip_longest(inputs["weights"], before, fillvalue=0.0)]
    return {"value": value, "sent": value}, {}


def _mix(task: str, inputs: Values, params: Values) -> tuple[Values, Metrics]:
    """Do one consensus iteration, in which neighbour i has sent from{i} and has the mixing weight w{i}.

    The metric `change`, by which the real op says how far the value has moved, is always 0 here.
    """
    value = list(inputs["value"])
    for i in range(sum(name.startswith("from") for name in inputs)):
        value = [
            y + params[f"w{i}"] * (a - b) for y, a, b in zip(value, inputs[f"from{i}"], inputs["sent"], strict=True)
        ]
    return {"value": value, "sent": value}, {"change": 0.0}


def _settle(task: str, inputs: Values, params: Values) -> tuple[Values, Metrics]:
    """Return the node's estimate of the mean, or slice number `part` if it is cut into `of` slices."""
    mean = [y / params["m"] for y in inputs["value"]]
    slice_index = int(params["part"])
    slice_count = int(params["of"])
    return {"weights": mean[slice_index * len(mean) // slice_count : (slice_index + 1) * len(mean) // slice_count]}, {}


def _join(task: str, inputs: Values, params: Values) -> tuple[Values, Metrics]:
    """Put the slices from `_settle` together again."""
    joined = [value for i in range(len(inputs) - 1) for value in inputs[f"slice{i}"]]
    _require_same_length(joined, inputs["like"])
    return {"weights": joined}, {}


def _spread(task: str, inputs: Values, params: Values) -> tuple[Values, Metrics]:
    """Return the largest distance of a node's estimate from the true mean of its connected component.

    For node i, m{i} is its mass and part{i} the number of its component. The real op gets a random projection of each
    node's value as sketch{i}, but here that is always the value itself, which `exact` = 1 says.
    """
    assert params["exact"] == 1
    values = [inputs[f"sketch{i}"] for i in range(len(inputs))]
    masses = [params[f"m{i}"] for i in range(len(inputs))]
    components = [
        [j for j in range(len(masses)) if params.get(f"part{j}") == params.get(f"part{i}")] for i in range(len(masses))
    ]
    means = [
        [sum(column[j] for j in component) / sum(masses[j] for j in component) for column in zip(*values, strict=True)]
        for component in components
    ]
    distances = (
        math.dist([y / mass for y in value], mean) for value, mass, mean in zip(values, masses, means, strict=True)
    )
    return {}, {"error": max(distances)}


OPS: dict[str, Any] = {
    "init": lambda task, inputs, params: (
        {"weights": [0.0] * (1 + SLOTS)},
        {"examples": examples(params["slot"])} if "slot" in params else {},
    ),
    "train": _train,
    "accumulate": _accumulate,
    "vet": _vet,
    "mean": _mean,
    "pair": _pair,
    "mix": _mix,
    "settle": _settle,
    "join": _join,
    "sketch": lambda task, inputs, params: ({"sketch": inputs["value"]}, {"exact": 1.0}),
    "spread": _spread,
    "evaluate": lambda task, inputs, params: ({}, {"accuracy": 0.5, "loss": 0.5}),
    "evaluate_local": _evaluate_local,
}


def expected_shares(slots: range | list[int]) -> list[float]:
    """Return the shares in a mean that counts each of these slots once, weighted by its examples."""
    total = sum(examples(slot) for slot in slots)
    return [examples(slot) / total if slot in slots else 0.0 for slot in range(SLOTS)]


def expected_accuracy(slots: Collection[int]) -> float:
    """Return the accuracy of a federated evaluation that counts each of these slots once."""
    return sum(examples(slot) * abs(training_increment(slot)) for slot in slots) / sum(map(examples, slots))


def expected_fedavg_parameter(rounds: int, slots: int) -> float:
    """Return the parameter after `rounds` rounds of federated averaging over the first `slots` slots."""
    w = 0.0
    total = sum(examples(slot) for slot in range(slots))
    for _ in range(rounds):
        w = sum(examples(slot) * (0.5 * w + training_increment(slot)) for slot in range(slots)) / total
    return w
