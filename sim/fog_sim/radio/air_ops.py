"""The ops of a job whose updates add up over the air (ADR 48).

| op                         | over the air                                                                                             |
|----------------------------|----------------------------------------------------------------------------------------------------------|
| `Method.summed`            | runs; its difference to the round's model stays here as the node's signal, and its `weights` are a report |
| accumulate, accumulate_all | note the reports                                                                                         |
| mean                       | all reported signals are sent at once; weights = the round's model + received sum / examples             |

A report has the signal's length and the tensors that no optimiser changes, which noise would break: a variance must not be negative.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import numpy as np
from msgspec import Struct

from fog_common.errors import OpError
from fog_common.runtime.machine import WHOLE
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, narrowed, widened
from fog_learning.core.backend import Backend, OpResult
from fog_learning.strategies.commands import add_each
from fog_learning.strategies.fedavg import on_grid
from fog_sim.radio.superposition import AirChannel, Superposed

if TYPE_CHECKING:
    from fog_learning.training.backends.tensors import TensorBackend

REPORT: Final = "#report"
"""Tensor of a report: slot, number of the signal, its Euclidean length."""
KEPT: Final = WHOLE + 1
"""Signals that a node keeps: those whose reports its spool may send again, and a newer one."""


class NodeSignal(Struct, frozen=True):
    slot: int
    round: int
    values: Array
    """Trained tensors minus those of the round's model, by name in one vector."""


class Reports(Struct, frozen=True):
    """The value in place of a sum; never saved or sent. like: the round's model."""

    like: Any
    parts: list[tuple[float, NodeSignal, Arrays]]
    """(examples, signal, report)."""


class AirOps:
    def __init__(self, backend: Backend, summed: str, channel: AirChannel) -> None:
        """backend: its values are named tensors. summed: the op that makes an update."""
        self.backend, self._summed, self._channel = backend, summed, channel
        self._signals: dict[int, dict[int, NodeSignal]] = {}
        """Slot -> number -> signal."""
        self.due: Superposed | None = None
        """The transmission that the last op stands for."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        self.due = None
        match op:
            case "accumulate":
                part, reports = self._heard(inputs["add"], float(numbers["n"])), inputs.get("sum") or Reports(inputs["like"], [])
                reports.parts.append(part)
                return {"sum": reports}, {}
            case "accumulate_all":  # whole or not at all
                batch = add_each(partial(self.run, "accumulate", task), None, inputs, numbers)
                reports = inputs.get("sum") or Reports(inputs["like"], [])
                reports.parts.extend(batch.parts)
                return {"sum": reports}, {}
            case "mean" if inputs.get("sum") is not None:
                return self._mean(inputs["sum"])
        outputs, measured = self.backend.run(op, task, inputs, numbers)
        if op == self._summed:
            outputs = {**outputs, "weights": self._report(int(numbers["slot"]), int(numbers["round"]), inputs["weights"], outputs["weights"])}
        return outputs, measured

    def _report(self, slot: int, number: int, before: Any, after: Any) -> Any:
        base, trained = self._arrays(before), self._arrays(after)
        analog = self._analog(base)
        ways = [(widened(trained[name]) - widened(base[name])).reshape(-1) for name in analog]
        values = np.concatenate(ways, dtype=np.float64 if base[analog[0]].dtype == np.float64 else np.float32)
        kept = self._signals.setdefault(slot, {})
        serial = max(kept, default=0) + 1
        kept[serial] = NodeSignal(slot, number, values)
        kept.pop(serial - KEPT, None)
        report = {REPORT: np.array([slot, serial, np.linalg.norm(widened(values))])}
        return self._value(Arrays(report | {name: tensor for name, tensor in trained.items() if name not in analog}))

    def _heard(self, value: Any, n: float) -> tuple[float, NodeSignal, Arrays]:
        report = self._arrays(value)
        slot, serial, length = report[REPORT]
        if (signal := self._signals[int(slot)].get(int(serial))) is None:
            raise OpError(f"the node has trained {KEPT} times since this report, and no longer has its update")
        if not np.isfinite(length):
            raise OpError("the length of its update is not finite")
        return n, signal, report

    def _mean(self, reports: Reports) -> OpResult:
        base, parts = self._arrays(reports.like), sorted(reports.parts, key=lambda part: part[1].slot)
        examples = sum(n for n, _, _ in parts)
        received, self.due = self._channel.superposed(parts[0][1].round, {signal.slot: (n, signal.values) for n, signal, _ in parts})
        analog = self._analog(base)
        ways = dict(zip(analog, np.split(received, np.cumsum([base[name].size for name in analog])[:-1]), strict=True))
        reported = {name: tensor for _, _, report in parts for name, tensor in report.items() if name != REPORT}
        weights = Arrays()
        for name, tensor in (base | reported).items():
            if name in ways:
                mean = widened(tensor) + ways[name].reshape(tensor.shape) / examples
            else:
                mean = np.sum([n * widened(self._reported(report, name)) for n, _, report in parts], axis=0) / examples
            weights[name] = narrowed(mean, tensor.dtype)
        return {"weights": self._value(on_grid(weights))}, {"n": examples, "bytes": float(weights.size_bytes)}

    def _reported(self, report: Arrays, name: str) -> Array:
        """A report lacks the tensors of a frozen base that its node has not unfrozen."""
        return report[name] if name in report else cast("TensorBackend", self.backend).models.base.first[name]

    def _analog(self, model: Arrays) -> list[str]:
        return sorted(model.keys() - cast("ArrayBackend", self.backend).untrained)

    def _arrays(self, value: Any) -> Arrays:
        return Arrays.decode(self.backend.encode(value))

    def _value(self, arrays: Arrays) -> Any:
        return self.backend.decode(arrays.encode())
