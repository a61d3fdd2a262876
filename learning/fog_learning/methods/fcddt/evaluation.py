"""Federated evaluation in split learning (`fcddt`): each node evaluates the cut model on its held-out rows.

A front is the task (participant of the job) that runs the model's first layers on a node with data, and is known by its
slot, the number of its part of the data. The trunk is the task that runs the rest. Training waits meanwhile.

    trunk -> fronts  FrontEvaluationRequest  the front's weights
    front -> trunk   HeldOutActivations      the activations of one batch of held-out rows, without labels
    trunk -> front   HeldOutOutputs          the trunk's outputs for them; these two repeat for each batch
    front -> trunk   FrontEvaluationResult   the loss and metrics of all its rows

Samples and labels stay on their node, and so do the trunk's weights. The codec in `method.wire` is not applied, so
the metrics are those of the joined model.

The classes here are parts of the two state machines, and turn events into commands without I/O. They hold only refs
(references) to tensors, and request ops (named tensor computations), whose tag comes back with the result. The ops call
the front's weights "local", its activations "rows", and the trunk's outputs "features". Each message names the trunk's
process (`trunk_instance`) and the `attempt`, so that those of an earlier evaluation can be ignored.
"""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Handle,
    Joined,
    Left,
    Metrics,
    OpCompleted,
    OpFailed,
    Ref,
    RunOp,
    Send,
    Waiting,
)
from fog_learning.methods.fcddt.messages import (
    FrontEvaluationRequest,
    FrontEvaluationResult,
    HeldOutActivations,
    HeldOutOutputs,
    Plan,
)

EVALUATION_TAG = "held"
"""The first element in the tag of every evaluation op. It is short for "held-out"."""
OUTPUTS = Handle("outputs")
"""The in-process name under which a front collects the model's outputs."""


class TrunkEvaluation(Struct):
    """The trunk's side of one evaluation. It waits for as many live fronts as a training step does, at least one."""

    request: FrontEvaluationRequest = field(name="call")
    awaited_fronts: dict[str, int] = field(name="owed")
    """The slot of each front that has not answered, by task."""
    started_at: float = field(name="since")
    metrics_by_slot: dict[int, Metrics] = field(default_factory=dict, name="parts")
    failures: dict[int, str] = field(default_factory=dict)
    """The reason for each slot whose evaluation failed."""

    def step(self, event: Event, trunk_weights: Ref) -> list[Command]:
        evaluation_key = (self.request.trunk_instance, self.request.attempt)
        match event:
            case Joined(peer) if peer.role == "front" and peer.slot not in self.metrics_by_slot:
                self.awaited_fronts[peer.task] = peer.slot
                self.failures.pop(peer.slot, None)
                # With `latest`, a newer request to this front makes this one obsolete.
                return [Send(peer.task, self.request, latest=True)]
            case Left(peer, False):  # `False` means that no new process of the task is about to join
                self.awaited_fronts.pop(peer.task, None)
            case Delivered(sender, HeldOutActivations(trunk_instance, attempt, batch, rows)) if self._is_awaited(
                sender, trunk_instance, attempt
            ):
                return [
                    RunOp(
                        "trunk_evaluate",
                        {"trunk": trunk_weights, "rows": rows},
                        (EVALUATION_TAG, *evaluation_key, sender, batch),
                    )
                ]
            case OpCompleted(("held", trunk_instance, attempt, str(front), int(batch)), refs) if self._is_awaited(
                front, trunk_instance, attempt
            ):
                # With `once`, the tensors are sent for a single use, and are never stored.
                return [Send(front, HeldOutOutputs(*evaluation_key, batch, refs["features"]), once=True)]
            case OpFailed(("held", trunk_instance, attempt, str(front), _), reason) if self._is_awaited(
                front, trunk_instance, attempt
            ):
                self.failures[self.awaited_fronts.pop(front)] = reason
            case Delivered(sender, FrontEvaluationResult(trunk_instance, attempt, metrics, reason)) if self._is_awaited(
                sender, trunk_instance, attempt
            ):
                if reason:
                    self.failures[self.awaited_fronts.pop(sender)] = reason
                else:
                    self.metrics_by_slot[self.awaited_fronts.pop(sender)] = metrics
        return []

    def _is_awaited(self, front: str, trunk_instance: object, attempt: object) -> bool:
        """Whether an event belongs to this evaluation, and concerns a front that has not finished it."""
        is_this_evaluation = (trunk_instance, attempt) == (self.request.trunk_instance, self.request.attempt)
        return is_this_evaluation and front in self.awaited_fronts

    def is_over(self, plan: Plan) -> bool:
        """Whether the quorum in `plan`, the method's settings, is reached, or a front failed and none is awaited."""
        if self.failures and not self.awaited_fronts:
            return True
        return len(self.metrics_by_slot) >= plan.quorum_size(len(self.metrics_by_slot) + len(self.awaited_fronts))

    def waiting(self, plan: Plan) -> Waiting:
        return Waiting(
            "the fronts' evaluations",
            len(self.metrics_by_slot),
            plan.quorum_size(len(self.metrics_by_slot) + len(self.awaited_fronts)),
            tuple(self.awaited_fronts),
            self.started_at,
        )


class FrontEvaluation(Struct):
    """A front's side of one evaluation."""

    trunk_task: str = field(name="trunk")
    request: FrontEvaluationRequest = field(name="call")
    slot: int
    batch: int = 0
    """The batch whose activations are computed, or are with the trunk."""
    outputs: Handle | None = None
    """The model's outputs for the batches before it. The worker would free them if no field referred to them."""
    awaits_outputs: bool = field(default=False, name="waits")
    """Whether the front is waiting for the trunk's outputs."""

    def evaluation_op(self, refs: dict[str, Ref]) -> RunOp:
        """Return the op that returns the activations of the next batch or, after the last batch, the metrics."""
        tag = (EVALUATION_TAG, self.request.trunk_instance, self.request.attempt, self.batch)
        inputs = {"local": self.request.front_weights, **refs}
        return RunOp("front_evaluate", inputs, tag, {"slot": self.slot, "batch": self.batch}, {"outputs": OUTPUTS})

    def step(self, event: Event) -> list[Command]:
        evaluation_key = (self.request.trunk_instance, self.request.attempt)
        match event:
            case OpCompleted(tag, refs) if tag == (EVALUATION_TAG, *evaluation_key, self.batch) and "rows" in refs:
                self.outputs = OUTPUTS
                self.awaits_outputs = True
                return [Send(self.trunk_task, HeldOutActivations(*evaluation_key, self.batch, refs["rows"]), once=True)]
            case Delivered(_, HeldOutOutputs(trunk_instance, attempt, batch, features)) if (
                (trunk_instance, attempt) == evaluation_key and batch == self.batch and self.awaits_outputs
            ):
                self.batch += 1
                self.awaits_outputs = False
                return [self.evaluation_op({"features": features, "outputs": OUTPUTS})]
            case OpCompleted(tag, _, metrics) if tag == (EVALUATION_TAG, *evaluation_key, self.batch):
                self.outputs = None
                return [Send(self.trunk_task, FrontEvaluationResult(*evaluation_key, metrics))]
            case OpFailed(tag, reason) if tag == (EVALUATION_TAG, *evaluation_key, self.batch):
                return [Send(self.trunk_task, FrontEvaluationResult(*evaluation_key, reason=reason or "it failed"))]
        return []
