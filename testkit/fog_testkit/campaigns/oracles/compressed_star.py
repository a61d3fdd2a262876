"""The test oracle that checks compressed federated averaging after a simulation with injected faults.

It runs the job's ops (named tensor computations) for the root, which is the server, and for the trainers, each of which
has a slot, a numbered part of the data. It traces the final weights back to the updates in them, which must match the
trainers' error feedback. The root's exact weights are w. The reference w̃ is the approximation of them that the
trainers receive.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple, TypeVar

import numpy as np
from msgspec import Struct
from msgspec.structs import astuple

from fog_common.runtime.machine import Machine
from fog_learning.compression.error_feedback import Residual
from fog_learning.compression.receipts import ReceiptTracker
from fog_learning.compression.vectors import digest_of
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.job.sections import JobFile
from fog_testkit.campaigns.oracles.base import Verdict
from fog_testkit.campaigns.oracles.error_feedback import CALL_TENSOR, ErrorFeedbackOracle
from fog_testkit.campaigns.oracles.vectors import TOLERANCE, VectorOracle
from fog_testkit.standins.shares_ops import examples

_Part = TypeVar("_Part")


class RootStep(NamedTuple):
    """How the root arrived at a set of weights.

    `previous_digest` identifies the earlier weights, and `updates` holds the digests of the updates in the mean.
    Without updates the weights are a reference w̃, and `dropped` is w − w̃.
    """

    previous_digest: int
    updates: tuple[int, ...] = ()
    dropped: Array | float = 0.0


class CodedStarOracle(VectorOracle):
    """Checks a job with error feedback and the plain mean.

    For a method with other ops between sender and root, extend `_record_op`. "Coded" means compressed. The
    inherited `form` converts between a model's tensors and one flat vector.
    """

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int) -> None:
        super().__init__(job, slots, roster_size)
        self.senders = ErrorFeedbackOracle(self.form, job.stragglers.max_lateness)
        self.receipts: ReceiptTracker | None = None
        """The root's record of counted updates and lost residuals, from its newest checkpoint."""
        self._initial_digest = digest_of(self.initial_arrays())
        self._references = {self._initial_digest: self._initial_digest}
        """Maps the digest of a reference w̃ to the digest of the weights that it last approximated."""
        self._slots: dict[str, int] = {}
        self._sums: dict[int, tuple[int, ...]] = {0: ()}
        """Digest of a sum -> its updates."""
        self._steps: dict[int, RootStep] = {}

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        # Take the digests first, because an op may change its inputs.
        digests = {name: 0 if value is None else digest_of(value) for name, value in inputs.items()}
        # Strip the tag tensor (CALL_TENSOR) that is added below.
        untagged_inputs = {
            name: value.only({CALL_TENSOR}, inside=False) if value and CALL_TENSOR in value else value
            for name, value in inputs.items()
        }
        outputs, metrics = super().run(op, task, untagged_inputs, params)
        if op == "code_update":  # a trainer compresses its update
            if digests["weights"] == digests["reference"]:
                # A trainer that skipped training may repeat its outputs. A tag tensor keeps their digests distinct.
                outputs = {
                    name: Arrays({**value, CALL_TENSOR: np.array([params["round"], params["base"]])})
                    for name, value in outputs.items()
                }
            self.senders.record_encoding(task, inputs, params, outputs)
        self._record_op(op, task, digests, inputs, params, outputs)
        return outputs, metrics

    def _record_op(
        self,
        op: str,
        task: str,
        digests: Mapping[str, int],
        inputs: Mapping[str, Any],
        params: Mapping[str, Any],
        outputs: Mapping[str, Any],
    ) -> None:
        """Record an op that has run. `digests` identifies its inputs as they were before it ran."""
        match op:
            case "train":
                self._slots[task] = int(params["slot"])
                if digests["weights"] not in self._references:
                    self.violations.append(
                        f"{task} trains in round {params['round']} from a model that the root has not made"
                    )
            case "accumulate_coded":  # the root adds the update `add` to the round's sum
                self._sums[digest_of(outputs["sum"])] = (*self._sums[digests.get("sum", 0)], digests["add"])
            case "apply_sum":
                self._steps[digest_of(outputs["weights"])] = RootStep(digests["weights"], self._sums[digests["sum"]])
            case "code_change":  # the root compresses its change of the model, which gives the next reference
                digest = digest_of(outputs["reference"])
                self._references[digest] = digests["weights"]
                exact_weights = self.form.flatten(inputs["weights"]).astype(np.float64)
                dropped = exact_weights - self.form.flatten(outputs["reference"])
                self._steps.setdefault(digest, RootStep(digests["weights"], (), dropped))

    def on_checkpoint(self, task: str, machine: Machine, blobs: Mapping[str, memoryview]) -> None:
        """Record a task's checkpoint: its state machine, and the blobs (stored tensors) on its disk, by digest."""
        for residual in find_instances(machine, Residual):
            self.senders.record_checkpoint(task, residual, blobs)
        self.receipts = next(find_instances(machine, ReceiptTracker), self.receipts)

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Compare a finished job's weights with its history and with the senders' error feedback."""
        final = self.decode(weights)
        steps: list[RootStep] = []
        current_digest = digest_of(final)
        # The length is bounded because a round without updates can lead back to its own weights.
        while current_digest in self._steps and len(steps) < len(self._steps):
            steps.append(self._steps[current_digest])
            current_digest = steps[-1].previous_digest
        means = [step.updates for step in reversed(steps) if step.updates]
        if current_digest != self._initial_digest or len(means) != len(status["history"]):
            violation = f"the final weights lead back through {len(means)} means, and not to the first ones"
            return Verdict([*self.violations, violation], False)
        violations = list(self.violations)
        expected_change = np.zeros(())
        for record, digests in zip(status["history"], means, strict=True):
            updates = [self.senders.updates[digest] for digest in digests]
            on_time_slots = sorted(self._slots[update.task] for update in updates if update.round == record["round"])
            if (len(on_time_slots), sum(map(examples, on_time_slots))) != (record["updates"], record["examples"]):
                violations.append(
                    f"round {record['round']}: the history says {record['updates']} updates; "
                    f"slots {on_time_slots} are in it"
                )
            stalenesses = [record["round"] - update.round for update in updates]
            # Late updates are discounted. `stragglers.staleness` is the exponent of that discount.
            update_weights = [
                examples(self._slots[update.task]) * (1 + staleness) ** -self.job.stragglers.staleness
                for update, staleness in zip(updates, stalenesses, strict=True)
            ]
            expected_change = expected_change + np.average(
                [update.decoded for update in updates], axis=0, weights=update_weights
            )
        total_change = (
            self.form.flatten(final).astype(np.float64)
            - self.form.flatten(self.initial_arrays())
            + sum(step.dropped for step in steps)
        )
        error = np.linalg.norm(total_change - expected_change) / np.linalg.norm(expected_change)
        if error > TOLERANCE:
            violations.append(f"the final weights differ by {error:.3g} from the sum of the rounds' means")
        all_norms = (float(np.linalg.norm(step.dropped)) for step in steps)
        dropped_norms = [norm for norm in all_norms if norm > TOLERANCE]  # smaller ones are rounding errors
        ancestors = {step.previous_digest for step in steps}
        # Only those that the root sent on its way to the final weights, and none that a rollback has discarded.
        sent_references = {digest for digest, source in self._references.items() if source in ancestors}
        counted = Counter(digest for digests in means for digest in digests)
        violations += self.senders.verify(counted, sent_references, self.receipts, dropped_norms)
        slot_count = len(list(slots))
        return Verdict(violations, all(len(digests) == slot_count for digests in means))


def find_instances(state: object, kind: type[_Part]) -> Iterator[_Part]:
    """Yield the values of this type among a state machine's fields, including those in nested structs."""
    if isinstance(state, kind):
        yield state
    elif isinstance(state, Struct):
        for value in astuple(state):
            yield from find_instances(value, kind)
