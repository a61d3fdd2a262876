"""The test oracles that check personalised federated learning after a simulation with injected faults.

Nodes may keep personalised state between rounds, and at the end each adapts (fine-tunes) the result and evaluates it. A
node is identified by its slot, the number of its part of the data. The first `job.held_out` slots are held out:
they never train, and only adapt.

The oracles replace the job's ops (named tensor computations). In ops and in the job's status, "own" is the personalised
state and "rating" is an evaluation. `op_spec.tells` is the kind of statistic that an op reports, and
`op_spec.steps` gives its number of training steps.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

from fog_common.runtime.machine import Metrics
from fog_learning.core.arrays import Arrays
from fog_learning.core.registry import plan_of
from fog_learning.job.sections import JobFile
from fog_testkit.campaigns.oracles.base import StarOracle, Verdict
from fog_testkit.campaigns.oracles.buffered import BufferedOracle
from fog_testkit.standins.integers import Value


class EvaluationInputs(NamedTuple):
    """The inputs of an evaluation. `steps` counts the steps of adaptation, and `weights` is the id of the model."""

    slot: int
    steps: int
    weights: int
    trainings: tuple[tuple[int, int], ...]
    """The (round, starting weights) of each training in the slot's personalised state."""


class PersonalisedOracle(StarOracle):
    """The oracle for synchronous rounds.

    A slot's personalised state is the list of its trainings, flattened to [round, id of the starting weights, …].
    The n-th evaluation reports the accuracy 1/n, so that its inputs can be looked up from the status.
    """

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._method, plan = plan_of(job)
        self._keeps_state = self._method.own(plan) == "held"
        """Whether nodes keep a personalised model, instead of deriving one from the result."""
        self._evaluations: list[EvaluationInputs] = []

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Any], Metrics]:
        op_spec = self._method.op(op)
        local_state = list(inputs["own"].values) if "own" in inputs else []
        if op == "adapt":
            return {"weights": inputs["weights"]}, {}
        if op_spec.tells == "rating":
            trainings = tuple(zip(local_state[::2], local_state[1::2], strict=True))
            self._evaluations.append(
                EvaluationInputs(
                    int(params["slot"]), int(params.get("adapt_steps", -1)), inputs["weights"].values[0], trainings
                )
            )
            return {}, {"accuracy": 1 / len(self._evaluations), "loss": 1.0, "examples": 1.0}
        if not op_spec.steps(params):
            return super().run(op, task, inputs, params)
        slot = int(params["slot"])
        round_number = int(params["round"])
        if slot < self.job.held_out:
            self.violations.append(f"slot {slot} is held out, and trains in round {round_number}")
        earlier_rounds = local_state[::2]
        if earlier_rounds and earlier_rounds[-1] >= round_number:
            self.violations.append(
                f"slot {slot} begins round {round_number} with a state that has the rounds {earlier_rounds}"
            )
        outputs, metrics = super().run("train", task, inputs, params)
        if self._keeps_state:
            new_state = Value(array("q", [*local_state, round_number, inputs["weights"].values[0]]))
            outputs = outputs | {"own": new_state}
        return outputs, metrics

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Trace the result back to its updates, and check the evaluations that the status shows.

        Each must have used the result, and a personalised state that contains each training of its slot that has gone
        into the result.
        """
        verdict = super().verify(status, weights, [slot for slot in slots if slot >= self.job.held_out])
        violations = list(verdict.violations)
        for slot_status in status["slots"]:
            slot = slot_status["slot"]
            if slot < self.job.held_out and (slot_status["rounds"]["missed"] or slot_status["rating"] is not None):
                violations.append(
                    f"slot {slot} is held out, "
                    f"and is shown with {slot_status['rounds']} and the evaluation {slot_status['rating']}"
                )
            for adaptation in slot_status["adapted"]:
                evaluation = self._evaluations[round(1 / adaptation["rating"]) - 1]
                evaluated = (evaluation.slot, evaluation.steps, evaluation.weights)
                if evaluated != (slot, adaptation["steps"], self.decode(weights).values[0]):
                    violations.append(
                        f"the evaluation of slot {slot} after {adaptation['steps']} steps is that of {evaluated}"
                    )
                expected = {
                    (update.round, update.base)  # `base` is the id of the starting weights
                    for update in self.updates_in_result
                    if update.slot == slot and self._keeps_state
                }
                if missing := sorted(round_number for round_number, _ in expected - set(evaluation.trainings)):
                    violations.append(
                        f"the own state of slot {slot} lacks the trainings that count in the rounds {missing}"
                    )
        return verdict._replace(violations=violations)

    def adaptation_violations(self, status: Mapping[str, Any]) -> list[str]:
        """Check that every slot has evaluated the result. Call this only if all tasks were live throughout."""
        missing = [slot_status["slot"] for slot_status in status["slots"] if not slot_status["adapted"]]
        # With a quorum below 1, the job does not have to wait for every node.
        return [f"slots {missing} have not evaluated the result"] if missing and self.job.stragglers.quorum >= 1 else []


class PersonalisedBufferedOracle(BufferedOracle):
    """The oracle for asynchronous rounds.

    The shared model is that of `fedavg`. A slot's personalised state is the list of its local rounds ("turns"), which
    number the slot's own trainings.
    """

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(replace(job, method={"name": "fedavg"}), slots, roster_size)
        self._method, plan = plan_of(job)
        self._keeps_state = self._method.own(plan) == "held"
        """Whether nodes keep a personalised model, instead of deriving one from the result."""
        self._evaluations: list[tuple[int, int, list[int]]] = []
        """The (slot, adaptation steps, local rounds in the state) of each evaluation. The n-th has the accuracy 1/n."""

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Any], Metrics]:
        op_spec = self._method.op(op)
        local_rounds = inputs["own"]["turns"].tolist() if "own" in inputs else []
        if op == "adapt":
            return {"weights": inputs["weights"]}, {}
        if op_spec.tells == "rating":
            self._evaluations.append((int(params["slot"]), int(params.get("adapt_steps", -1)), local_rounds))
            _, metrics = super().run("evaluate_local", task, inputs, params)
            return {}, metrics | {"accuracy": 1 / len(self._evaluations)}
        if not op_spec.steps(params):
            return super().run(op, task, inputs, {**params, "layers": ""})  # the small model has no layers to select
        slot = int(params["slot"])
        local_round = int(params["round"])
        if slot < self.job.held_out:
            self.violations += (f"slot {slot} is held out, and trains",)
        # `task` is empty while `verify` replays the history.
        if task and self._keeps_state and local_rounds != list(range(1, local_round)):
            self.violations += (
                f"slot {slot} begins turn {local_round} with a state that has the turns {local_rounds}",
            )
        outputs, metrics = super().run("train", task, inputs, params)
        if task and self._keeps_state:
            outputs = outputs | {"own": Arrays({"turns": np.array([*local_rounds, local_round])})}
        return outputs, metrics

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Verify the job as `fedavg`, and check that each slot adapted with all its local rounds in the history."""
        verdict = super().verify(status, weights, slots)
        violations = [*verdict.violations, *self.violations]
        for slot_status in status["slots"]:
            expected = {
                local_round
                for record in status["history"]
                for slot, local_round, _ in record["order"]  # the round's updates, in order of arrival
                if slot == slot_status["slot"] and self._keeps_state
            }
            for adaptation in slot_status["adapted"]:
                slot, steps, local_rounds = self._evaluations[round(1 / adaptation["rating"]) - 1]
                if (slot, steps) != (slot_status["slot"], adaptation["steps"]) or expected - set(local_rounds):
                    violations.append(
                        f"slot {slot_status['slot']} shows the evaluation of slot {slot} after {steps} steps, "
                        f"with the turns {local_rounds}"
                    )
        return verdict._replace(violations=violations)
