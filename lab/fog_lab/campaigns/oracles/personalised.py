"""The books of a star, synchronous or not, whose nodes keep states of their own, and adapt the result."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

from fog_common.runtime.machine import Numbers
from fog_lab.campaigns.oracles.base import StarBook, Verdict
from fog_lab.campaigns.oracles.buffered import BufferBook
from fog_learning.core.arrays import Arrays
from fog_learning.core.registry import plan_of
from fog_learning.job.sections import JobFile
from fog_sim.standins.integers import Value


class Rated(NamedTuple):
    """The inputs of a rating."""

    slot: int
    steps: int
    weights: int
    trainings: tuple[tuple[int, int], ...]
    """(round, weights from which it began) of those in the slot's own state."""


class PersonalBook(StarBook):
    """A slot's own state is the list of its trainings, and a rating is the place of its inputs in a list."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._method, plan = plan_of(job)
        self._keeps = self._method.own(plan) == "held"
        self._rated: list[Rated] = []

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], Numbers]:
        row, own = self._method.op(op), list(inputs["own"].numbers) if "own" in inputs else []
        if op == "adapt":
            return {"weights": inputs["weights"]}, {}
        if row.tells == "rating":
            trainings = tuple(zip(own[::2], own[1::2], strict=True))
            self._rated.append(Rated(int(numbers["slot"]), int(numbers.get("adapt_steps", -1)), inputs["weights"].numbers[0], trainings))
            return {}, {"accuracy": 1 / len(self._rated), "loss": 1.0, "examples": 1.0}
        if not row.steps(numbers):
            return super().run(op, task, inputs, numbers)
        slot, number = int(numbers["slot"]), int(numbers["round"])
        if slot < self.job.held_out:
            self.violations.append(f"slot {slot} is held out, and trains in round {number}")
        if own and own[-2] >= number:
            self.violations.append(f"slot {slot} begins round {number} with a state that has the rounds {own[::2]}")
        outputs, gives = super().run("train", task, inputs, numbers)
        return outputs | ({"own": Value(array("q", [*own, number, inputs["weights"].numbers[0]]))} if self._keeps else {}), gives

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """As of a star. And the shown ratings are those of the result, with a state that has each counted training of its slot."""
        verdict = super().verify(status, weights, [slot for slot in slots if slot >= self.job.held_out])
        violations = list(verdict.violations)
        for shown in status["slots"]:
            slot = shown["slot"]
            if slot < self.job.held_out and (shown["rounds"]["missed"] or shown["rating"] is not None):
                violations.append(f"slot {slot} is held out, and is shown with {shown['rounds']} and the evaluation {shown['rating']}")
            for each in shown["adapted"]:
                rated = self._rated[round(1 / each["rating"]) - 1]
                if rated[:3] != (slot, each["steps"], self.decode(weights).numbers[0]):
                    violations.append(f"the evaluation of slot {slot} after {each['steps']} steps is that of {rated[:3]}")
                due = {(made.round, made.base) for made in self.in_result if made.slot == slot and self._keeps}
                if lacking := sorted(number for number, _ in due - set(rated.trainings)):
                    violations.append(f"the own state of slot {slot} lacks the trainings that count in the rounds {lacking}")
        return verdict._replace(violations=violations)

    def unadapted(self, status: Mapping[str, Any]) -> list[str]:
        """Violations of a job during which all tasks were live."""
        lacking = [shown["slot"] for shown in status["slots"] if not shown["adapted"]]
        return [f"slots {lacking} have not evaluated the result"] if lacking and self.job.stragglers.quorum >= 1 else []


class PersonalBufferBook(BufferBook):
    """For asynchronous rounds. The shared model is that of `fedavg`, and a slot's own state is the list of its turns."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(replace(job, method={"name": "fedavg"}), slots, roster_size)
        self._method, plan = plan_of(job)
        self._keeps = self._method.own(plan) == "held"
        self._evaluated: list[tuple[int, int, list[int]]] = []
        """(slot, steps of adaptation, turns in the state) of each evaluation, whose accuracy names its place here."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], Numbers]:
        row, turns = self._method.op(op), inputs["own"]["turns"].tolist() if "own" in inputs else []
        if op == "adapt":
            return {"weights": inputs["weights"]}, {}
        if row.tells == "rating":
            self._evaluated.append((int(numbers["slot"]), int(numbers.get("adapt_steps", -1)), turns))
            return {}, super().run("evaluate_local", task, inputs, numbers)[1] | {"accuracy": 1 / len(self._evaluated)}
        if not row.steps(numbers):
            return super().run(op, task, inputs, {**numbers, "layers": ""})  # the small model has no blocks
        slot, turn = int(numbers["slot"]), int(numbers["round"])
        if slot < self.job.held_out:
            self.violations += (f"slot {slot} is held out, and trains",)
        if task and self._keeps and turns != list(range(1, turn)):  # a replay has no task
            self.violations += (f"slot {slot} begins turn {turn} with a state that has the turns {turns}",)
        outputs, gives = super().run("train", task, inputs, numbers)
        return outputs | ({"own": Arrays({"turns": np.array([*turns, turn])})} if task and self._keeps else {}), gives

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """As of `fedavg`. And each slot has adapted the result with a state that has all its counted turns."""
        verdict = super().verify(status, weights, slots)
        violations = [*verdict.violations, *self.violations]
        for shown in status["slots"]:
            due = {turn for record in status["history"] for slot, turn, _ in record["order"] if slot == shown["slot"] and self._keeps}
            for each in shown["adapted"]:
                slot, steps, turns = self._evaluated[round(1 / each["rating"]) - 1]
                if (slot, steps) != (shown["slot"], each["steps"]) or due - set(turns):
                    violations.append(f"slot {shown['slot']} shows the evaluation of slot {slot} after {steps} steps, with the turns {turns}")
        return verdict._replace(violations=violations)
