"""The book of a compressed tree: what the root has counted + residuals + named losses = what was computed.

All amounts are examples times changes of the weights. The final weights are traced back through the ops that made them, so that no word of a
machine is believed. A sender's account ends with its last update that has counted.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from fog_learning.backend.base import OpResult
from fog_learning.job.sections import JobFile
from fog_learning.ops.arrays import Array
from fog_learning.ops.compress import REST
from fog_sim.campaign.books import Verdict
from fog_sim.campaign.vectors import TOLERANCE, VectorBook


class Made(NamedTuple):
    """A coded update. before: the one whose residual is in it; parts: the updates in a compressed cluster's aggregate, with their examples."""

    task: str
    change: Array
    rest: Array
    before: Made | None
    parts: tuple[tuple[Made, float], ...]


class Averaged(NamedTuple):
    """Weights that a head has made: from which, and with which updates."""

    start: bytes
    parts: tuple[tuple[Made, float], ...]


class Balance(NamedTuple):
    counted: Array
    residuals: Array
    lost: Array
    computed: Array
    lost_norms: list[float]
    """Of each lost residual, and of what a root had counted and not yet sent down when it went on from a copy."""
    returned: int
    """Updates that have not counted, and have reached the model by a residual."""

    @property
    def error(self) -> float:
        return float(np.linalg.norm(self.counted + self.residuals + self.lost - self.computed) / np.linalg.norm(self.computed))


class CarryBook(VectorBook):
    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._updates: dict[bytes, Made] = {}  # by their code, and by their residual
        self._sums: dict[bytes, tuple[tuple[Made, float], ...]] = {}
        self._averaged: dict[bytes, Averaged] = {}
        self._coded: dict[bytes, bytes] = {}  # a reference model -> the weights for which it stands

    def _key(self, model: Mapping[str, Array]) -> bytes:
        return self.form.vector(model).tobytes()

    def _vector(self, key: bytes) -> Array:
        return np.frombuffer(key, self.dtype).astype(np.float64)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        parts = () if inputs.get("sum") is None else self._sums.get(self._key(inputs["sum"]), ())
        outputs, gives = super().run(op, task, inputs, numbers)
        match op:
            case "code_update":
                weights, before = self._key(inputs["weights"]), self._updates[self.encode(inputs["rest"])] if "rest" in inputs else None
                change = self._vector(weights) - self.form.vector(inputs["reference"])
                made = Made(task, change, outputs["rest"][REST].astype(np.float64), before, self._averaged.get(weights, Averaged(b"", ())).parts)
                self._updates |= dict.fromkeys((self.encode(outputs["coded"]), self.encode(outputs["rest"])), made)
            case "accumulate_coded":
                self._sums[self._key(outputs["sum"])] = (*parts, (self._updates[self.encode(inputs["add"])], float(numbers["n"])))
            case "apply_sum":
                self._averaged[self._key(outputs["weights"])] = Averaged(self._key(inputs["weights"]), parts)
            case "code_change":
                self._coded[self._key(outputs["reference"])] = self._key(inputs["weights"])
        return outputs, gives

    def rounds(self, weights: bytes) -> list[tuple[Array, tuple[tuple[Made, float], ...], float]]:
        """(change of the root's weights, updates, norm that the root has lost before) of each round that has led to these encoded weights."""
        rounds, key = [], self._key(self.decode(weights))
        while (moved := self._averaged.get(key)) is not None:
            start, change = self._vector(moved.start), self._vector(key) - self._vector(moved.start)
            key = moved.start if moved.start in self._averaged else self._coded.get(moved.start, moved.start)  # it may be a reference model
            dropped = float(np.linalg.norm(self._vector(key) - start))
            rounds.append((change, moved.parts, dropped if dropped > TOLERANCE else 0.0))
        return rounds[::-1]

    def balance(self, weights: bytes) -> Balance:
        counted, lost, computed = np.zeros((3, len(self.form.vector(self.form.like))))
        last: dict[str, tuple[Made, float]] = {}
        lost_norms: list[float] = []
        returned = 0
        for change, parts, dropped in self.rounds(weights):
            lost_norms += [dropped] if dropped else []
            counted += sum(n for _, n in parts) * change
            for made, n in _within(parts):
                previous, previous_n = last.get(made.task, (None, 0.0))
                each: Made | None = made
                while each is not None and not _same(each, previous):
                    computed += 0.0 if made.parts else n * each.change
                    returned, each = returned + (each is not made), each.before
                if each is None and previous is not None:
                    lost += previous_n * previous.rest
                    lost_norms.append(float(np.linalg.norm(previous.rest)))
                last[made.task] = made, n
        return Balance(counted, np.sum([n * made.rest for made, n in last.values()], 0), lost, computed, lost_norms, returned)

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """status: as fogctl prints it."""
        balance, history, violations = self.balance(weights), status["history"], list(self.violations)
        if balance.error > TOLERANCE:
            violations.append(f"counted + residuals + losses differ from what was computed by {balance.error:.2g} of it")
        if (examples := [sum(n for _, n in parts) for _, parts, _ in self.rounds(weights)]) != [record["examples"] for record in history]:
            violations.append(f"the rounds of the final weights have {examples} examples, unlike those of the history")
        if not math.isclose(named := history[-1].get("lost_norm", 0.0), sum(balance.lost_norms), rel_tol=1e-4):
            violations.append(f"residuals of the norms {balance.lost_norms} are lost, and the history says {named}")
        wanted = len(list(slots))
        return Verdict(violations, all(record["slots"] == wanted for record in history), frozenset())


def _within(parts: Iterable[tuple[Made, float]]) -> list[tuple[Made, float]]:
    """These updates, and all that are in them."""
    return [each for made, n in parts for each in ((made, n), *_within(made.parts))]


def _same(one: Made, other: Made | None) -> bool:
    """A task that has fallen back makes the same update again."""
    return other is not None and np.array_equal(one.rest, other.rest)
