"""The test oracle that checks split and centralised training after a simulation with injected faults.

The method `fcddt` is split learning (Qian and Barzegaran 2021). In its U-shaped form, each node runs the front (the
first layers) and the head (the last layers and the loss), and a server runs the trunk between them. With the method
`centralized`, nodes send their samples to a server that trains on all of them. A slot is the number of a node's data.

The oracle replaces the job's ops (named tensor computations). Every weight, activation and gradient is just a count of
the steps taken. It checks that each step is taken once, and that each evaluation uses the model of its own round.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from fog_common.runtime.machine import Metrics
from fog_learning.job.sections import JobFile
from fog_testkit.campaigns.oracles.base import Verdict
from fog_testkit.standins.integers import StandinBackend, Value

HELD_OUT_BATCHES: Final = 2
Counts = dict[str, Sequence[int]]


class SplitTrainingOracle(StandinBackend):
    """The oracle for U-shaped `fcddt` whose nodes synchronise their layers at every step, and for `centralized`.

    An accuracy is the evaluated model's number of steps divided by 1000.
    """

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._round_steps = int(job.method["round_steps"])
        self.violations: list[str] = []
        self.trainings: set[tuple[int, int]] = set()
        """The (slot, round) of every forward pass through a node's front part of the model."""

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Value], Metrics]:
        counts = {value.values[0] for name, value in inputs.items() if not name.startswith(("opt", "samples", "work"))}
        if len(counts) > 1:
            self.violations.append(f"in {op} of {task}, values after steps {sorted(counts)} meet")
        outputs, metrics = self._run(op, max(counts, default=0), inputs, params)
        return {name: Value(array("q", part)) for name, part in outputs.items()}, metrics

    def _run(
        self, op: str, steps_taken: int, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[Counts, Metrics]:
        """Compute an op's outputs, under the names that the real op uses.

        `steps_taken` is the step count that its inputs carry. An input that comes from one node has that node's slot
        as the last digit of its name.
        """

        def unchanged(*names: str) -> Counts:
            return dict.fromkeys(names, (steps_taken,))

        slots = [name[-1] for name in inputs if name[-1].isdigit()]
        match op:
            case "init" | "split_join":
                return unchanged("weights"), {}
            case "split_init":
                return unchanged("local", "trunk"), {}
            case "samples":
                return unchanged("samples"), {"examples": 10.0}
            case "train_union":
                return {"weights": [steps_taken + self._round_steps], "opt": [0]}, {"loss": 1.0, "examples": 10.0}
            case "front_forward":
                self.trainings.add((int(params["slot"]), 1 + steps_taken // self._round_steps))
                return unchanged("rows"), {"examples": 10.0, "labels": 10.0}
            case "trunk_forward":
                return unchanged(*(f"features{slot}" for slot in slots)), {}
            case "front_head":
                return unchanged("heads"), {"loss": 1.0}
            case "trunk_backward":
                return unchanged(*(f"cut{slot}" for slot in slots)), {}
            case "front_backward":
                return unchanged("gradient"), {}
            case "split_apply":
                return {"local": [steps_taken + 1], "opt": [0]}, {}
            case "trunk_update":
                return {"trunk": [steps_taken + 1], "opt": [0]}, {}
            case "trunk_evaluate":
                return unchanged("features"), {}
            case "front_evaluate" if params["batch"] < HELD_OUT_BATCHES:
                return unchanged("rows", "outputs"), {}
            case _:  # the end of an evaluation
                outputs = unchanged("outputs") if op == "front_evaluate" else {}
                return outputs, {"accuracy": steps_taken / 1000, "loss": 1.0, "examples": 8.0}

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Check a finished job."""
        violations = list(self.violations)
        history = status["history"]
        steps_taken = self.decode(weights).values[0]
        if steps_taken != len(history) * self._round_steps:
            violations.append(f"the result has {steps_taken} steps")
        for record in history:
            if record["accuracy"] is None:
                continue
            evaluated_steps = round(1000 * record["accuracy"])
            if evaluated_steps != record["round"] * self._round_steps:
                violations.append(
                    f"round {record['round']} has the evaluation of the model after {evaluated_steps} steps"
                )
        if all(record["accuracy"] is None for record in history):
            violations.append("no round was evaluated")
        return Verdict(violations, False)  # False: no claim that every round counted every slot's update
