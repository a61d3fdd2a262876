"""The book of a star whose nodes keep their models and exchange outputs: per label, or the predictions of a regression, of which the server takes
the median. The server's ops are the real ones.

A node's model is its past: (round, name of the consensus that it had digested) for each of its trainings.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple
from zlib import crc32

import numpy as np

from fog_common.wire.control.slots import Slots
from fog_lab.campaigns.oracles.base import Verdict
from fog_lab.campaigns.oracles.vectors import TOLERANCE, VectorBook
from fog_learning.core.array_backend import run_plain
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.evaluation_sums import regression_part
from fog_learning.job.sections import JobFile
from fog_sim.standins.shares_ops import examples

Trainings = tuple[tuple[int, int], ...]
CLASSES: Final = 4


class ToldOutputs(NamedTuple):
    """An update, and the past of the model that made it."""

    slot: int
    past: Trainings
    outputs: Array


class OutputBook(VectorBook):
    outputs = CLASSES

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._told: dict[int, ToldOutputs] = {}
        self._sums: dict[int, tuple[ToldOutputs, ...]] = {0: ()}
        self._made: dict[int, tuple[int, tuple[ToldOutputs, ...]]] = {}
        """Name of a consensus -> (name of the one before, its updates)."""
        self._digested: dict[tuple[int, int], Trainings] = {}
        """(slot, name of a consensus) -> the model that digested it last."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        names = {name: _name(value) for name, value in inputs.items() if value is not None}  # an op may change its inputs
        match op:
            case "digest":
                past = self._digested[int(numbers["slot"]), names["weights"]] = _past(inputs.get("own"))
                return {"own": Arrays({"past": np.array(past, np.int64), "digested": np.array(names["weights"])})}, {}
            case "revisit":
                return self._revisit(int(numbers["slot"]), int(numbers["round"]), inputs["model"], names["weights"])
            case "evaluate":
                error = 1 / (1 + len(_past(inputs["weights"])))
                scores = regression_part([error], [0.0], [1.0]) if self.job.regression else {"accuracy": 1 - error}
                return {}, {**scores, "loss": 1.0, "examples": 100.0}
        outputs, gives = run_plain(self, self.method.op(op), task, inputs, numbers)
        if op == "add_outputs":
            self._sums[_name(outputs["sum"])] = (*self._sums[names.get("sum", 0)], self._told[names["add"]])
        elif op == "next_consensus" and "rule" in numbers:
            updates = tuple(self._told[name] for key, name in names.items() if key != "before")
            self._made[_name(outputs["weights"])] = names["before"], updates
            if not np.allclose(outputs["weights"]["outputs"], np.median([each.outputs for each in updates], axis=0), atol=TOLERANCE):
                self.violations.append(f"a consensus is not the median of the updates of the slots {[each.slot for each in updates]}")
        elif op == "next_consensus":
            self._made[_name(outputs["weights"])] = names["before"], self._sums[names["sum"]]
            self._check_sum(outputs["weights"], self._sums[names["sum"]])
        return outputs, gives

    def _revisit(self, slot: int, number: int, model: Arrays, consensus: int) -> OpResult:
        past = (*_past(model), (number, int(model["digested"])))
        if past[-1][1] != consensus:
            self.violations.append(f"slot {slot} trains in round {number} from a model that has digested another consensus")
        if any(before >= number for before, _ in past[:-1]):
            self.violations.append(f"slot {slot} trains in round {number} from a model that has the rounds {[before for before, _ in past[:-1]]}")
        outputs = np.random.default_rng([slot, *np.ravel(past)]).dirichlet(np.ones(CLASSES), CLASSES).astype(self.dtype)
        outputs[slot % CLASSES] = -1.0 if self.job.regression else 0.0
        update = Arrays({"outputs": outputs})
        self._told[_name(update)] = ToldOutputs(slot, past, outputs)
        return {"weights": update, "own": Arrays({"past": np.array(past, np.int64)})}, {"examples": float(examples(slot)), "loss": 1.0}

    def _check_sum(self, consensus: Arrays, updates: tuple[ToldOutputs, ...]) -> None:
        slots, named = sorted(update.slot for update in updates), [*Slots.from_bits(consensus["slots"].tobytes())]
        if slots != named or not np.allclose(consensus["outputs"], sum(update.outputs for update in updates), rtol=TOLERANCE, atol=0.0):
            self.violations.append(f"a consensus that names the slots {named} is not the sum of one update of each; {slots} were added")

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Trace the last consensus back through the history. A node's later models must stem from each one whose update has counted."""
        violations, name, wanted = list(self.violations), _name(self.decode(weights)), set(slots)
        later = {slot: self._digested[slot, name] for slot in wanted if (slot, name) in self._digested}
        counted: set[tuple[int, int]] = set()
        for record in reversed(status["history"]):
            number = record["round"]
            if name not in self._made:
                return Verdict([*violations, f"round {number}: no op of this run made its consensus"], False)
            name, updates = self._made[name]
            if (len(updates), sum(examples(update.slot) for update in updates)) != (record["updates"], record["examples"]):
                violations.append(f"round {number}: the history says {record['updates']} updates; {sorted(each.slot for each in updates)} are in it")
            for slot, past, _ in updates:
                if past[-1] != (number, name):
                    violations.append(f"round {number}: the update of slot {slot} was made for another round, or of another consensus")
                if later.get(slot, past)[: len(past)] != past:
                    violations.append(f"slot {slot} has lost the model whose update counted in round {number}")
                later[slot] = past
                counted.add((slot, number))
        return Verdict(violations, len(counted) == len(wanted) * len(status["history"]), frozenset(counted))


def _name(value: Arrays) -> int:
    return crc32(value.encode())


def _past(model: Arrays | None) -> Trainings:
    return () if model is None else tuple((number, name) for number, name in model["past"].tolist())
