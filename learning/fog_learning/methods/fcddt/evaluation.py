"""Evaluation in `fcddt` by the fronts, on their held-out rows or on the test set. Training waits meanwhile.

    trunk -> fronts  FrontEvaluationRequest  the front's weights
    front -> trunk   HeldOutActivations      the activations of one batch, without labels
    trunk -> stages  HeldOutBatch            through each stage, and back to the trunk
    trunk -> front   HeldOutOutputs          the outputs for that batch; these three repeat for each batch
    front -> trunk   FrontEvaluationResult   the loss and metrics of all its rows

The codec in `method.wire` is not applied, so the metrics are those of the joined model.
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
    TRUNK,
    FrontEvaluationRequest,
    FrontEvaluationResult,
    HeldOutActivations,
    HeldOutBatch,
    HeldOutOutputs,
)
from fog_learning.methods.fcddt.plan import Plan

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
    is_central: bool = False
    """Whether one front evaluates on the test set."""

    def step(self, event: Event, weights: dict[str, Ref], stages: tuple[str, ...]) -> list[Command]:
        evaluation_key = (self.request.trunk_instance, self.request.attempt)
        match event:
            case Joined(peer) if peer.role == "front" and peer.slot not in self.metrics_by_slot and not self.is_central:
                self.awaited_fronts[peer.task] = peer.slot
                self.failures.pop(peer.slot, None)
                return [Send(peer.task, self.request, latest=True)]
            case Left(peer, False):  # `False` means that no new process of the task is about to join
                self.awaited_fronts.pop(peer.task, None)
            case Delivered(sender, HeldOutActivations(trunk_instance, attempt, batch, rows)) if self._is_awaited(
                sender, trunk_instance, attempt
            ):
                return [
                    RunOp(
                        "trunk_evaluate",
                        {**weights, "rows": rows},
                        (EVALUATION_TAG, *evaluation_key, sender, batch),
                        {"part": 1},
                    )
                ]
            case OpCompleted(("held", trunk_instance, attempt, str(front), int(batch)), refs) if self._is_awaited(
                front, trunk_instance, attempt
            ):
                if stages:
                    return [Send(stages[0], HeldOutBatch(*evaluation_key, front, batch, refs["features"]), once=True)]
                return [Send(front, HeldOutOutputs(*evaluation_key, batch, refs["features"]), once=True)]
            case Delivered(sender, HeldOutBatch(trunk_instance, attempt, front, batch, outputs)) if sender in stages[
                -1:
            ] and self._is_awaited(front, trunk_instance, attempt):
                return [Send(front, HeldOutOutputs(*evaluation_key, batch, outputs))]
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

    request: FrontEvaluationRequest
    slot: int
    batch: int = 0
    """The batch whose activations are computed, or are with the trunk."""
    outputs: Handle | None = None
    """The model's outputs for the batches before it. The worker would free them if no field referred to them."""
    awaits_outputs: bool = False
    """Whether the front is waiting for the trunk's outputs."""

    def evaluation_op(self, refs: dict[str, Ref]) -> RunOp:
        """Return the op that returns the activations of the next batch or, after the last batch, the metrics."""
        tag = (EVALUATION_TAG, self.request.trunk_instance, self.request.attempt, self.batch)
        inputs = {"local": self.request.front_weights, **refs}
        return RunOp("front_evaluate", inputs, tag, {"slot": self.slot, "batch": self.batch}, {"outputs": OUTPUTS})

    def step(self, event: Event) -> list[Command]:
        evaluation_key = (self.request.trunk_instance, self.request.attempt)
        running_tag = (EVALUATION_TAG, *evaluation_key, self.batch)
        match event:
            case OpCompleted(tag, refs) if tag == running_tag and "rows" in refs:
                self.outputs = OUTPUTS
                self.awaits_outputs = True
                return [Send(TRUNK, HeldOutActivations(*evaluation_key, self.batch, refs["rows"]), once=True)]
            case Delivered(_, HeldOutOutputs(trunk_instance, attempt, self.batch, features)) if (
                trunk_instance,
                attempt,
            ) == evaluation_key and self.awaits_outputs:
                self.batch += 1
                self.awaits_outputs = False
                return [self.evaluation_op({"features": features, "outputs": OUTPUTS})]
            case OpCompleted(tag, _, metrics) if tag == running_tag:
                self.outputs = None
                return [Send(TRUNK, FrontEvaluationResult(*evaluation_key, metrics))]
            case OpFailed(tag, reason) if tag == running_tag:
                return [Send(TRUNK, FrontEvaluationResult(*evaluation_key, reason=reason or "it failed"))]
        return []
