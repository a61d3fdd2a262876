"""The test oracle that checks a job with a Learner (a user's training code) after a simulation with injected faults.

It runs the job's ops (named tensor computations) with the real backend and its subprocess, and records the state with
which each training began. That state is the op's input `own`, which stays on the node from round to round. A node is
identified by its slot, the number of its part of the training data. Each training reports a unique id, which appears in
the job's history as the metric `train_slot{slot}`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import Any

import numpy as np
from msgspec import UNSET

from fog_common.errors import Refused
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.learner import LearnerBackend
from fog_sim.replay import replay
from fog_testkit.campaigns.oracles import traced_learner
from fog_testkit.campaigns.oracles.base import Verdict
from fog_testkit.campaigns.oracles.gossip_result import GossipResultOracle


class LearnerOracle(LearnerBackend):
    """Runs `TracedLearner`, whose state lists the (round, id) of its trainings.

    A task's role, such as `server` or `trainer`, is the first part of its name. Roles that should not need the Learner
    get a backend that refuses to run it, like a node without the code. In a compressed job, odd slots make different
    initial weights from even ones, as nodes with other libraries might.
    """

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        """`roster_size` is the number of slots in the job. `trial=False` skips the Learner's dry run."""
        super().__init__(job, slots, roster_size, allow_models=(traced_learner.__name__,), trial=False)
        self._backend_without_code = LearnerBackend(job, {}, roster_size, roles=())
        self._roles = method_of(job).learner_roles(job)
        self._prior_trainings: dict[tuple[int, int], list[int]] = {}
        """Maps (slot, id of a training) to the ids of the trainings in the state with which it began."""
        self.trainings: set[tuple[int, int]] = set()
        """(slot, round) of every training that ran."""
        self.violations: list[str] = []
        self._last_models = GossipResultOracle() if "peer" in self._roles else None
        """The check of the result, if the method is gossip."""

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        super().assign(slots, roster_size, inputs)
        self._backend_without_code.assign({}, roster_size, inputs)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if self.job.strategy is not UNSET and self._method.op(op).strategy and task == self._method.root:
            inputs = {**inputs, "strategy": traced_learner.TracedStrategy()}
        role, _, _ = task.partition("-")
        if task and role not in self._roles:
            try:
                return self._backend_without_code.run(op, task, inputs, params)
            except Refused:
                self.violations.append(f"{task} needs the Learner for the op {op}")
                raise
        # Both ops make the initial model, from the input `first` if it is given.
        if op in ("init", "first_reference") and self.job.compression is not None and self._slots.get(task, 0) % 2:
            inputs = {"first": Arrays({name: array + 1 for name, array in self.initial_arrays().items()})}
        outputs, metrics = super().run(op, task, inputs, params)
        if self._last_models is not None and task:
            self._last_models.record_op(op, task, (outputs, metrics))
        if op == "train" and task:
            slot = int(params["slot"])
            round_number = int(params["round"])
            rounds, training_ids = inputs["own"]["trainings"].T.tolist() if "own" in inputs else ([], [])
            if rounds and rounds[-1] >= round_number:
                self.violations.append(
                    f"slot {slot} begins round {round_number} with a state that has the rounds {rounds}"
                )
            self.trainings.add((slot, round_number))
            self._prior_trainings[slot, int(metrics[f"train_slot{slot}"])] = training_ids
        return outputs, metrics

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Check the metrics in the history, and that each counted training built on its slot's previous one.

        A training is counted if a round of the history includes its update. The verdict also says whether every round
        has counted every slot.
        """
        violations = list(self.violations)
        history = status["history"]
        counted: dict[int, list[tuple[int, int]]] = {slot: [] for slot in slots}
        for record in history:
            training_ids = {
                slot: round(record[f"train_slot{slot}"]) for slot in counted if f"train_slot{slot}" in record
            }
            violations += [
                f"round {record['round']}: {violation}" for violation in self._metric_violations(record, training_ids)
            ]
            for slot, training_id in training_ids.items():
                counted[slot].append((record["round"], training_id))
        for slot, trainings in counted.items():
            for (earlier, earlier_id), (later, later_id) in pairwise(trainings):
                # A trainer may skip training and send only its error-feedback residual, with its last metrics.
                resent = earlier_id == later_id and self.job.compression is not None
                if not resent and earlier_id not in self._prior_trainings.get((slot, later_id), ()):
                    violations.append(
                        f"slot {slot} counts in round {later} with a state that lacks its training of round {earlier}"
                    )
        if self._last_models is not None:
            violations += self._last_models.violations(
                status, self.decode(weights), lambda model: {"size": float(np.abs(model["w"]).mean())}
            )
        # Only an asynchronous job has the section `rounds`. Repeating its updates in their order of arrival must give
        # the same weights, but `replay` supports neither compression nor trees (the method "fog").
        if self.job.rounds is not None and self.job.compression is None and self.job.method["name"] != "fog":
            replayed = replay(self.job, self, [record["order"] for record in history], {})
            if self.decode(weights)["w"].tobytes() != replayed["w"].tobytes():
                violations.append("the order in the history gives other weights")
        return Verdict(violations, all(len(trainings) == len(history) for trainings in counted.values()))

    def distance(self, weights: bytes, other: bytes) -> float:
        """Return the largest difference between two results."""
        return float(np.abs(self.decode(weights)["w"] - self.decode(other)["w"]).max())

    def _metric_violations(self, record: Mapping[str, Any], training_ids: Mapping[int, int]) -> list[str]:
        violations = [
            f"the metric of slot {slot} names no training"
            for slot, training_id in training_ids.items()
            if (slot, training_id) not in self._prior_trainings
        ]
        if record.get("loss") is not None:
            violations.append("it has a loss, and the Learner reports none")
        total_examples = sum(map(traced_learner.examples, training_ids))
        if self.job.method.get("period") and 0 < total_examples < record["examples"]:
            # With `period`, a cluster runs several inner rounds per round, and reports only the last one's metrics.
            return violations
        if total_examples != record["examples"]:
            return [
                *violations,
                f"it has {record['examples']} examples, and metrics of the slots {sorted(training_ids)}",
            ]
        # Each training also reports its slot's number as a metric, to test how metrics are averaged.
        mean = sum(slot * traced_learner.examples(slot) for slot in training_ids) / max(1, total_examples)
        if training_ids and not math.isclose(record["train_slot"], mean, abs_tol=1e-9):
            violations.append(f"its metric is {record['train_slot']}, and the weighted mean is {mean}")
        return violations
