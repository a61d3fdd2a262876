"""The book of a compressed tree: what the root has counted + residuals + named losses = what was computed.

All amounts are examples times changes of the weights. The final weights are traced back through the ops that made them, so that no word of a
machine is believed. A sender's account ends with its last update that has counted.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from fog_lab.campaigns.oracles.base import Verdict
from fog_lab.campaigns.oracles.vectors import TOLERANCE, VectorBook
from fog_learning.compression.ops import REST, decoded
from fog_learning.core.arrays import Array
from fog_learning.core.backend import OpResult
from fog_learning.job.sections import JobFile


class Made(NamedTuple):
    """A coded update. before: the one whose residual is in it; parts: the updates in a compressed cluster's aggregate, with their examples."""

    task: str
    round: int
    code: bytes
    change: Array
    sent: Array
    rest: Array
    before: Made | None
    parts: tuple[tuple[Made, float], ...]
    waiting: tuple[Made, ...]
    """Earlier updates of a trainer for this round or later ones, from before the root fell back; they return once their round is closed."""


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
        self._root = ""
        self._updates: dict[bytes, dict[str, Made]] = {}  # by code and task
        self._rests: dict[tuple[str, bytes], Made] = {}
        self._sums: dict[tuple[str, bytes], tuple[tuple[Made, float], ...]] = {}
        self._averaged: dict[str, dict[bytes, Averaged]] = {}
        self._coded: dict[bytes, bytes] = {}  # a reference model -> the weights for which it stands

    def _key(self, model: Mapping[str, Array]) -> bytes:
        return self.form.vector(model).tobytes()

    def _vector(self, key: bytes) -> Array:
        return np.frombuffer(key, self.dtype).astype(np.float64)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        parts = () if inputs.get("sum") is None else self._sums.get((task, self._key(inputs["sum"])), ())
        outputs, gives = super().run(op, task, inputs, numbers)
        match op:
            case "first_reference":
                self._root = self._root or task
            case "code_update":
                made = self._made(task, inputs, numbers, outputs)
                self._rests[task, self.encode(outputs["rest"])] = self._updates.setdefault(made.code, {})[task] = made
            case "accumulate_coded":
                self._sums[task, self._key(outputs["sum"])] = (*parts, (self._sent_to(task, self.encode(inputs["add"])), float(numbers["n"])))
            case "apply_sum":
                self._averaged.setdefault(task, {})[self._key(outputs["weights"])] = Averaged(self._key(inputs["weights"]), parts)
            case "code_change":
                self._coded[self._key(outputs["reference"])] = self._key(inputs["weights"])
        return outputs, gives

    def _made(self, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any], outputs: Mapping[str, Any]) -> Made:
        weights, number = self._key(inputs["weights"]), int(numbers.get("round", 0))
        before = self._rests[task, self.encode(inputs["rest"])] if "rest" in inputs else None
        back = {self.encode(value) for name, value in inputs.items() if name.startswith("back")}
        earlier = (*before.waiting, before) if before is not None and number else ()
        waiting = tuple(each for each in earlier if each.round >= number and each.code not in back)
        change, averaged = self._vector(weights) - self.form.vector(inputs["reference"]), self._averaged.get(task, {}).get(weights)
        rest = outputs["rest"][REST].astype(np.float64)
        known = self.form.unpack(inputs["known"])[0] if "known" in inputs else None
        sent = decoded(self.form, outputs["coded"], known)[0]
        return Made(task, number, self.encode(outputs["coded"]), change, sent, rest, before, averaged.parts if averaged else (), waiting)

    def _sent_to(self, head: str, code: bytes) -> Made:
        """A head with one member may send the same code as that member: the update is that of the highest sender below `head`."""
        below = [made for made in self._updates[code].values() if head not in {each.task for each, _ in _within([(made, 0.0)])}]
        return max(below, key=lambda made: len(_within(made.parts)))

    def rounds(self, weights: bytes) -> list[tuple[Array, tuple[tuple[Made, float], ...], float]]:
        """(change of the root's weights, updates, norm that the root has lost before) of each round that has led to these encoded weights."""
        rounds, key, averaged = [], self._key(self.decode(weights)), self._averaged[self._root]
        while (moved := averaged.get(key)) is not None:
            start, change = self._vector(moved.start), self._vector(key) - self._vector(moved.start)
            key = moved.start if moved.start in averaged else self._coded.get(moved.start, moved.start)  # it may be a reference model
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
                    lost += previous_n * _held(previous)
                    lost_norms.append(float(np.linalg.norm(previous.rest)))
                last[made.task] = made, n
        return Balance(counted, np.sum([n * _held(made) for made, n in last.values()], 0), lost, computed, lost_norms, returned)

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """status: as fogctl prints it."""
        balance, history, violations = self.balance(weights), status["history"], list(self.violations)
        if balance.error > TOLERANCE:
            violations.append(f"counted + residuals + losses differ from what was computed by {balance.error:.2g} of it")
        if (examples := [sum(n for _, n in parts) for _, parts, _ in self.rounds(weights)]) != [record["examples"] for record in history]:
            violations.append(f"the rounds of the final weights have {examples} examples, unlike those of the history")
        if not math.isclose(named := history[-1].get("lost_norm", 0.0), sum(balance.lost_norms), rel_tol=1e-4, abs_tol=TOLERANCE):
            violations.append(f"residuals of the norms {balance.lost_norms} are lost, and the history says {named}")
        wanted = len(list(slots))
        return Verdict(violations, all(record["slots"] == wanted for record in history))


def _within(parts: Iterable[tuple[Made, float]]) -> list[tuple[Made, float]]:
    """These updates, and all that are in them."""
    return [each for made, n in parts for each in ((made, n), *_within(made.parts))]


def _held(made: Made) -> Array:
    return sum((each.sent for each in made.waiting), made.rest)


def _same(one: Made, other: Made | None) -> bool:
    """A task that has fallen back makes the same update again."""
    return other is not None and np.array_equal(one.rest, other.rest)
