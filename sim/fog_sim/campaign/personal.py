"""The books of a star whose nodes keep states of their own, and adapt the result."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from fog_common.runtime.machine import Numbers
from fog_learning.core.registry import plan_of
from fog_learning.job.sections import JobFile
from fog_sim.campaign.oracles import StarBook, Verdict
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
