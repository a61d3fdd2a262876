"""The book of a job that learns by dual ascent: the real ops of the server and the real steps of the nodes, on a few rows.

- every model that a node is called with is that of the sums which the server has counted, and each sum is that of feasible duals of its slot;
- an update counts only in the round, and for the state, that it was called with; the history names exactly the slots that counted;
- the dual objective of a round's Ω does not fall, if the nodes that count began at the duals that the server had.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import numpy as np

from fog_lab.campaigns.oracles.base import Verdict
from fog_lab.campaigns.oracles.vectors import VectorBook
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.job.sections import JobFile
from fog_learning.research.fmtl.ops.dual_ascent import TINY, ascend, batch_rows
from fog_sim.standins.shares_ops import examples

CLASSES, FEATURES = 3, 4
TOLERANCE: Final = 1e-9


class Ascent(NamedTuple):
    """The making of a sum."""

    slot: int
    round: int
    call: bytes
    warm: bool
    """The training began at the sum of its call."""


class Taking(NamedTuple):
    """A closing of a round. States are (sums, relation) as bytes."""

    before: tuple[bytes, bytes]
    after: tuple[bytes, bytes]
    slots: frozenset[int]


class DualBook(VectorBook):
    untrained: frozenset[str] = frozenset()

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._ascents: dict[bytes, list[Ascent]] = defaultdict(list)
        self._entropies: dict[bytes, float] = {np.zeros((CLASSES, FEATURES + 1)).tobytes(): 0.0}
        """A sum -> the part of the dual objective that its duals give."""
        self._calls: dict[tuple[bytes, bytes], dict[int, bytes]] = {}
        self._firsts: set[tuple[bytes, bytes]] = set()
        self._takings: dict[int, list[Taking]] = defaultdict(list)

    def first_arrays(self) -> Arrays:
        return Arrays({"head.weight": np.zeros((CLASSES, FEATURES)), "head.bias": np.zeros(CLASSES)}, frozen=True)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        if op == "ascend_duals":
            return self._ascend(inputs["weights"], inputs.get("own"), int(numbers["slot"]), int(numbers["round"]), int(numbers["steps"]))
        if op == "rate_last_layer":
            return {}, {"accuracy": 0.5, "loss": 0.5, "examples": 1.0}
        outputs, measured = super().run(op, task, inputs, numbers)
        match op:
            case "first_relation":
                self._firsts.add(self._state(outputs))
            case "own_calls":
                self._called(inputs, outputs)
            case "take_sums":
                self._taken(inputs, outputs)
        return outputs, measured

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Follow the history from the first state to the result. status: as fogctl prints it."""
        states, everyone = self._firsts, frozenset(slots)
        for record in status["history"]:
            counted = everyone - set(record["absent"])
            states = {each.after for each in self._takings[record["round"]] if each.before in states and each.slots == counted}
            if not states:
                return Verdict([*self.violations, f"round {record['round']}: no closing has taken slots {sorted(counted)}"], False)
        wrong = [] if any(relation == weights for _, relation in states) else ["the result is not the Ω that the history leads to"]
        return Verdict([*self.violations, *wrong], not any(record["absent"] for record in status["history"]))

    def _ascend(self, call: Arrays, before: Arrays | None, slot: int, number: int, steps: int) -> OpResult:
        dice, count = np.random.default_rng([3, slot]), examples(slot)
        x = np.column_stack([dice.normal(size=(count, FEATURES)), np.ones(count)])
        targets = np.eye(CLASSES)[(x[:, :CLASSES].argmax(1) + slot % 2) % CLASSES]
        zeros = {"duals": np.zeros(targets.shape), "sum": np.zeros(call["sum"].shape)}
        own = Arrays({name: array.copy() for name, array in (before or zeros).items()})
        warm = np.array_equal(own["sum"], call["sum"])
        rows, batches = batch_rows(np.random.default_rng([4, slot, number]).permutation(count), steps, self.job.train.batch_size)
        measured = ascend(self.job.loss, call, own, rows, x[rows], targets[rows], batches)
        chances = targets - own["duals"]
        if max(np.abs(own["duals"].T @ x - own["sum"]).max(), -chances.min(), np.abs(chances.sum(1) - 1).max()) > TOLERANCE:
            self.violations.append(f"round {number}: the sum of slot {slot} is not that of feasible duals")
        self._entropies[own["sum"].tobytes()] = -float(np.vdot(chances, np.log(np.maximum(chances, TINY))))
        self._ascents[own["sum"].tobytes()].append(Ascent(slot, number, self.encode(call), warm))
        return {"weights": Arrays({"sum": own["sum"].copy()}), "own": own}, {**measured, "examples": float(count), "steps": float(steps)}

    def _called(self, state: Mapping[str, Any], calls: Mapping[str, Arrays]) -> None:
        sums = state["sums"]["sums"]
        self._calls[self._state(state)] = {int(slot): self.encode(call) for slot, call in calls.items()}
        for slot, model in enumerate(self._models(sums, state["relation"])):
            if np.abs(calls[str(slot)]["model"] - model).max() > TOLERANCE or not np.array_equal(calls[str(slot)]["sum"], sums[slot]):
                self.violations.append(f"slot {slot} is called with a model that is not that of the counted sums")

    def _taken(self, inputs: Mapping[str, Any], outputs: Mapping[str, Any]) -> None:
        before, old, new = self._state(inputs), inputs["sums"]["sums"], outputs["sums"]["sums"]
        calls, blank, slots = self._calls[before], self.encode(inputs["like"]), frozenset(inputs["argument"])
        made = [[each for each in self._ascents[new[slot].tobytes()] if (each.slot, each.call) == (slot, calls.get(slot, blank))] for slot in slots]
        numbers = set.intersection(*({each.round for each in ascents} for ascents in made))
        if not numbers or any(not np.array_equal(old[slot], new[slot]) for slot in range(len(old)) if slot not in slots):
            self.violations.append(f"the sums of slots {sorted(slots)} were not made in one round from the calls of the state that took them")
        for number in numbers:
            self._takings[number].append(Taking(before, self._state(outputs), slots))
        warm = numbers and len(old) == len(new) and all(each.warm for ascents in made for each in ascents)
        if warm and self._dual(new, inputs["relation"]) < self._dual(old, inputs["relation"]) - TOLERANCE:
            self.violations.append(f"round {min(numbers)}: the dual objective has fallen")

    def _models(self, sums: Array, relation: Arrays) -> Array:
        method = self.job.method
        return np.tensordot(np.linalg.inv(2 * method["coupling"] * relation["omega"] + 2 * method["ridge"] * np.eye(len(sums))), sums, 1)

    def _dual(self, sums: Array, relation: Arrays) -> float:
        return sum(self._entropies.get(each.tobytes(), 0.0) for each in sums) - float(np.vdot(sums, self._models(sums, relation))) / 2

    def _state(self, values: Mapping[str, Any]) -> tuple[bytes, bytes]:
        return values["sums"]["sums"].tobytes(), self.encode(values["relation"])
