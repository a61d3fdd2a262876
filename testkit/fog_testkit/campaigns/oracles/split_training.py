"""The test oracle that checks `fcddt` and `centralized` after a simulation with injected faults.

It replaces the job's ops. Every weight, activation and gradient is three numbers: the steps taken, a digest of the
pieces that each of them trained on, and the pieces of the running step that it comes from, as bits. Values that meet
must agree, so every part takes each step once and with the same fronts, and each evaluation uses its round's model.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping
from random import Random
from typing import Any, Final

from fog_common.runtime.machine import Metrics
from fog_learning.job.sections import JobFile
from fog_testkit.campaigns.oracles.base import Verdict
from fog_testkit.standins.integers import StandinBackend, Value

HELD_OUT_BATCHES: Final = 2
ANY: Final = -1
"""What a frozen front knows of the others' training."""
SLOT_BITS: Final = 8


class SplitTrainingOracle(StandinBackend):
    """Several fronts must synchronise at every step. The last of several stages has tied weights.

    An accuracy is the evaluated model's number of steps divided by 1000. Weights are padded to `model_bytes`, and other
    values to 1/512 of that.
    """

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int, model_bytes: int = 0) -> None:
        super().__init__(job, slots, roster_size)
        self._round_steps = int(job.method["round_steps"])
        self._pieces = int(job.method.get("micro_batches", 1))
        self._last_part = len(cut) if isinstance(cut := job.method.get("cut"), list) else 1
        self._is_frozen = job.method.get("backward") == "frozen_front"
        self._model_bytes = model_bytes
        self.violations: list[str] = []
        self.trainings: set[tuple[int, int]] = set()
        """The (slot, round) of every forward pass through a node's front part of the model."""

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Value], Metrics]:
        unused = ("opt", "samples", *(["work"] if op.endswith("forward") else []))
        values = {name: value.values for name, value in inputs.items() if value and not name.startswith(unused)}
        state = []
        for position, what in enumerate(("steps", "histories")):
            known = {numbers[position] for numbers in values.values()} - {ANY}
            if len(known) > 1:
                self.violations.append(f"in {op} of {task}, values of the {what} {sorted(known)} meet")
            state.append(max(known, default=ANY if values else 0))
        outputs, metrics = self._run(op, state, values, params)
        for name in outputs.keys() - {"work", "opt"}:
            size = self._model_bytes // (8 if name in ("trunk", "weights") else 8 * 512)
            padding = Random(f"{task} {name} {outputs[name]}").randbytes(8 * size) if size else b""
            outputs[name] = [*outputs[name], *array("q", padding)]
        return {name: Value(array("q", numbers)) for name, numbers in outputs.items()}, metrics

    def _run(
        self, op: str, state: list[int], inputs: Mapping[str, array[int]], params: Mapping[str, Any]
    ) -> tuple[dict[str, list[int]], Metrics]:
        """Compute the outputs of the real op. The third number of `work` sums the pieces that have gone backward."""
        steps, history = state
        index, part = int(params.get("index", 0)), params.get("part")
        pieces = sum(value[2] for name, value in inputs.items() if name.startswith(("rows", "heads", "labels")))
        slots = [slot for slot in range(self.roster_size) if pieces >> SLOT_BITS * slot & 0xFF]

        def of_slots(prefix: str) -> dict[str, list[int]]:
            return {f"{prefix}{slot}": [*state, pieces & 0xFF << SLOT_BITS * slot] for slot in slots}

        match op:
            case "init" | "split_join" | "samples" | "trunk_lend" | "split_mean":
                name = {"samples": "samples", "trunk_lend": "loan", "split_mean": "local"}.get(op, "weights")
                return {name: [*state, 0]}, {"examples": 10.0}
            case "split_init":
                facts = {"pieces": self._pieces, f"borrows{self._last_part}": self._last_part > 2, "row_bytes": 1}
                facts["state_bytes"] = max(self._model_bytes, 90)  # worth three rounds of three fronts
                facts["sole_front"] = self.roster_size == 1 < self._round_steps
                local = [ANY, ANY] if self._is_frozen else state
                return {"local": [*local, 0], "trunk": [*state, 0]}, {name: float(n) for name, n in facts.items()}
            case "train_union":
                return {"weights": [steps + self._round_steps, 0, 0], "opt": [0]}, {"loss": 1.0, "examples": 10.0}
            case "front_forward":
                if steps not in (ANY, params["step"] - 1):
                    self.violations.append(f"a front takes step {params['step']} after {steps} steps")
                self.trainings.add((int(params["slot"]), 1 + (params["step"] - 1) // self._round_steps))
                rows = [params["step"] - 1, history, 1 << SLOT_BITS * params["slot"] + index]
                return {"rows": rows} | ({} if index else {"work": [*state, 0]}), {"examples": 10.0, "labels": 10.0}
            case "trunk_forward":
                outputs = {"rows0": [*state, pieces]} if part != self._last_part else {}
                outputs |= of_slots("features") if part == self._last_part and self.job.method.get("u_shaped") else {}
                outputs |= {"labels": [*state, pieces]} if part == 1 else {}
                return outputs | ({} if index else {"work": [*state, 0]}), {}
            case "front_head":
                return {"heads": [*state, inputs["features"][2]]}, {"loss": 1.0}
            case "trunk_backward":
                inputs["work"][2] += pieces
                repays = part == self._last_part > 2 and index + 1 == self._pieces
                outputs = of_slots("cut") if part == 1 else {"cut0": [*state, pieces]}
                return outputs | ({"borrowed": [*state, 0]} if repays else {}), {
                    "loss": 1.0
                } if "labels" in inputs else {}
            case "front_backward":
                inputs["work"][2] += inputs["cut"][2]
                return {"gradient": list(inputs["work"])} if index + 1 == self._pieces else {}, {}
            case "split_apply" | "trunk_update" | "front_step":
                trained = inputs["work"][2] + (inputs["cut"][2] if op == "front_step" else 0)
                if op == "split_apply":
                    trained = sum(value[2] for name, value in inputs.items() if name.startswith("gradient"))
                if not trained or {*trained.to_bytes(self.roster_size)} - {0, (1 << self._pieces) - 1}:
                    self.violations.append(f"{op} of step {steps + 1} has the pieces {trained:x}")
                weights = [steps + 1, hash((history, trained)) & 0xFFFFFFFF, 0]
                return {"trunk" if op == "trunk_update" else "local": weights, "opt": [0]}, {}
            case "trunk_evaluate":
                return {"features": [*state, 0]}, {}
            case "front_evaluate" if params["batch"] < HELD_OUT_BATCHES:
                return {"rows": [*state, 0], "outputs": [*state, 0]}, {}
            case _:  # the end of an evaluation
                outputs = {"outputs": [*state, 0]} if op == "front_evaluate" else {}
                return outputs, {"accuracy": steps / 1000, "loss": 1.0, "examples": 8.0}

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
