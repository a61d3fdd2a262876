"""The books of moving rows: a model is the list of the rows that it has learned from, so that none can be in it twice, or be lost, unseen."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from random import Random
from typing import Any

import numpy as np

from fog_common.runtime.machine import Numbers
from fog_lab.campaigns.oracles.base import SharesBook, Verdict
from fog_learning.core.array_backend import run_plain
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile
from fog_learning.protocols.offload.movement.costs import PARTS
from fog_learning.strategies.fedavg import COUNT

RATE = 3
"""Rows that arrive at each slot in an interval."""
SETTLED = 4
"""Rounds after which a row that arrived must have been processed, if all trainers took part in them."""
COUNTS = "rows.weight"


class RowBook(SharesBook):
    """A row is `slot.interval.k`. Each has one way, if there is a plan: kept, sent to another slot, or discarded. Without a plan it is kept."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        random, others = Random(job.seed), [-1, *range(roster_size), *range(roster_size)]
        self.ways = [[random.choice([slot, *others]) for _ in range(RATE)] for slot in range(roster_size)]
        """slot -> k -> the slot that processes such rows; -1: discarded."""
        self.intervals = int(job.method["local_steps"])
        self.arrived: set[str] = set()
        """Without those that were discarded."""
        self.processed: set[str] = set()

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        outputs, gives = getattr(self, f"_{op}")(inputs, numbers)
        return outputs, {name: float(value) for name, value in gives.items()}

    def _init(self, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], Numbers]:
        return {"weights": []}, {"bytes": 0}

    def _plan_rows(self, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], Numbers]:
        return {f"flows{slot}": [] for slot in range(len(self.ways))}, {"saving": 0, "discard": 0, **dict.fromkeys(PARTS, 0)}

    def _receive_rows(self, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], Numbers]:
        slot, intervals = int(numbers["slot"]), range(int(numbers["first"]), int(numbers["last"]) + 1)
        ways = self.ways[slot] if "flows" in inputs else [slot] * RATE
        rows = [(f"{slot}.{interval}.{k}", way) for interval in intervals for k, way in enumerate(ways)]
        outputs: dict[str, Any] = {"kept": [row for row, way in rows if way == slot]}
        outputs |= {f"to{to}": [row for row, way in rows if way == to] for to in sorted({way for _, way in rows} - {slot, -1})}
        self.arrived |= {row for value in outputs.values() for row in value}
        counts = {f"rows{name.removeprefix('to')}": len(value) for name, value in outputs.items() if name != "kept"}
        kept, discarded = len(outputs["kept"]), sum(way < 0 for _, way in rows)
        return outputs, {"arrived": len(rows), "kept": kept, "discarded": discarded, "row_bytes": 1, "known": 0, **counts}

    def _check_rows(self, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], Numbers]:
        return {}, {}

    def _train_interval(self, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], Numbers]:
        now, first = int(numbers["interval"]), int(numbers["first"])
        self.trainings.add((int(numbers["slot"]), (now - 1) // self.intervals + 1))
        rows = [row for row in inputs["kept"] if first <= _interval(row) <= now]
        for name in (name.removeprefix("from") for name in inputs if name.startswith("from")):
            since, last = int(numbers[f"since{name}"]), min(int(numbers[f"last{name}"]), now - 1)
            rows += [row for row in inputs[f"from{name}"] if since <= _interval(row) <= last]
        self.processed |= set(rows)
        return {"weights": inputs["weights"] + rows}, {"examples": numbers.get("examples", 0) + len(rows), "loss": 0.0}

    def _accumulate(self, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], Numbers]:
        like = inputs["like"]
        learned = (Counter(inputs["add"]) - Counter(like)).elements()
        return {"sum": (inputs.get("sum") or like) + list(learned)}, {}

    def _mean(self, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], Numbers]:
        return {"weights": inputs["sum"]}, {}

    def _evaluate(self, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], Numbers]:
        return {}, {"accuracy": 0.5, "loss": 0.5, "examples": 100}

    def twice(self, weights: Iterable[str]) -> list[str]:
        """Rows from which the model has learned more than once."""
        return sorted(row for row, times in Counter(weights).items() if times > 1)

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Check the rows of a finished job. status: as fogctl prints it."""
        violations, learned, history = list(self.violations), self.decode(weights), status["history"]
        if twice := self.twice(learned):
            violations.append(f"{len(twice)} rows are twice in the model: {', '.join(twice[:4])}")
        settled = (len(history) - SETTLED) * self.intervals
        if not any(record["absent"] for record in history[-SETTLED:]):
            lost = sorted(row for row in self.arrived - self.processed if _interval(row) <= settled)
            if lost:
                violations.append(f"{len(lost)} rows were neither processed nor discarded: {', '.join(lost[:4])}")
        return Verdict(violations, not any(record["absent"] for record in history))


class CodedRowBook(RowBook):
    """For a compressed job, with the real codecs. The model has a weight for each row, to which training on the row adds 1, and the server adds
    the updates up in place of taking their mean. So a weight counts how often its row has entered the model."""

    untrained: frozenset[str] = frozenset()

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self.method, intervals = method_of(job), range(1, job.train.rounds * self.intervals + 1)
        self.rows = [f"{slot}.{interval}.{k}" for slot in range(roster_size) for interval in intervals for k in range(RATE)]

    def first_arrays(self) -> Arrays:
        return Arrays({COUNTS: np.zeros(len(self.rows), np.float32)}, frozen=True)

    def count_rows(self, slot: int) -> int:
        return len(self.rows) // len(self.ways)

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return np.dtype(np.float32)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        if op == "train_interval":
            learned, gives = super().run(op, task, {**inputs, "weights": []}, numbers)
            counts = inputs["weights"][COUNTS].copy()
            np.add.at(counts, [self.rows.index(row) for row in learned["weights"]], 1)
            return {"weights": Arrays({COUNTS: counts})}, gives
        if op in ("plan_rows", "receive_rows", "check_rows", "evaluate"):
            return super().run(op, task, inputs, numbers)
        if op == "apply_sum" and inputs.get("sum") is not None:
            inputs = {**inputs, "sum": Arrays({**inputs["sum"], COUNT: np.ones(())})}
        return run_plain(self, self.method.op(op), task, inputs, {**numbers, "n": 1} if op == "accumulate_coded" else numbers)

    def encode(self, value: Any) -> bytes:
        return b"A" + value.encode() if isinstance(value, Arrays) else super().encode(value)

    def decode(self, content: Any) -> Any:
        return Arrays.decode(bytes(content[1:])) if bytes(content[:1]) == b"A" else super().decode(content)

    def twice(self, weights: Any) -> list[str]:
        return [self.rows[at] for at in np.flatnonzero(weights[COUNTS] > 1)]


def _interval(row: str) -> int:
    return int(row.split(".")[1])
