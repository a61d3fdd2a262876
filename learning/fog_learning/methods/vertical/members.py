"""The state machines of the sources and segments, the members that the junction leads in vertical federated learning.

`fog_learning.methods.vertical.junction` describes the protocol.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import field

from fog_common.runtime.machine import (
    Blob,
    Command,
    Delivered,
    Event,
    Handle,
    Machine,
    OpCompleted,
    OpFailed,
    OpParams,
    Peer,
    Ref,
    Restored,
    RollBack,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    Waiting,
)
from fog_learning.methods.vertical.messages import (
    Anchors,
    Backward,
    BeginStep,
    Forward,
    LabelReport,
    MeanBranch,
    MemberStepFailed,
    Parameters,
    RollbackRequest,
)
from fog_learning.methods.vertical.step_schedule import StepSchedule
from fog_learning.protocols.rounds.op_inputs import present_refs

WEIGHTS, OPT, GRAPH = (Handle(name) for name in ("weights", "opt", "graph"))
"""Values that ops update in place, so that a step allocates no lasting memory."""
JUNCTION: Final = "junction"
"""The role of the task that joins the features and drives the other tasks."""


def size_of(ref: Ref) -> int:
    return ref.size if isinstance(ref, Blob) else 0


class StepCounting:
    """How the junction and the members identify steps. It is a mixin, so each machine declares the fields itself."""

    __slots__ = ()

    schedule: StepSchedule
    junction_instance: str
    generation: int
    completed_steps: int

    def progress(self) -> int:
        return min(1 + self.completed_steps // self.schedule.round_steps, self.schedule.rounds)

    @property
    def _label(self) -> int:
        """The label of the checkpoint after the completed steps."""
        return self.schedule.label_after_step(self.completed_steps)

    def _step_key(self) -> tuple[str, int, int]:
        """Return what identifies the running step in messages and op tags."""
        return self.junction_instance, self.generation, self.completed_steps + 1

    def _finished_step_key(self) -> tuple[str, int, int]:
        return self.junction_instance, self.generation, self.completed_steps

    def _is_current_step(self, step_key: Sequence[str | int]) -> bool:
        return tuple(step_key) == self._step_key()


class MemberTask(StepCounting, Machine):
    """What sources and segments have in common: counting steps, and rolling back when the junction asks.

    A member saves its initial weights as checkpoint 0. On a RollbackRequest it goes back to the requested label, or to
    the newest older one, and reports where it is. It then works step by step, and accepts only messages of that
    junction instance and generation. After a crash it waits for the next request.
    """

    schedule: StepSchedule = field(name="pace")  # `name` is a field's key in checkpoints
    member_index: int = field(name="place")
    """A source's slot, or a segment's number."""
    junction_task: str = field(default="", name="junction")
    junction_instance: str = field(default="", name="life")
    """Identifies the junction's process, so that messages of an earlier one can be ignored."""
    generation: int = field(default=0, name="era")
    """The number of the junction's last roll call. It and `junction_instance` come from the last RollbackRequest."""
    has_advanced: bool = field(default=False, name="begun")
    """Whether the task has begun a step since it was started or restored."""
    completed_steps: int = field(default=0, name="done")
    last_learned_step: int = field(default=0, name="learned")
    """The last step that trained this task. The others may have continued without it."""
    weights: Ref | None = None
    opt: Ref | None = None
    graph: Handle | None = None
    labelled_examples: Ref | None = field(default=None, name="rows")
    """The ids of a source's examples, and their classes or regression targets."""
    pending_rollback: RollbackRequest | None = field(default=None, name="asked")
    """A request that came before the initial weights were ready."""
    waiting_for: str = field(default="the junction", name="waits")
    waiting_since: float = field(default=0.0, name="since")
    state_bytes: int = 0
    """The size of what a segment replicates. A source has no replicas."""
    anchors: Anchors = None

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(sender, RollbackRequest() as message):
                return self._on_rollback_request(sender, message, now)
            case OpFailed((op_kind, *step_key), reason) if op_kind == "init" or self._is_current_step(step_key):
                self._set_waiting("the junction", now)
                return [
                    Send(
                        self.junction_task,
                        MemberStepFailed(*self._step_key(), self.member_index, f"{op_kind} failed: {reason}"),
                    )
                ]
        return []

    def waiting(self, now: float) -> Waiting | None:
        return Waiting(self.waiting_for, since=self.waiting_since) if self.waiting_for else None

    def _set_waiting(self, waiting_for: str, now: float) -> None:
        self.waiting_for = waiting_for
        self.waiting_since = now

    def _checkpoint(self) -> SaveCheckpoint:
        return SaveCheckpoint(self._label, self.anchors)

    def _on_started(self, roster: tuple[Peer, ...], now: float) -> None:
        self.junction_task = next((peer.task for peer in roster if peer.role == JUNCTION), "")
        self._set_waiting("the junction", now)

    def _on_initial_weights(self, weights: Ref, now: float) -> list[Command]:
        """Save the initial weights as checkpoint 0, and report to the junction."""
        self.weights = weights
        pending_rollback, self.pending_rollback = self.pending_rollback, None
        commands: list[Command] = [SaveCheckpoint(0, anchors=())]  # they can be made again, and need no replica
        if pending_rollback:
            commands += self._on_rollback_request(self.junction_task, pending_rollback, now)
        elif self.junction_task:
            commands.append(self._label_report())
        return commands

    def _on_restored(self, roster: tuple[Peer, ...], reason: str, now: float) -> list[Command]:
        """Continue from a checkpoint.

        After a rollback, `reason` holds the generation, instance and task of the junction that asked for it. It is
        empty after a crash or a move.
        """
        self.graph = None
        self.has_advanced = False
        self._set_waiting("the junction", now)
        if not reason:
            self.junction_instance = ""  # messages for the instance that was lost are out of date
            return []
        generation, self.junction_instance, self.junction_task = reason.split(" ")
        self.generation = int(generation)
        return [self._label_report()]

    def _on_rollback_request(self, sender: str, message: RollbackRequest, now: float) -> list[Command]:
        """Roll back to the requested checkpoint if necessary, and report the label of the one where this task is."""
        roll_call = (message.junction_instance, message.generation)
        if self.has_advanced and roll_call == (self.junction_instance, self.generation):
            return []  # a repeated message
        self.junction_task = sender
        if self.weights is None:
            self.pending_rollback = message
            return []
        if self.has_advanced or self.completed_steps > self.schedule.step_of_label(message.label):
            return [RollBack(message.label, f"{message.generation} {message.junction_instance} {sender}")]
        self.junction_instance = message.junction_instance
        self.generation = message.generation
        self._set_waiting("the junction", now)
        return [self._label_report()]

    def _label_report(self) -> Send:
        return Send(
            self.junction_task,
            LabelReport(
                self.junction_instance,
                self.generation,
                self.member_index,
                self._label,
                self.last_learned_step,
                self.labelled_examples,
                self.state_bytes,
            ),
        )

    def _parameters_message(self, held_out_features: Ref | None = None) -> Send:
        """Return the message with the parameters after the step that has just finished."""
        assert self.weights is not None
        return Send(
            self.junction_task,
            Parameters(
                *self._finished_step_key(),
                self.member_index,
                self.weights,
                held_out_features,
            ),
        )

    def _with_weights_and_opt(self, refs: dict[str, Ref]) -> dict[str, Ref]:
        assert self.weights is not None
        return refs | present_refs(weights=self.weights, opt=self.opt)

    def _backward_op(self, backward: Backward, params: OpParams, now: float) -> RunOp:
        """Return the op that passes a gradient back through the last forward pass, and updates the weights."""
        assert self.graph is not None
        refs = self._with_weights_and_opt({"graph": self.graph, "gradient": backward.gradient})
        self.graph = None
        self._set_waiting("", now)
        return RunOp("segment_step", refs, ("step", *self._step_key()), params, {"weights": WEIGHTS, "opt": OPT})

    def _record_step(self, refs: dict[str, Ref]) -> None:
        self.weights = refs["weights"]
        self.opt = refs["opt"]
        self.completed_steps += 1
        self.last_learned_step = self.completed_steps


class SegmentTask(MemberTask):
    """Runs a range of the model's blocks after the junction, and trains their parameters."""

    previous_task: str = field(default="", name="below")
    """The task of the previous segment. It is empty if that is the junction."""
    next_task: str = field(default="", name="above")
    """The task of the next segment. It is empty in the last segment, which computes the loss."""
    is_in_step: bool = field(default=False, name="busy")
    """Whether a step has begun here and is not finished."""
    loss: float = 0.0
    segment_bytes: int = 0

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._on_started(roster, now)
                return [RunOp("segment_init", {}, ("init",), {"segment": self.member_index})]
            case OpCompleted(("init",), refs, metrics):
                self.state_bytes = int(metrics.get("state_bytes", 0))
                return self._on_initial_weights(refs["weights"], now)
            case Restored(_, roster, reason):
                return self._on_restored(roster, reason, now)
            case Delivered(_, Forward() as message) if self._accepts_features(message):
                self.has_advanced = True
                self.completed_steps = message.step_number - 1
                self.is_in_step = True
                self.anchors, self.segment_bytes = message.anchors, size_of(message.features)
                self._set_waiting("", now)
                # The ops number their inputs of features, and the gradients for them. Here there is only one.
                refs = {"features0": message.features}
                if self.next_task:
                    assert self.weights is not None
                    op = "segment_forward"
                    refs["weights"] = self.weights
                    into = {"graph": GRAPH}
                else:
                    op = "segment_loss"
                    refs = self._with_weights_and_opt(refs)
                    into = {"weights": WEIGHTS, "opt": OPT}
                return [RunOp(op, refs, ("forward", *self._step_key()), self._op_params(), into)]
            case OpCompleted(("forward", *step_key), refs, metrics) if self._is_current_step(step_key):
                if not self.next_task:
                    return self._finish_step(refs, metrics["loss"], now)
                self.graph = GRAPH
                self._set_waiting("the gradient of its features", now)
                forward = Forward(*self._step_key(), self.member_index, refs["features"], self.anchors)
                return [Send(self.next_task, forward, once=True)]
            case Delivered(_, Backward() as backward) if (
                backward.step_key == self._step_key() and self.graph is not None
            ):
                self.loss = backward.loss
                self.segment_bytes += backward.segment_bytes
                return [self._backward_op(backward, self._op_params(), now)]
            case OpCompleted(("step", *step_key), refs) if self._is_current_step(step_key):
                return self._finish_step(refs, self.loss, now)
        return super().step(event, now)

    def _accepts_features(self, message: Forward) -> bool:
        """Whether the message begins the next step. After a start or a restore, it may name any step."""
        expected_step = self.completed_steps + 1 if self.has_advanced else message.step_number
        return not self.is_in_step and message.step_key == (self.junction_instance, self.generation, expected_step)

    def _op_params(self) -> OpParams:
        return {"segment": self.member_index, "step": self.completed_steps + 1}

    def _finish_step(self, refs: dict[str, Ref], loss: float, now: float) -> list[Command]:
        step_key = self._step_key()
        self._record_step(refs)
        self.is_in_step = False
        self._set_waiting("features" if self.completed_steps < self.schedule.total_steps else "the end of the job", now)
        backward = Backward(*step_key, refs["gradient0"], loss, self.segment_bytes)
        commands: list[Command] = [Send(self.previous_task or self.junction_task, backward, once=True)]
        # The junction collects all parameters for each evaluation, and after the last step.
        if self.schedule.is_collection_step(self.completed_steps):
            commands.append(self._parameters_message())
        if self.schedule.is_checkpoint_step(self.completed_steps):
            commands.append(self._checkpoint())
        return commands


class ViewSource(MemberTask):
    """Runs the model's first blocks on one node's view of the examples, and trains their parameters.

    It goes from step to step by itself, but waits for BeginStep after each checkpoint.
    """

    sends_labels: bool = field(default=True, name="labels")
    """Whether this source sends the class labels or targets of its examples to the junction."""
    example_ids: Ref | None = field(default=None, name="ids")
    """The ids of the job's examples, or None if this source has exactly those."""
    held_out_ids: Ref | None = field(default=None, name="held")
    """The ids of the examples on which the model is evaluated, or None if the junction has a test set."""
    last_allowed_step: int = field(default=0, name="allowed")
    """The step of the last BeginStep."""
    awaits_begin: bool = field(default=False, name="paused")
    """Whether the next step waits for BeginStep."""
    awaits_mean: bool = field(default=False, name="averaging")
    """Whether the source is waiting for the mean of the branches."""

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._on_started(roster, now)
                return [
                    RunOp("branch_init", {}, ("init",), {"slot": self.member_index, "labels": int(self.sends_labels)})
                ]
            case OpCompleted(("init",), refs):
                self.labelled_examples = refs["rows"]
                return self._on_initial_weights(refs["weights"], now)
            case Restored(_, roster, reason):
                self.last_allowed_step = 0
                self.awaits_begin = False
                self.awaits_mean = False
                return self._on_restored(roster, reason, now)
            case Delivered(_, BeginStep(self.junction_instance, self.generation) as message) if (
                message.step_number > self.last_allowed_step
            ):
                self.last_allowed_step = message.step_number
                self.example_ids = message.example_ids
                self.held_out_ids = message.held_out_ids
                self.anchors = message.anchors
                if self.has_advanced:
                    return [self._forward_op(now)] if self.awaits_begin else []
                has_skipped_steps = message.step_number > self.completed_steps + 1
                self.has_advanced = True
                self.completed_steps = message.step_number - 1  # the others may have gone on without this source
                if has_skipped_steps:
                    return [self._forward_op(now), self._checkpoint()]
                return [self._forward_op(now)]
            case OpCompleted(("forward", *step_key), refs) if self._is_current_step(step_key):
                self.graph = GRAPH
                self._set_waiting("the gradient of its features", now)
                return [
                    Send(self.junction_task, Forward(*self._step_key(), self.member_index, refs["features"]), once=True)
                ]
            case Delivered(_, Backward() as backward) if (
                backward.step_key == self._step_key() and self.graph is not None
            ):
                return [self._backward_op(backward, {"slot": self.member_index}, now)]
            case OpCompleted(("step", *step_key), refs) if self._is_current_step(step_key):
                self._record_step(refs)
                self.awaits_mean = self.schedule.is_averaging_step(self.completed_steps)
                if not self.awaits_mean:
                    return self._send_parameters(now)
                self._set_waiting("the mean of the branches", now)
                return [self._parameters_message()]
            case OpCompleted(("held", *step_key), refs) if self._is_current_step(step_key):
                return [self._parameters_message(refs["features"]), *self._begin_next_step(now)]
            case Delivered(_, MeanBranch() as mean) if mean.step_key == self._finished_step_key() and self.awaits_mean:
                self.weights = mean.weights
                self.awaits_mean = False
                return self._send_parameters(now, already_averaged=True)
        return super().step(event, now)

    def _forward_op(self, now: float) -> RunOp:
        assert self.weights is not None
        self.awaits_begin = False
        refs = present_refs(weights=self.weights, ids=self.example_ids)
        self._set_waiting("", now)
        return RunOp(
            "branch_forward",
            refs,
            ("forward", *self._step_key()),
            {"slot": self.member_index, "step": self.completed_steps + 1},
            {"graph": GRAPH},
        )

    def _send_parameters(self, now: float, already_averaged: bool = False) -> list[Command]:
        """Send the junction what it needs after this step, and continue.

        With `already_averaged`, the junction has the parameters already, because they are the mean of all branches.
        """
        if self.held_out_ids is not None and self.schedule.is_evaluation_step(self.completed_steps):
            assert self.weights is not None
            # First compute the features of the held-out examples, which are sent with the parameters.
            return [
                RunOp(
                    "branch_held",
                    {"weights": self.weights, "ids": self.held_out_ids},
                    ("held", *self._step_key()),
                    {"slot": self.member_index},
                )
            ]
        if self.schedule.is_collection_step(self.completed_steps) and not already_averaged:
            return [self._parameters_message(), *self._begin_next_step(now)]
        return self._begin_next_step(now)

    def _begin_next_step(self, now: float) -> list[Command]:
        """Continue with the next step.

        After a checkpoint the source waits for BeginStep. The junction thus has no features in its state when it saves
        its checkpoint, which could not hold them.
        """
        if not self.schedule.is_checkpoint_step(self.completed_steps):
            return [self._forward_op(now)]
        self.awaits_begin = self.completed_steps >= self.last_allowed_step
        self._set_waiting(
            "the next step" if self.completed_steps < self.schedule.total_steps else "the end of the job", now
        )
        if self.awaits_begin:
            return [self._checkpoint()]
        return [self._forward_op(now), self._checkpoint()]
