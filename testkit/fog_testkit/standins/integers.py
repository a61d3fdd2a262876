"""A stand-in backend that computes on integers instead of tensors, so that tests can check every mean exactly.

A backend runs ops, the computations that the tasks of a federated job request by name, with named `inputs` and scalar
`params`. A slot is one node's numbered part of the training data, and `roster_size` is the number of slots.

A value is an `array('q')` of `size` integers. `train` adds `training_increment(slot, round)` to each, and the update's
weight `n` is `examples(slot)`. `accumulate` adds the update `add` to a weighted `sum` after checking it against the
model `like`, and `mean` divides and rounds down.

Nodes can also average with their neighbours. Each has a value y and a mass m, and its estimate of the mean is y / m.
Once converged, that consensus gives the same result as `mean`. The ops of vertical learning compute digests instead
(see fog_testkit.standins.vertical).
"""

from __future__ import annotations

import math
import struct
from array import array
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from fog_common.errors import OpError, WireError
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.backend import BackendDefaults
from fog_learning.core.evaluation.anomaly_scores import scores_partial_result
from fog_learning.core.evaluation.evaluation_sums import regression_partial_result
from fog_learning.job.sections import JobFile
from fog_learning.strategies.commands import accumulate_each
from fog_testkit.standins import vertical

MAGIC: Final = b"standin1"
_HEADER: Final = struct.Struct("<8sqq")
"""The header of an encoded value: the magic bytes, `Value.n`, and the number of integers that follow."""
DEFAULT_SIZE: Final = 256
WEIGHT_SCALE: Final = 1024
"""Aggregation weights are fixed-point numbers in units of 1/1024, because a late update has a fractional weight."""
CONSENSUS_SCALE: Final = 1 << 20
"""The fixed-point scale of a consensus. It keeps the rounding error of all iterations below 1 / WEIGHT_SCALE."""
MAX_MAGNITUDE: Final = 1 << 60
"""The largest absolute value that is accepted from a neighbour."""


def training_increment(slot: int, round: int) -> int:
    """Return the number that a slot's training adds to every element in a round."""
    return (slot + 1) * 1000 + round


def examples(slot: int) -> int:
    return 10 + slot % 7


class Value:
    """Model weights if `n` is 0. Otherwise a weighted sum of models, whose total weight is `n` / WEIGHT_SCALE."""

    __slots__ = ("n", "values")

    def __init__(self, values: array[int], n: int = 0) -> None:
        self.values, self.n = values, n

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Value) and (self.n, self.values) == (other.n, other.values)

    __hash__ = None  # type: ignore[assignment]


class StandinBackend(BackendDefaults):
    """The integer backend. A value has `size` integers of 8 bytes each, and TorchBackend's options are ignored."""

    def __init__(
        self, job: JobFile, slots: Mapping[str, int], roster_size: int, *, size: int = DEFAULT_SIZE, **options: Any
    ) -> None:
        self.job = job
        self.slots = dict(slots)
        self.roster_size = roster_size
        self.size = size

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        self.slots, self.roster_size = dict(slots), roster_size

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Value], dict[str, float]]:
        match op:
            case "init":
                return {"weights": Value(array("q", bytes(8 * self.size)))}, {"bytes": 8.0 * self.size}
            case "train":
                slot = int(params.get("slot", self.slots.get(task, -1)))
                added = training_increment(slot, int(params["round"]))
                trained = array("q", [number + added for number in self._weights(inputs, "weights").values])
                loss = 1 / (1 + int(params["round"]))
                return {"weights": Value(trained)}, {"examples": float(examples(slot)), "loss": loss}
            case "grant":  # ask which nodes may send; an empty answer allows all
                return {}, {}
            case "value_updates":  # score the contribution of each update
                return {}, {f"value{i}": float(params[f"n{i}"]) / 1000 for i in range(int(params["updates"]))}
            case "vet":  # check an update without adding it
                self._check_shape(inputs)
                return {}, {}
            case "combine":  # the median stands in for every robust rule
                updates = [inputs[f"add{i}"].values for i in range(int(params["updates"]))]
                medians = [sorted(column)[len(updates) // 2] for column in zip(*updates, strict=True)]
                return {"weights": Value(array("q", medians))}, {}
            case "accumulate":
                self._check_shape(inputs)
                return {"sum": self._accumulate(inputs, params)}, {}
            case "accumulate_all":
                accumulate = partial(self.run, "accumulate", task)
                return {"sum": accumulate_each(accumulate, inputs.get("sum"), inputs, params)}, {}
            case "mean":
                total = inputs.get("sum")
                if not isinstance(total, Value) or total.n <= 0:
                    raise OpError("no update to average; the method should have kept the round open")
                mean = array("q", [number // total.n for number in total.values])
                return {"weights": Value(mean)}, {"n": total.n / WEIGHT_SCALE}
            # Start a consensus with y = n * weights. Scaling the change since the weights `before` is not supported.
            case "pair" if "before" not in inputs:
                scaled = round(params["n"] * CONSENSUS_SCALE)
                value = Value(array("q", [scaled * number for number in self._weights(inputs, "weights").values]))
                return {"value": value, "sent": value}, {}
            case "mix":
                return self._mix(inputs, params)
            case "settle" if int(params["of"]) == 1:  # end a consensus; `of` is the number of slices of the result
                y = inputs["value"].values
                m = float(params["m"]) * CONSENSUS_SCALE
                # The added 1 / WEIGHT_SCALE keeps rounding errors from pulling a whole number down to the next.
                return {"weights": Value(array("q", [math.floor(number / m + 1 / WEIGHT_SCALE) for number in y]))}, {}
            case "sketch":  # summarise y, here without loss
                return {"sketch": inputs["value"]}, {"exact": 1.0}
            case "spread":  # measure from the sketches how far the nodes' estimates differ
                means = [
                    inputs[f"sketch{i}"].values[0] / (CONSENSUS_SCALE * float(params[f"m{i}"]))
                    for i in range(len(inputs))
                ]
                return {}, {"error": max(means) - min(means)}
            case "difference":
                pairs = zip(inputs["trained"].values, inputs["base"].values, strict=True)
                return {"change": Value(array("q", [after - before for after, before in pairs]))}, {}
            case "advance":
                return {"weights": self._advance(inputs, params)}, {}
            case "server_opt" | "aggregate":  # a server optimiser or a custom strategy just passes the mean on
                return {"weights": self._weights(inputs, "mean")}, {}
            case "evaluate" | "evaluate_local":
                first = self._weights(inputs, "weights").values[0]
                error = 1000.0 / (first + 1000.0)
                if self.job.regression:
                    scores = regression_partial_result([error], [0.0], [1.0])  # a target of mean 0 and variance 1
                else:
                    scores = {"accuracy": first / (first + 1000.0)}
                if self.job.finds_anomalies:
                    scores = scores_partial_result([error] * 100)
                return {}, {**scores, "loss": error, "examples": 100.0}
            case _ if op in vertical.OPS:
                parts, metrics = vertical.run(
                    op, {name: value.values for name, value in inputs.items()}, params, self.roster_size
                )
                return {name: Value(array("q", part)) for name, part in parts.items()}, metrics
            case _:
                raise OpError(f"the stand-in has no op {op!r}")

    @staticmethod
    def encode(value: Value) -> bytearray:
        content = bytearray(_HEADER.pack(MAGIC, value.n, len(value.values)))
        content += value.values.tobytes()
        return content

    def decode(self, content: bytes | bytearray | memoryview) -> Value:
        """Decode a value, or raise WireError if the bytes are not one."""
        if len(content) < _HEADER.size:
            raise WireError(f"a stand-in value needs {_HEADER.size} B, this has {len(content)}")
        magic, n, count = _HEADER.unpack_from(content)
        if magic != MAGIC or count * 8 != len(content) - _HEADER.size:
            raise WireError("not a stand-in value")
        values = array("q")
        values.frombytes(memoryview(content)[_HEADER.size :])
        return Value(values, n)

    def _weights(self, inputs: Mapping[str, Any], name: str) -> Value:
        value = inputs.get(name)
        if not isinstance(value, Value) or value.n:
            raise OpError(f"{name} is not a value of weights")
        return value

    def _check_shape(self, inputs: Mapping[str, Any]) -> None:
        update, template = inputs["add"], inputs.get("like")
        if template is not None and (update.n or len(update.values) != len(template.values)):
            raise OpError(f"{len(update.values)} numbers were received, but the model has {len(template.values)}")

    def _mix(self, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> tuple[dict[str, Value], dict[str, float]]:
        """Do one consensus iteration: y += sum of w{i} * (from{i} - sent), where `sent` is what this node sent.

        If a neighbour's value is invalid, nothing changes, and the metric `bad` is that neighbour's index plus 1.
        """
        value, sent = inputs["value"], inputs["sent"].values
        mixed = list(value.values)
        for i in range(sum(name.startswith("from") for name in inputs)):
            other = inputs[f"from{i}"].values
            w = params[f"w{i}"]
            if len(other) != len(sent) or max(map(abs, other)) > MAX_MAGNITUDE:
                return {"value": value, "sent": inputs["sent"]}, {"bad": i + 1.0}
            mixed = [
                y + round(w * (neighbour_value - sent_value))
                for y, neighbour_value, sent_value in zip(mixed, other, sent, strict=True)
            ]
        value = Value(array("q", mixed))
        return {"value": value, "sent": value}, {"change": 0.0}

    def _advance(self, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> Value:
        """Apply an asynchronous round: add the weighted mean of the changes, whichever rule the job names.

        Change i is `add{i}`, from `n{i}` examples. `factor{i}` is the server's learning rate, discounted for staleness.
        """
        updates = range(int(params["updates"]))
        total = None
        for i in updates:
            total = self._accumulate(
                {"sum": total, "add": inputs[f"add{i}"]}, {"n": params[f"n{i}"] * params[f"factor{i}"]}
            )
        assert total is not None
        n = WEIGHT_SCALE * sum(int(params[f"n{i}"]) for i in updates)
        return Value(
            array("q", [old + added // n for old, added in zip(inputs["weights"].values, total.values, strict=True)])
        )

    def _accumulate(self, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> Value:
        total, update = inputs.get("sum"), inputs["add"]
        if update.n:  # it is a weighted sum already
            factor, n = 1, update.n
        else:
            factor = n = round(params["n"] * WEIGHT_SCALE)
        if total is None:
            total = Value(array("q", bytes(8 * len(update.values))))
        if len(total.values) != len(update.values):
            raise OpError(f"{len(update.values)} numbers cannot be added to {len(total.values)}")
        return Value(
            array("q", [a + factor * b for a, b in zip(total.values, update.values, strict=True)]), total.n + n
        )
