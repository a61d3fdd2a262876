"""The test oracles that check network-aware learning (Tu et al. 2020) after a simulation with injected faults.

In that method, rows (training examples) arrive at the nodes over time, in several intervals per round. A plan says
which rows a node trains on, sends to another node, or discards. A node is identified by its slot number.

The oracles replace the job's ops (named tensor computations). A model is the list of the rows that it has learned from,
so any duplicated or lost row is visible.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from random import Random
from typing import Any

import numpy as np

from fog_common.runtime.machine import Metrics
from fog_learning.core.array_backend import run_numpy_op
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile
from fog_learning.protocols.offload.movement.costs import COST_COMPONENTS
from fog_learning.strategies.fedavg import EXAMPLE_COUNT_KEY
from fog_testkit.campaigns.oracles.base import SharesOracle, Verdict

ROWS_PER_INTERVAL = 3
"""Rows that arrive at each slot in an interval."""
MAX_PROCESSING_ROUNDS = 4
"""A row must be processed within this many rounds of its arrival, if all trainers took part in them."""
COUNTS_TENSOR = "rows.weight"


class MovingRowsOracle(SharesOracle):
    """Tracks every row, which is named `slot.interval.k`.

    With a plan (the input `flows`), each row is kept, sent to another slot or discarded. Without a plan it is kept.
    `run` executes each op by the method of the same name, such as `_receive_rows` for `receive_rows`. Each returns the
    outputs and metrics of the real op, with dummy values for those that the checks do not need.

    `slots` maps each training task to its slot, and `roster_size` is the number of slots. The base class provides the
    list `violations`, and the set `trainings` of the (slot, round) pairs that have trained.
    """

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        rng = Random(job.seed)
        # Each slot is listed twice, so that it is twice as likely as discarding (-1).
        choices = [-1, *range(roster_size), *range(roster_size)]
        self.destinations = [
            [rng.choice([slot, *choices]) for _ in range(ROWS_PER_INTERVAL)] for slot in range(roster_size)
        ]
        """`destinations[slot][k]` is the slot that processes the k-th row of each interval, or -1 to discard it."""
        self.intervals = int(job.method["local_steps"])
        """The number of intervals in a round."""
        self.arrived: set[str] = set()
        """The rows that have arrived and were not discarded."""
        self.processed: set[str] = set()

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        outputs, metrics = getattr(self, f"_{op}")(inputs, params)
        return outputs, {name: float(value) for name, value in metrics.items()}

    def _init(self, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> tuple[dict[str, Any], Metrics]:
        return {"weights": []}, {"bytes": 0}

    def _plan_rows(self, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> tuple[dict[str, Any], Metrics]:
        flows: dict[str, Any] = {f"flows{slot}": [] for slot in range(len(self.destinations))}
        # The plan is empty, because `destinations` routes the rows. The metrics are its costs and the cost it saves.
        return flows, {"saving": 0, "discard": 0, **dict.fromkeys(COST_COMPONENTS, 0)}

    def _receive_rows(self, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> tuple[dict[str, Any], Metrics]:
        """Divide the rows of the intervals `first` to `last` into the outputs `kept` and, per receiver, to{slot}."""
        slot = int(params["slot"])
        intervals = range(int(params["first"]), int(params["last"]) + 1)
        destinations = self.destinations[slot] if "flows" in inputs else [slot] * ROWS_PER_INTERVAL
        rows = [
            (f"{slot}.{interval}.{k}", destination)
            for interval in intervals
            for k, destination in enumerate(destinations)
        ]
        outputs: dict[str, Any] = {"kept": [row for row, destination in rows if destination == slot]}
        receivers = sorted({destination for _, destination in rows} - {slot, -1})
        for receiver in receivers:
            outputs[f"to{receiver}"] = [row for row, destination in rows if destination == receiver]
        self.arrived |= {row for value in outputs.values() for row in value}
        counts = {f"rows{name.removeprefix('to')}": len(value) for name, value in outputs.items() if name != "kept"}
        kept = len(outputs["kept"])
        discarded = sum(destination < 0 for _, destination in rows)
        return outputs, {
            "arrived": len(rows),
            "kept": kept,
            "discarded": discarded,
            "row_bytes": 1,
            "known": 0,  # the real op reports the number of rows in the node's files
            **counts,
        }

    def _check_rows(self, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> tuple[dict[str, Any], Metrics]:
        return {}, {}

    def _train_interval(self, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> tuple[dict[str, Any], Metrics]:
        """Learn from the rows that are due in an interval.

        The slot's own rows (the input `kept`) are due if they arrived from the interval `first` up to this one. Each
        input from{name} holds rows that another slot has sent. Those are due if they arrived at their sender before
        this interval, and within the range that the params since{name} and last{name} give.
        """
        current_interval = int(params["interval"])
        first = int(params["first"])
        round_number = (current_interval - 1) // self.intervals + 1
        self.trainings.add((int(params["slot"]), round_number))
        rows = [row for row in inputs["kept"] if first <= _interval_of(row) <= current_interval]
        transfer_names = [name.removeprefix("from") for name in inputs if name.startswith("from")]
        for name in transfer_names:
            since = int(params[f"since{name}"])
            last = min(int(params[f"last{name}"]), current_interval - 1)
            rows += [row for row in inputs[f"from{name}"] if since <= _interval_of(row) <= last]
        self.processed |= set(rows)
        return {"weights": inputs["weights"] + rows}, {"examples": params.get("examples", 0) + len(rows), "loss": 0.0}

    def _accumulate(self, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> tuple[dict[str, Any], Metrics]:
        """Add to `sum` the rows that the update `add` has beyond `like`, the model with which the round began."""
        starting_model = inputs["like"]
        learned = (Counter(inputs["add"]) - Counter(starting_model)).elements()
        return {"sum": (inputs.get("sum") or starting_model) + list(learned)}, {}

    def _mean(self, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> tuple[dict[str, Any], Metrics]:
        return {"weights": inputs["sum"]}, {}

    def _evaluate(self, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> tuple[dict[str, Any], Metrics]:
        return {}, {"accuracy": 0.5, "loss": 0.5, "examples": 100}

    def duplicate_rows(self, weights: Iterable[str]) -> list[str]:
        """Return the rows from which the model has learned more than once."""
        return sorted(row for row, times in Counter(weights).items() if times > 1)

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Check that a finished job has learned no row twice, and has lost none.

        The history has one record per round, whose `absent` lists the slots that are missing from the round's model.
        """
        violations = list(self.violations)
        learned = self.decode(weights)
        history = status["history"]
        if duplicates := self.duplicate_rows(learned):
            violations.append(f"{len(duplicates)} rows are twice in the model: {', '.join(duplicates[:4])}")
        last_due_interval = (len(history) - MAX_PROCESSING_ROUNDS) * self.intervals
        if not any(record["absent"] for record in history[-MAX_PROCESSING_ROUNDS:]):
            lost = sorted(row for row in self.arrived - self.processed if _interval_of(row) <= last_due_interval)
            if lost:
                violations.append(f"{len(lost)} rows were neither processed nor discarded: {', '.join(lost[:4])}")
        every_update_counted = not any(record["absent"] for record in history)
        return Verdict(violations, every_update_counted)


class CodedMovingRowsOracle(MovingRowsOracle):
    """The oracle for a compressed job, with the real codecs.

    The model has one weight per row, and training on the row adds 1 to it. The server sums the updates instead of
    averaging them, so a weight counts how often its row has entered the model.
    """

    untrained_tensors: frozenset[str] = frozenset()
    """The real ops ask for the names of the model's buffers and frozen parameters. This model has none."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self.method = method_of(job)
        intervals = range(1, job.train.rounds * self.intervals + 1)
        self.rows = [
            f"{slot}.{interval}.{k}"
            for slot in range(roster_size)
            for interval in intervals
            for k in range(ROWS_PER_INTERVAL)
        ]

    def initial_arrays(self) -> Arrays:
        return Arrays({COUNTS_TENSOR: np.zeros(len(self.rows), np.float32)}, frozen=True)

    def count_rows(self, slot: int) -> int:
        return len(self.rows) // len(self.destinations)

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return np.dtype(np.float32)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op == "train_interval":
            learned, metrics = super().run(op, task, {**inputs, "weights": []}, params)
            counts = inputs["weights"][COUNTS_TENSOR].copy()
            np.add.at(counts, [self.rows.index(row) for row in learned["weights"]], 1)
            return {"weights": Arrays({COUNTS_TENSOR: counts})}, metrics
        if op in ("plan_rows", "receive_rows", "check_rows", "evaluate"):
            return super().run(op, task, inputs, params)
        # With all example counts set to 1, the server's weighted mean becomes a plain sum.
        if op == "apply_sum" and inputs.get("sum") is not None:
            inputs = {**inputs, "sum": Arrays({**inputs["sum"], EXAMPLE_COUNT_KEY: np.ones(())})}
        if op == "accumulate_coded":
            params = {**params, "n": 1}  # `n` is the example count of the update that is added
        return run_numpy_op(self, self.method.op(op), task, inputs, params)

    def encode(self, value: Any) -> bytes:
        # The prefix tells tensors from lists of rows.
        return b"A" + value.encode() if isinstance(value, Arrays) else super().encode(value)

    def decode(self, content: Any) -> Any:
        return Arrays.decode(bytes(content[1:])) if bytes(content[:1]) == b"A" else super().decode(content)

    def duplicate_rows(self, weights: Any) -> list[str]:
        return [self.rows[index] for index in np.flatnonzero(weights[COUNTS_TENSOR] > 1)]


def _interval_of(row: str) -> int:
    _slot, interval, _k = row.split(".")
    return int(interval)
