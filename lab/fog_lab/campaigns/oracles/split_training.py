"""Stand-in ops of fcddt and centralized, whose weights count their steps: each step is taken once, and each evaluation is of its own round."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from fog_common.runtime.machine import Numbers
from fog_lab.campaigns.oracles.base import Verdict
from fog_learning.job.sections import JobFile
from fog_sim.standins.integers import StandinBackend, Value

HELD_BATCHES: Final = 2
Counts = dict[str, Sequence[int]]


class StepCounter(StandinBackend):
    """For U-shaped fcddt with `sync_every: 1`, and for centralized. An accuracy is the number of steps of the evaluated model / 1000."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._steps = int(job.method["round_steps"])
        self.violations: list[str] = []
        self.trainings: set[tuple[int, int]] = set()
        """(slot, round) of every forward pass of a front."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Value], Numbers]:
        counts = {value.numbers[0] for name, value in inputs.items() if not name.startswith(("opt", "samples"))}
        if len(counts) > 1:
            self.violations.append(f"in {op} of {task}, values after steps {sorted(counts)} meet")
        outputs, gives = self._run(op, max(counts, default=0), inputs, numbers)
        return {name: Value(array("q", part)) for name, part in outputs.items()}, gives

    def _run(self, op: str, done: int, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[Counts, Numbers]:
        """done: the steps behind all inputs."""

        def same(*names: str) -> Counts:
            return dict.fromkeys(names, (done,))

        slots = [name[-1] for name in inputs if name[-1].isdigit()]
        match op:
            case "init" | "split_init" | "split_join":
                return same("local", "trunk") if op == "split_init" else same("weights"), {}
            case "samples":
                return same("samples"), {"examples": 10.0}
            case "train_union":
                return {"weights": [done + self._steps], "opt": [0]}, {"loss": 1.0, "examples": 10.0}
            case "front_forward":
                self.trainings.add((int(numbers["slot"]), 1 + done // self._steps))
                return same("rows", "graph"), {"examples": 10.0}
            case "trunk_forward":
                return same("graph", *(f"features{slot}" for slot in slots)), {}
            case "front_head":
                return same("heads", "tail"), {"loss": 1.0}
            case "trunk_backward":
                return same("grads", *(f"cut{slot}" for slot in slots)), {}
            case "front_backward":
                return same("gradient"), {}
            case "split_apply" | "trunk_update":
                return {"local" if op == "split_apply" else "trunk": [done + 1], "opt": [0]}, {}
            case "trunk_evaluate":
                return same("features"), {}
            case "front_evaluate" if numbers["batch"] < HELD_BATCHES:
                return same("rows", "outputs"), {}
            case _:
                return same("outputs") if op == "front_evaluate" else {}, {"accuracy": done / 1000, "loss": 1.0, "examples": 8.0}

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Check a finished job. status: as fogctl prints it."""
        violations, history = list(self.violations), status["history"]
        if (done := self.decode(weights).numbers[0]) != len(history) * self._steps:
            violations.append(f"the result has {done} steps")
        for record in history:
            if record["accuracy"] is not None and round(1000 * record["accuracy"]) != record["round"] * self._steps:
                violations.append(f"round {record['round']} has the evaluation of the model after {round(1000 * record['accuracy'])} steps")
        if all(record["accuracy"] is None for record in history):
            violations.append("no round was evaluated")
        return Verdict(violations, False)
