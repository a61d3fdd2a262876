"""The test oracle that checks federated multi-task learning after a simulation with injected faults.

The method is dual ascent as in MOCHA (Smith et al. 2017). Each node keeps dual variables for its rows (training
examples) and sends their sum, weighted by the features. The server's state is these sums and the relation, a matrix Ω
that relates the nodes' learning tasks. A call is the message that opens a round for a node, and a slot is the number of
a node's part of the data. The oracle runs the real ops (named tensor computations) on a few rows, and checks that:

- the model in each call follows from the sums that the server has counted, and each sum comes from feasible duals;
- an update counts only for the round and the state of its call, and the history names exactly the counted slots;
- the dual objective under a round's Ω does not fall, if the counted nodes started from the server's sums.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import numpy as np

from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.job.sections import JobFile
from fog_learning.methods.fmtl.ops.solver import EPSILON, ascend, batch_rows
from fog_testkit.campaigns.oracles.base import Verdict
from fog_testkit.campaigns.oracles.vectors import VectorOracle
from fog_testkit.standins.shares_ops import examples

CLASSES = 3
FEATURES = 4
TOLERANCE: Final = 1e-9


class TracedAscent(NamedTuple):
    """The local training that produced a sum."""

    slot: int
    round: int
    call: bytes
    warm_start: bool
    """Whether the node's local sum at the start was the sum in its call."""


class RoundClosing(NamedTuple):
    """The server's states before and after it closed a round, each as the bytes of (sums, relation)."""

    before: tuple[bytes, bytes]
    after: tuple[bytes, bytes]
    slots: frozenset[int]


class DualAscentOracle(VectorOracle):
    """Serves as the job's backend, and records every call, local ascent and closing of a round."""

    untrained_tensors: frozenset[str] = frozenset()

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self._ascents: dict[bytes, list[TracedAscent]] = defaultdict(list)
        self._entropies: dict[bytes, float] = {np.zeros((CLASSES, FEATURES + 1)).tobytes(): 0.0}
        """For each sum, the term that its duals contribute to the dual objective."""
        self._calls: dict[tuple[bytes, bytes], dict[int, bytes]] = {}
        self._initial_states: set[tuple[bytes, bytes]] = set()
        self._closings: dict[int, list[RoundClosing]] = defaultdict(list)

    def initial_arrays(self) -> Arrays:
        return Arrays({"head.weight": np.zeros((CLASSES, FEATURES)), "head.bias": np.zeros(CLASSES)}, frozen=True)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op == "ascend_duals":
            return self._ascend(
                inputs["weights"], inputs.get("own"), int(params["slot"]), int(params["round"]), int(params["steps"])
            )
        if op == "rate_last_layer":  # an evaluation
            return {}, {"accuracy": 0.5, "loss": 0.5, "examples": 1.0}
        outputs, metrics = super().run(op, task, inputs, params)
        match op:
            case "first_relation":  # the server makes its initial sums and Ω
                self._initial_states.add(self._state_key(outputs))
            case "own_calls":  # the server makes a personalised call for each slot
                self._check_calls(inputs, outputs)
            case "take_sums":  # the server closes a round
                self._check_closing(inputs, outputs)
        return outputs, metrics

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Follow the job's history of rounds from the first state to the result, `weights`, which is the encoded Ω.

        The verdict holds the violations, and whether every round counted every slot.
        """
        states = self._initial_states
        all_slots = frozenset(slots)
        for record in status["history"]:
            counted = all_slots - set(record["absent"])
            states = {
                closing.after
                for closing in self._closings[record["round"]]
                if closing.before in states and closing.slots == counted
            }
            if not states:
                return Verdict(
                    [*self.violations, f"round {record['round']}: no closing has taken slots {sorted(counted)}"], False
                )
        violations = list(self.violations)
        if not any(relation == weights for _, relation in states):
            violations.append("the result is not the Ω that the history leads to")
        return Verdict(violations, not any(record["absent"] for record in status["history"]))

    def _ascend(
        self, call: Arrays, previous_state: Arrays | None, slot: int, round_number: int, steps: int
    ) -> OpResult:
        """Run a node's local ascent on made-up rows. Its duals and their sum stay on the node as the output `own`."""
        # The 3 here and the 4 below only give the rows and their order different seeds.
        rng = np.random.default_rng([3, slot])
        row_count = examples(slot)
        x = np.column_stack([rng.normal(size=(row_count, FEATURES)), np.ones(row_count)])
        targets = np.eye(CLASSES)[(x[:, :CLASSES].argmax(1) + slot % 2) % CLASSES]
        zeros = {"duals": np.zeros(targets.shape), "sum": np.zeros(call["sum"].shape)}
        local_state = Arrays({name: array.copy() for name, array in (previous_state or zeros).items()})
        warm_start = np.array_equal(local_state["sum"], call["sum"])
        rows, batches = batch_rows(
            np.random.default_rng([4, slot, round_number]).permutation(row_count), steps, self.job.train.batch_size
        )
        metrics = ascend(self.job.loss, call, local_state, rows, x[rows], targets[rows], batches)
        probabilities = targets - local_state["duals"]
        # Duals are feasible if targets - duals is a probability distribution in each row.
        sum_error = np.abs(local_state["duals"].T @ x - local_state["sum"]).max()
        negativity = -probabilities.min()
        normalisation_error = np.abs(probabilities.sum(1) - 1).max()
        if max(sum_error, negativity, normalisation_error) > TOLERANCE:
            self.violations.append(f"round {round_number}: the sum of slot {slot} is not that of feasible duals")
        sum_key = local_state["sum"].tobytes()
        self._entropies[sum_key] = -float(np.vdot(probabilities, np.log(np.maximum(probabilities, EPSILON))))
        self._ascents[sum_key].append(TracedAscent(slot, round_number, self.encode(call), warm_start))
        outputs = {"weights": Arrays({"sum": local_state["sum"].copy()}), "own": local_state}
        return outputs, {**metrics, "examples": float(row_count), "steps": float(steps)}

    def _check_calls(self, state: Mapping[str, Any], calls: Mapping[str, Arrays]) -> None:
        sums = state["sums"]["sums"]
        self._calls[self._state_key(state)] = {int(slot): self.encode(call) for slot, call in calls.items()}
        for slot, model in enumerate(self._models(sums, state["relation"])):
            call = calls[str(slot)]
            if np.abs(call["model"] - model).max() > TOLERANCE or not np.array_equal(call["sum"], sums[slot]):
                self.violations.append(f"slot {slot} is called with a model that is not that of the counted sums")

    def _check_closing(self, inputs: Mapping[str, Any], outputs: Mapping[str, Any]) -> None:
        """Check the op with which the server takes a round's new sums.

        Its input `argument` lists the slots that answered, and `like` is the call for a slot that has none of its own.
        """
        before = self._state_key(inputs)
        old_sums = inputs["sums"]["sums"]
        new_sums = outputs["sums"]["sums"]
        calls = self._calls[before]
        default_call = self.encode(inputs["like"])
        slots = frozenset(inputs["argument"])
        ascents_by_slot = [
            [
                ascent
                for ascent in self._ascents[new_sums[slot].tobytes()]
                if (ascent.slot, ascent.call) == (slot, calls.get(slot, default_call))
            ]
            for slot in slots
        ]
        round_numbers = set.intersection(*({ascent.round for ascent in ascents} for ascents in ascents_by_slot))
        if not round_numbers or any(
            not np.array_equal(old_sums[slot], new_sums[slot]) for slot in range(len(old_sums)) if slot not in slots
        ):
            self.violations.append(
                f"the sums of slots {sorted(slots)} were not made in one round from the calls of the "
                "state that took them"
            )
        for round_number in round_numbers:
            self._closings[round_number].append(RoundClosing(before, self._state_key(outputs), slots))
        warm_start = (
            round_numbers
            and len(old_sums) == len(new_sums)
            and all(ascent.warm_start for ascents in ascents_by_slot for ascent in ascents)
        )
        if warm_start:
            new_objective = self._dual_objective(new_sums, inputs["relation"])
            old_objective = self._dual_objective(old_sums, inputs["relation"])
            if new_objective < old_objective - TOLERANCE:
                self.violations.append(f"round {min(round_numbers)}: the dual objective has fallen")

    def _models(self, sums: Array, relation: Arrays) -> Array:
        """Return each slot's linear model, as it follows from the sums and Ω."""
        method = self.job.method
        regulariser = 2 * method["coupling"] * relation["omega"] + 2 * method["ridge"] * np.eye(len(sums))
        return np.tensordot(np.linalg.inv(regulariser), sums, 1)

    def _dual_objective(self, sums: Array, relation: Arrays) -> float:
        entropy = sum(self._entropies.get(slot_sum.tobytes(), 0.0) for slot_sum in sums)
        return entropy - float(np.vdot(sums, self._models(sums, relation))) / 2

    def _state_key(self, values: Mapping[str, Any]) -> tuple[bytes, bytes]:
        return values["sums"]["sums"].tobytes(), self.encode(values["relation"])
