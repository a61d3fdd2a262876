"""The front of `fcddt`: the state machine that runs a model's first blocks, and any tail, on a node's data."""

from __future__ import annotations

from msgspec import field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Cancel,
    Command,
    Delivered,
    Event,
    Handle,
    Machine,
    Metrics,
    OpCompleted,
    OpFailed,
    OpParams,
    Ref,
    Restored,
    Send,
    Started,
    Waiting,
)
from fog_learning.methods.fcddt.evaluation import EVALUATION_TAG, FrontEvaluation
from fog_learning.methods.fcddt.messages import (
    TRUNK,
    ContinueSteps,
    CutGradient,
    FrontActivations,
    FrontEvaluationRequest,
    FrontStepFailed,
    FrontUpdate,
    HeldOutOutputs,
    StepCall,
    StepKey,
    TailGradient,
    TrunkOutputs,
    is_newer,
)
from fog_learning.methods.fcddt.micro_batches import Inbox, MicroBatches
from fog_learning.methods.fcddt.plan import MAX_MICRO_BATCHES, Plan
from fog_learning.protocols.rounds.op_inputs import present_refs

FRONT_WEIGHTS, OPT = Handle("local"), Handle("opt")
NO_STEP: StepKey = ("", 0, 0)


class Front(Machine):
    """Sends its batch in pieces, and finishes the backward pass of each when its gradient has come.

    It then sends the gradient of its weights to the trunk or, between syncs, takes a local optimiser step. A frozen
    front only runs forward. It saves no checkpoints, because the trunk can always send the weights again. A newer step,
    attempt or trunk instance replaces the work in progress.
    """

    plan: Plan
    slot: int
    is_sole: bool = False
    asked: StepKey = NO_STEP
    """The newest step that the trunk has asked for."""
    until_step: int = 0
    """The last step to which a frozen front may run ahead."""
    weights_from: StepKey = NO_STEP
    front_weights: Ref | None = None
    opt: Ref | None = None
    max_pieces: int = 1
    pieces: MicroBatches = field(default_factory=lambda: MicroBatches(NO_STEP, 0))
    """Those of the running step."""
    sent_pieces: int = 0
    tail_inputs: Inbox = field(default_factory=Inbox)
    total_labels: int = 0
    next_step: int = 0
    batch_examples: int = 0
    examples_since_sync: int = 0
    waiting_for: str = "step"
    """It is empty while the front computes."""
    waiting_since: float = 0.0
    evaluation: FrontEvaluation | None = None

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started() | Restored():
                self.waiting_since = now
            case Delivered(_, FrontEvaluationRequest() as request):
                return self._start_evaluation(request)
            case Delivered(_, HeldOutOutputs()):
                return self.evaluation.step(event) if self.evaluation else []
            case OpCompleted(tag) | OpFailed(tag) if tag[0] == EVALUATION_TAG:
                return self.evaluation.step(event) if self.evaluation else []
            case Delivered(_, StepCall(key, until_step, weights, pieces, is_sole, opt)):
                self._track_trunk(key)
                if is_newer(key, self.weights_from):
                    self.weights_from, self.front_weights, self.opt = key, weights, opt
                    self.is_sole = is_sole
                    self.max_pieces, self.examples_since_sync = pieces, 0
                    return self._advance(key, until_step, now)
            case Delivered(_, ContinueSteps(key, until_step)):
                self._track_trunk(key)
                return self._advance(key, until_step, now)
            case Delivered(_, TrunkOutputs(self.pieces.key, piece, features, total_labels)):
                self.total_labels = total_labels
                self.tail_inputs.put(piece, {"features": features})
                return self._due_ops(now)
            case Delivered(_, CutGradient(self.pieces.key, piece, gradient, next_step, total_labels)):
                self.next_step, self.total_labels = next_step, total_labels
                if gradient is None:
                    return self._begin_next_step(now)
                self.pieces.gradients.put(piece, {"cut": gradient})
                return self._due_ops(now)
            case OpCompleted((kind, *key, int(piece)), refs, metrics) if tuple(key) == self.pieces.key:
                return self._on_pass_done(str(kind), piece, refs, metrics, now)
            case OpFailed((kind, *key, _), reason) if tuple(key) == self.pieces.key:
                cancellations = self._cancel_passes()
                self.pieces = MicroBatches(self.pieces.key, 0)
                self._set_waiting("step", now)
                failure = FrontStepFailed(self.pieces.key, self.slot, f"{kind} failed: {reason}")
                return [*cancellations, Send(TRUNK, failure)]
        return []

    def waiting(self, now: float) -> Waiting | None:
        return Waiting(self.waiting_for, since=self.waiting_since) if self.waiting_for else None

    def progress(self) -> int:
        return 1 + max(0, self.asked[1] - 1) // self.plan.round_steps

    def _set_waiting(self, waiting_for: str, now: float) -> None:
        self.waiting_for, self.waiting_since = waiting_for, now

    def _track_trunk(self, key: StepKey) -> None:
        """Drop all work for the old trunk instance if a message comes from another one."""
        if key[0] != self.asked[0]:
            self.asked = self.weights_from = (key[0], 0, 0)
            self.pieces = MicroBatches(self.asked, 0)
            self.front_weights = self.opt = None

    def _start_evaluation(self, request: FrontEvaluationRequest) -> list[Command]:
        known = self.evaluation and self.evaluation.request
        if known and known.trunk_instance == request.trunk_instance and known.attempt >= request.attempt:
            return []
        self.evaluation = FrontEvaluation(request, self.slot)
        return [self.evaluation.evaluation_op({})]

    def _advance(self, key: StepKey, until_step: int, now: float) -> list[Command]:
        """Begin the newest step that the trunk has asked for, or the one to which a frozen front may run ahead."""
        if is_newer(key, self.asked):
            self.asked, self.until_step = key, until_step
        if self.front_weights is None:  # ContinueSteps has overtaken its StepCall
            return []
        instance, number, attempt = self.pieces.key
        if is_newer(self.asked, self.pieces.key):
            return [*self._cancel_passes(), *self._begin_step(self.asked, now)]
        if self.sent_pieces == self.pieces.count and number < self.until_step:
            return self._begin_step((instance, number + 1, attempt), now)
        return []

    def _begin_step(self, key: StepKey, now: float) -> list[Command]:
        """Begin with one piece, whose op tells how many rows the batch has."""
        window = MAX_MICRO_BATCHES if self.plan.is_front_frozen else self.plan.window(0)
        self.pieces, self.sent_pieces, self.tail_inputs = MicroBatches(key, window, Inbox([0])), 0, Inbox()
        return self._due_ops(now)

    def _begin_next_step(self, now: float) -> list[Command]:
        instance, _, attempt = self.pieces.key
        return self._advance((instance, self.next_step, attempt), self.next_step, now) if self.next_step else []

    def _cancel_passes(self) -> list[Command]:
        return [
            Cancel(("forward", *self.pieces.key, piece)) for piece in range(self.sent_pieces, self.pieces.inputs.taken)
        ]

    def _due_ops(self, now: float) -> list[Command]:
        assert self.front_weights is not None
        pieces, weights = self.pieces, {"local": self.front_weights}
        params: OpParams = {"slot": self.slot}
        ops: list[Command] = []
        while self.tail_inputs.is_ready:
            ops.append(
                pieces.op("front_head", "head", *self.tail_inputs.take(), {**params, "total": self.total_labels})
            )
        for kind, piece, refs in pieces.due():
            if kind == "forward":
                ops.append(pieces.op("front_forward", kind, piece, weights, {**params, "count": self.max_pieces}))
            elif piece + 1 < pieces.count or not self.plan.with_sole_front(self.is_sole).takes_local_steps:
                ops.append(pieces.op("front_backward", kind, piece, refs, params))
            else:
                refs.update(weights | present_refs(opt=self.opt))
                op = pieces.op("front_step", "step", piece, refs, {**params, "total": self.total_labels})
                self.front_weights, self.opt = FRONT_WEIGHTS, OPT
                self.examples_since_sync += self.batch_examples
                ops += [
                    replace(op, into={"local": FRONT_WEIGHTS, "opt": OPT}),
                    *self._begin_next_step(now),
                ]
        if ops:
            self._set_waiting("", now)
        return ops

    def _on_pass_done(self, kind: str, piece: int, refs: dict[str, Ref], metrics: Metrics, now: float) -> list[Command]:
        key = self.pieces.key
        if kind == "head":
            self._set_waiting("gradient of the cut", now)
            return [Send(TRUNK, TailGradient(key, self.slot, piece, refs["heads"], metrics["loss"]), once=True)]
        if kind == "forward":
            self.batch_examples = int(metrics["examples"])
            self.sent_pieces = piece + 1
            count = min(self.max_pieces, self.batch_examples)
            self.pieces.inputs.sizes = [0] * count
            self.pieces.gradients.sizes, self.tail_inputs.sizes = [1] * count, [1] * count
            self._set_waiting("step" if self.plan.is_front_frozen else "gradient of the cut", now)
            rows = FrontActivations(key, self.slot, piece, refs["rows"], self.batch_examples, int(metrics["labels"]))
            return [Send(TRUNK, rows, once=True), *self._due_ops(now), *self._advance(self.asked, self.until_step, now)]
        if piece + 1 != self.pieces.count or not self.plan.with_sole_front(self.is_sole).is_sync(key[1]):
            self._set_waiting("gradient of the cut", now)
            return []
        self._set_waiting("step", now)
        if kind == "step":
            opt = OPT if self.is_sole else None
            return [Send(TRUNK, FrontUpdate(key, self.slot, FRONT_WEIGHTS, self.examples_since_sync, opt), once=True)]
        return [Send(TRUNK, FrontUpdate(key, self.slot, refs["gradient"], self.batch_examples), once=True)]
