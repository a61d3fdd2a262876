"""A backend without torch, for tests of everything but learning: whole numbers, so that every mean can be checked.

A value is an `array('q')` of `size` numbers. `train` adds `gain(slot, round)` to each, `examples(slot)` is its
weight, `mean` divides and rounds down. A consensus among neighbours (`pair`, `mix`, `settle`) that has come to an end gives the same number as
`mean`. Ops of one model over several sources are digests (fog_sim.standins.vertical).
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
from fog_learning.core.anomaly_scores import scores_part
from fog_learning.core.backend import BackendDefaults
from fog_learning.core.evaluation_sums import regression_part
from fog_learning.job.sections import JobFile
from fog_learning.strategies.commands import add_each
from fog_sim.standins import vertical

MAGIC: Final = b"standin1"
_HEAD: Final = struct.Struct("<8sqq")
"""magic, n (0: weights; else Σ of the weights' scaled n, the value is a sum), count."""
SIZE: Final = 256
SCALE: Final = 1024
"""All n count in 1/1024, since that of a late update is a fraction."""
FINE: Final = 1 << 20
"""A consensus counts in 1/FINE; what its turns lose by rounding stays below 1/SCALE in the weights."""
LARGEST: Final = 1 << 60
"""Of a number that a neighbour sends."""


def gain(slot: int, round: int) -> int:
    """The number that training of a slot adds in a round."""
    return (slot + 1) * 1000 + round


def examples(slot: int) -> int:
    return 10 + slot % 7


class Value:
    """weights (n = 0), or a sum of weights with n = Σ n · SCALE."""

    __slots__ = ("n", "numbers")

    def __init__(self, numbers: array[int], n: int = 0) -> None:
        self.numbers, self.n = numbers, n

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Value) and (self.n, self.numbers) == (other.n, other.numbers)

    __hash__ = None  # type: ignore[assignment]


class StandinBackend(BackendDefaults):
    """size: numbers in a value (8 B each). options: of TorchBackend, ignored."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int, *, size: int = SIZE, **options: Any) -> None:
        self.job = job
        self.slots = dict(slots)
        self.roster_size = roster_size
        self.size = size

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        self.slots, self.roster_size = dict(slots), roster_size

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Value], dict[str, float]]:
        match op:
            case "init":
                return {"weights": Value(array("q", bytes(8 * self.size)))}, {"bytes": 8.0 * self.size}
            case "train":
                slot = int(numbers.get("slot", self.slots.get(task, -1)))
                added = gain(slot, int(numbers["round"]))
                trained = array("q", [number + added for number in self._weights(inputs, "weights").numbers])
                return {"weights": Value(trained)}, {"examples": float(examples(slot)), "loss": 1 / (1 + int(numbers["round"]))}
            case "grant":
                return {}, {}
            case "value_updates":
                return {}, {f"value{i}": float(numbers[f"n{i}"]) / 1000 for i in range(int(numbers["updates"]))}
            case "vet":
                self._vet(inputs)
                return {}, {}
            case "combine":  # every rule is the median
                rows = [inputs[f"add{i}"].numbers for i in range(int(numbers["updates"]))]
                return {"weights": Value(array("q", [sorted(column)[len(rows) // 2] for column in zip(*rows, strict=True)]))}, {}
            case "accumulate":
                self._vet(inputs)
                return {"sum": self._accumulate(inputs, numbers)}, {}
            case "accumulate_all":
                return {"sum": add_each(partial(self.run, "accumulate", task), inputs.get("sum"), inputs, numbers)}, {}
            case "mean":
                total = inputs.get("sum")
                if not isinstance(total, Value) or total.n <= 0:
                    raise OpError("no update to average; the method should have kept the round open")
                return {"weights": Value(array("q", [number // total.n for number in total.numbers]))}, {"n": total.n / SCALE}
            case "pair" if "before" not in inputs:
                scaled = round(numbers["n"] * FINE)
                value = Value(array("q", [scaled * number for number in self._weights(inputs, "weights").numbers]))
                return {"value": value, "sent": value}, {}
            case "mix":
                return self._mix(inputs, numbers)
            case "settle" if int(numbers["of"]) == 1:
                y, m = inputs["value"].numbers, float(numbers["m"]) * FINE
                return {"weights": Value(array("q", [math.floor(number / m + 1 / SCALE) for number in y]))}, {}
            case "sketch":
                return {"sketch": inputs["value"]}, {"exact": 1.0}
            case "spread":
                means = [inputs[f"sketch{i}"].numbers[0] / (FINE * float(numbers[f"m{i}"])) for i in range(len(inputs))]
                return {}, {"error": max(means) - min(means)}
            case "difference":
                pairs = zip(inputs["trained"].numbers, inputs["base"].numbers, strict=True)
                return {"change": Value(array("q", [after - before for after, before in pairs]))}, {}
            case "advance":
                return {"weights": self._advance(inputs, numbers)}, {}
            case "server_opt" | "aggregate":
                return {"weights": self._weights(inputs, "mean")}, {}
            case "evaluate" | "evaluate_local":
                first = self._weights(inputs, "weights").numbers[0]
                wrong = 1000.0 / (first + 1000.0)
                scores = regression_part([wrong], [0.0], [1.0]) if self.job.regression else {"accuracy": first / (first + 1000.0)}
                scores = scores_part([wrong] * 100) if self.job.finds_anomalies else scores
                return {}, {**scores, "loss": wrong, "examples": 100.0}
            case _ if op in vertical.OPS:
                parts, gives = vertical.run(op, {name: value.numbers for name, value in inputs.items()}, numbers, self.roster_size)
                return {name: Value(array("q", part)) for name, part in parts.items()}, gives
            case _:
                raise OpError(f"the stand-in has no op {op!r}")

    @staticmethod
    def encode(value: Value) -> bytearray:
        content = bytearray(_HEAD.pack(MAGIC, value.n, len(value.numbers)))
        content += value.numbers.tobytes()
        return content

    def decode(self, content: bytes | bytearray | memoryview) -> Value:
        """WireError for bytes that are not a value."""
        if len(content) < _HEAD.size:
            raise WireError(f"a stand-in value needs {_HEAD.size} B, this has {len(content)}")
        magic, n, count = _HEAD.unpack_from(content)
        if magic != MAGIC or count * 8 != len(content) - _HEAD.size:
            raise WireError("not a stand-in value")
        numbers = array("q")
        numbers.frombytes(memoryview(content)[_HEAD.size :])
        return Value(numbers, n)

    def _weights(self, inputs: Mapping[str, Any], name: str) -> Value:
        value = inputs.get(name)
        if not isinstance(value, Value) or value.n:
            raise OpError(f"{name} is not a value of weights")
        return value

    def _vet(self, inputs: Mapping[str, Any]) -> None:
        add, like = inputs["add"], inputs.get("like")
        if like is not None and (add.n or len(add.numbers) != len(like.numbers)):
            raise OpError(f"{len(add.numbers)} numbers were received, but the model has {len(like.numbers)}")

    def _mix(self, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Value], dict[str, float]]:
        value, sent = inputs["value"], inputs["sent"].numbers
        mixed = list(value.numbers)
        for i in range(sum(name.startswith("from") for name in inputs)):
            other, w = inputs[f"from{i}"].numbers, numbers[f"w{i}"]
            if len(other) != len(sent) or max(map(abs, other)) > LARGEST:
                return {"value": value, "sent": inputs["sent"]}, {"bad": i + 1.0}
            mixed = [y + round(w * (theirs - mine)) for y, theirs, mine in zip(mixed, other, sent, strict=True)]
        value = Value(array("q", mixed))
        return {"value": value, "sent": value}, {"change": 0.0}

    def _advance(self, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> Value:
        """Every rule is the mean."""
        updates, total = range(int(numbers["updates"])), None
        for i in updates:
            total = self._accumulate({"sum": total, "add": inputs[f"add{i}"]}, {"n": numbers[f"n{i}"] * numbers[f"factor{i}"]})
        assert total is not None
        n = SCALE * sum(int(numbers[f"n{i}"]) for i in updates)
        return Value(array("q", [old + added // n for old, added in zip(inputs["weights"].numbers, total.numbers, strict=True)]))

    def _accumulate(self, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> Value:
        total, add = inputs.get("sum"), inputs["add"]
        scaled, n = (1, add.n) if add.n else (round(numbers["n"] * SCALE), round(numbers["n"] * SCALE))
        if total is None:
            total = Value(array("q", bytes(8 * len(add.numbers))))
        if len(total.numbers) != len(add.numbers):
            raise OpError(f"{len(add.numbers)} numbers cannot be added to {len(total.numbers)}")
        return Value(array("q", [a + scaled * b for a, b in zip(total.numbers, add.numbers, strict=True)]), total.n + n)
