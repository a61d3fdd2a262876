"""Simulates over-the-air aggregation, in which nodes send analogue signals at once and the channel adds them up.

It wraps a job's backend, which runs the ops, so the learning algorithm needs no change. The update stays here as the
node's signal, and the node sends a small report instead. Three kinds of ops behave differently from the backend's:

- The op that produces an update, usually `train`, runs as usual. Its difference from the round's model is kept as the
  signal, and its output `weights` is replaced by the report.
- `accumulate` and `accumulate_all`, which normally add one or several updates to a running sum, only collect the
  reports. The input `add` is the update, `like` is the round's model, and the param `n` is the number of examples.
- `mean` transmits all reported signals at once. The new weights are the round's model plus the received sum divided by
  the number of examples.

A report holds the signal's norm and the tensors that no optimiser changes, such as batch-norm statistics. Noise would
break those, for example by making a variance negative.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import numpy as np
from msgspec import Struct

from fog_common.errors import OpError
from fog_common.runtime.machine import MAX_SPOOLED_PER_TYPE
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, cast_to, to_float64
from fog_learning.core.backend import Backend, OpResult
from fog_learning.strategies.commands import accumulate_each
from fog_learning.strategies.fedavg import round_to_grid
from fog_sim.radio.superposition import AirChannel, AirTransmission

if TYPE_CHECKING:
    from fog_learning.training.backends.tensors import TensorBackend

REPORT_TENSOR: Final = "#report"
"""The name of the tensor in a report that holds the slot, the signal's serial number and its Euclidean norm."""
MAX_KEPT_SIGNALS: Final = MAX_SPOOLED_PER_TYPE + 1
"""How many signals a node keeps: one for each report that it stores (spools) for resending, and a newer one."""


class NodeSignal(Struct, frozen=True):
    slot: int
    round: int
    values: Array
    """The trained tensors minus those of the round's model, concatenated in order of name."""


class Reports(Struct, frozen=True):
    """The collected reports, which take the place of a running sum. They are never checkpointed or sent.

    `base_model` is the model at the start of the round.
    """

    base_model: Any
    parts: list[tuple[float, NodeSignal, Arrays]]
    """The number of examples, the signal and the report of each node."""


class AirOps:
    """Wraps a backend so that its updates are summed over the air."""

    def __init__(self, backend: Backend, summable_op: str, channel: AirChannel) -> None:
        """Wrap a backend whose values are named tensors. `summable_op` is the op that produces an update."""
        self.backend = backend
        self._summable_op = summable_op
        self._channel = channel
        self._signals: dict[int, dict[int, NodeSignal]] = {}
        """The kept signals, by slot and serial number."""
        self.pending_transmission: AirTransmission | None = None
        """The transmission that the last op implies, whose time and energy the caller still has to simulate."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        self.pending_transmission = None
        match op:
            case "accumulate":
                reports = inputs.get("sum") or Reports(inputs["like"], [])
                reports.parts.append(self._read_report(inputs["add"], float(params["n"])))
                return {"sum": reports}, {}
            case "accumulate_all":  # collect the batch separately, so that a bad report leaves the sum unchanged
                batch = accumulate_each(partial(self.run, "accumulate", task), None, inputs, params)
                reports = inputs.get("sum") or Reports(inputs["like"], [])
                reports.parts.extend(batch.parts)
                return {"sum": reports}, {}
            case "mean" if inputs.get("sum") is not None:
                return self._mean(inputs["sum"])
        outputs, metrics = self.backend.run(op, task, inputs, params)
        if op == self._summable_op:
            slot, round_number = int(params["slot"]), int(params["round"])
            report = self._make_report(slot, round_number, inputs["weights"], outputs["weights"])
            outputs = {**outputs, "weights": report}
        return outputs, metrics

    def _make_report(self, slot: int, round_number: int, before: Any, after: Any) -> Any:
        round_model, trained = self._to_arrays(before), self._to_arrays(after)
        analog_names = self._analog_names(round_model)
        deltas = [(to_float64(trained[name]) - to_float64(round_model[name])).reshape(-1) for name in analog_names]
        values = np.concatenate(
            deltas, dtype=np.float64 if round_model[analog_names[0]].dtype == np.float64 else np.float32
        )
        slot_signals = self._signals.setdefault(slot, {})
        serial = max(slot_signals, default=0) + 1
        slot_signals[serial] = NodeSignal(slot, round_number, values)
        slot_signals.pop(serial - MAX_KEPT_SIGNALS, None)
        report = {REPORT_TENSOR: np.array([slot, serial, np.linalg.norm(to_float64(values))])}
        untrained = {name: tensor for name, tensor in trained.items() if name not in analog_names}
        return self._to_backend_value(Arrays(report | untrained))

    def _read_report(self, value: Any, n: float) -> tuple[float, NodeSignal, Arrays]:
        report = self._to_arrays(value)
        slot, serial, norm = report[REPORT_TENSOR]
        if (signal := self._signals[int(slot)].get(int(serial))) is None:
            raise OpError(
                f"the node has trained {MAX_KEPT_SIGNALS} times since this report, and no longer has its update"
            )
        if not np.isfinite(norm):
            raise OpError("the length of its update is not finite")
        return n, signal, report

    def _mean(self, reports: Reports) -> OpResult:
        round_model = self._to_arrays(reports.base_model)
        parts = sorted(reports.parts, key=lambda part: part[1].slot)
        examples = sum(n for n, _, _ in parts)
        _, first_signal, _ = parts[0]
        signals = {signal.slot: (n, signal.values) for n, signal, _ in parts}
        received, self.pending_transmission = self._channel.superpose(first_signal.round, signals)
        analog_names = self._analog_names(round_model)
        tensor_ends = np.cumsum([round_model[name].size for name in analog_names])
        deltas = dict(zip(analog_names, np.split(received, tensor_ends[:-1]), strict=True))
        reported = {name: tensor for _, _, report in parts for name, tensor in report.items() if name != REPORT_TENSOR}
        weights = Arrays()
        for name, tensor in (round_model | reported).items():
            if name in deltas:
                mean = to_float64(tensor) + deltas[name].reshape(tensor.shape) / examples
            else:
                mean = (
                    np.sum([n * to_float64(self._reported_tensor(report, name)) for n, _, report in parts], axis=0)
                    / examples
                )
            weights[name] = cast_to(mean, tensor.dtype)
        # Like the ordinary mean, the result is rounded to multiples of 2^-32.
        outputs = {"weights": self._to_backend_value(round_to_grid(weights))}
        return outputs, {"n": examples, "bytes": float(weights.size_bytes)}

    def _reported_tensor(self, report: Arrays, name: str) -> Array:
        """Return a reported tensor, or its initial value if it is a pretrained one that the node keeps frozen."""
        if name in report:
            return report[name]
        return cast("TensorBackend", self.backend).models.frozen_base.initial_weights[name]

    def _analog_names(self, model: Arrays) -> list[str]:
        """Return the names of the tensors that are sent as an analogue signal, which are the trained ones."""
        return sorted(model.keys() - cast("ArrayBackend", self.backend).untrained_tensors)

    def _to_arrays(self, value: Any) -> Arrays:
        return Arrays.decode(self.backend.encode(value))

    def _to_backend_value(self, arrays: Arrays) -> Any:
        return self.backend.decode(arrays.encode())
