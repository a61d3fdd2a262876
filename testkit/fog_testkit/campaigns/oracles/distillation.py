"""The test oracle that checks federated distillation after a simulation with injected faults.

Nodes keep their models and exchange only outputs. The outputs are per label, or for a regression they are predictions,
of which the server takes the median. The server's aggregate is called the consensus. As in FedMD (Li and Wang 2019), a
node first digests the consensus (trains towards it) and then revisits its own data. A node is identified by its slot,
the number of its part of the data.

The oracle runs the server's real ops (named tensor computations), and replaces those of the nodes. In an op's inputs
and outputs, `weights` is the consensus or a node's outputs, and `own` is the node's model. Here that model is simply
the list of its trainings (`past`), each as (round, checksum of the consensus that it digested).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple
from zlib import crc32

import numpy as np

from fog_common.wire.control.slots import Slots
from fog_learning.core.array_backend import run_numpy_op
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.evaluation.evaluation_sums import regression_partial_result
from fog_learning.job.sections import JobFile
from fog_testkit.campaigns.oracles.base import Verdict
from fog_testkit.campaigns.oracles.vectors import TOLERANCE, VectorOracle
from fog_testkit.standins.shares_ops import examples  # the made-up number of examples of a slot

Trainings = tuple[tuple[int, int], ...]
CLASSES: Final = 4


class OutputsUpdate(NamedTuple):
    """A node's update, with the trainings of the model that made it."""

    slot: int
    trainings: Trainings
    outputs: Array


class DistillationOracle(VectorOracle):
    """Serves as the job's backend, and records which updates went into each consensus."""

    outputs = CLASSES
    """The number of values that the model outputs for one example."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        """`slots` has the slot of each task, and `roster_size` is the number of nodes with data."""
        super().__init__(job, slots, roster_size)
        self._updates: dict[int, OutputsUpdate] = {}
        self._sums: dict[int, tuple[OutputsUpdate, ...]] = {0: ()}
        self._consensus_sources: dict[int, tuple[int, tuple[OutputsUpdate, ...]]] = {}
        """Maps the checksum of a consensus to the checksum of the previous one and the updates in it."""
        self._digesting_models: dict[tuple[int, int], Trainings] = {}
        """Maps (slot, checksum of a consensus) to the model that last digested it."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        # Take the checksums first, because an op may change its inputs.
        checksums = {name: _checksum(value) for name, value in inputs.items() if value is not None}
        match op:
            case "digest":
                trainings = _trainings_of(inputs.get("own"))
                self._digesting_models[int(params["slot"]), checksums["weights"]] = trainings
                model = Arrays({"past": np.array(trainings, np.int64), "digested": np.array(checksums["weights"])})
                return {"own": model}, {}
            case "revisit":
                return self._revisit(int(params["slot"]), int(params["round"]), inputs["model"], checksums["weights"])
            case "evaluate":
                error = 1 / (1 + len(_trainings_of(inputs["weights"])))
                if self.job.regression:
                    scores = regression_partial_result([error], [0.0], [1.0])
                else:
                    scores = {"accuracy": 1 - error}
                return {}, {**scores, "loss": 1.0, "examples": 100.0}
        outputs, metrics = run_numpy_op(self, self.method.op(op), task, inputs, params)
        # "add_outputs" adds the update "add" to a running sum. In "next_consensus", "before" is the last consensus.
        if op == "add_outputs":
            earlier_updates = self._sums[checksums.get("sum", 0)]
            self._sums[_checksum(outputs["sum"])] = (*earlier_updates, self._updates[checksums["add"]])
        elif op == "next_consensus" and "rule" in params:  # a robust rule, here the median
            updates = tuple(self._updates[checksum] for name, checksum in checksums.items() if name != "before")
            self._consensus_sources[_checksum(outputs["weights"])] = checksums["before"], updates
            median = np.median([update.outputs for update in updates], axis=0)
            if not np.allclose(outputs["weights"]["outputs"], median, atol=TOLERANCE):
                self.violations.append(
                    f"a consensus is not the median of the updates of the slots {[update.slot for update in updates]}"
                )
        elif op == "next_consensus":
            self._consensus_sources[_checksum(outputs["weights"])] = checksums["before"], self._sums[checksums["sum"]]
            self._check_sum(outputs["weights"], self._sums[checksums["sum"]])
        return outputs, metrics

    def _revisit(self, slot: int, round_number: int, model: Arrays, consensus: int) -> OpResult:
        digested = int(model["digested"])
        trainings = (*_trainings_of(model), (round_number, digested))
        if digested != consensus:
            self.violations.append(
                f"slot {slot} trains in round {round_number} from a model that has digested another consensus"
            )
        if any(earlier_round >= round_number for earlier_round, _ in trainings[:-1]):
            self.violations.append(
                f"slot {slot} trains in round {round_number} from a model that has the rounds "
                f"{[earlier_round for earlier_round, _ in trainings[:-1]]}"
            )
        rng = np.random.default_rng([slot, *np.ravel(trainings)])
        outputs = rng.dirichlet(np.ones(CLASSES), CLASSES).astype(self.dtype)
        # One row stands for a label that the slot lacks, or in a regression for an outlier.
        outputs[slot % CLASSES] = -1.0 if self.job.regression else 0.0
        update = Arrays({"outputs": outputs})
        self._updates[_checksum(update)] = OutputsUpdate(slot, trainings, outputs)
        new_model = Arrays({"past": np.array(trainings, np.int64)})
        return {"weights": update, "own": new_model}, {"examples": float(examples(slot)), "loss": 1.0}

    def _check_sum(self, consensus: Arrays, updates: tuple[OutputsUpdate, ...]) -> None:
        slots = sorted(update.slot for update in updates)
        reported_slots = [*Slots.from_bits(consensus["slots"].tobytes())]
        if slots != reported_slots or not np.allclose(
            consensus["outputs"], sum(update.outputs for update in updates), rtol=TOLERANCE, atol=0.0
        ):
            self.violations.append(
                f"a consensus that names the slots {reported_slots} is not the sum of one update of each; "
                f"{slots} were added"
            )

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Trace the last consensus back through the history.

        If the update of a node's model was counted, all later models of that node must descend from it. The
        verdict has the violations, whether every round counted every slot, and the counted (slot, round) pairs.
        """
        violations = list(self.violations)
        checksum = _checksum(self.decode(weights))
        all_slots = set(slots)
        later_trainings = {
            slot: self._digesting_models[slot, checksum]
            for slot in all_slots
            if (slot, checksum) in self._digesting_models
        }
        counted: set[tuple[int, int]] = set()
        for record in reversed(status["history"]):
            round_number = record["round"]
            if checksum not in self._consensus_sources:
                return Verdict([*violations, f"round {round_number}: no op of this run made its consensus"], False)
            checksum, updates = self._consensus_sources[checksum]
            example_count = sum(examples(update.slot) for update in updates)
            if (len(updates), example_count) != (record["updates"], record["examples"]):
                violations.append(
                    f"round {round_number}: the history says {record['updates']} updates; "
                    f"{sorted(update.slot for update in updates)} are in it"
                )
            for slot, trainings, _ in updates:
                if trainings[-1] != (round_number, checksum):
                    violations.append(
                        f"round {round_number}: the update of slot {slot} was made for another round, "
                        "or of another consensus"
                    )
                if later_trainings.get(slot, trainings)[: len(trainings)] != trainings:
                    violations.append(f"slot {slot} has lost the model whose update counted in round {round_number}")
                later_trainings[slot] = trainings
                counted.add((slot, round_number))
        return Verdict(violations, len(counted) == len(all_slots) * len(status["history"]), frozenset(counted))


def _checksum(value: Arrays) -> int:
    return crc32(value.encode())


def _trainings_of(model: Arrays | None) -> Trainings:
    if model is None:
        return ()
    return tuple((round_number, checksum) for round_number, checksum in model["past"].tolist())
