"""The trunk of decomposed training (`fcddt`), a form of split learning: it runs the model's later blocks of layers.

A front is a task (a participant of the job) on a node with data, which runs the first blocks. It is known by its slot,
the number of its part of the data. The trunk is a state machine that turns events into commands and drives every step.
It holds only refs (references) to tensors, and asks its worker to run ops, named tensor computations, on them. A handle
is a ref to a value in this process, and a blob is a ref to immutable bytes. `fog_learning.methods.fcddt.method`
describes the protocol and the ops.

In the names of op inputs, "rows" are the activations that a front sends for one batch, "local" is the fronts' weights,
and "cut" is the gradient at the cut. The job's settings, the `plan`, can vary a step. Frozen fronts do not learn.
Fronts may take local optimiser steps between syncs, at which their weights are averaged. With `u_shaped`, the fronts
also run the last blocks (the tail) and the loss.
"""

from __future__ import annotations

import math
from typing import Literal

from msgspec import UNSET, UnsetType, field

from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    Cancel,
    Command,
    Delivered,
    Event,
    Finish,
    Handle,
    Joined,
    Left,
    Machine,
    Metrics,
    OpCompleted,
    OpFailed,
    OpParams,
    Peer,
    Ref,
    ReportMetric,
    Restored,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    Tag,
    Waiting,
)
from fog_learning.core.evaluation.evaluation_sums import federated_metrics, round_evaluation
from fog_learning.core.round_log import RoundLog
from fog_learning.methods.fcddt.evaluation import TrunkEvaluation
from fog_learning.methods.fcddt.messages import (
    MAX_MICRO_BATCHES,
    WHOLE_BATCH,
    ContinueSteps,
    CutGradient,
    FrontActivations,
    FrontEvaluationRequest,
    FrontStepFailed,
    FrontUpdate,
    Plan,
    StepCall,
    TailGradient,
    TrunkOutputs,
)
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.protocols.rounds.step_sums import StepSums

FRONT_WEIGHTS, TRUNK_WEIGHTS, OPT, GRAPH = (Handle(name) for name in ("local", "trunk", "opt", "graph"))
"""Values that ops update in place, so that a step allocates no lasting memory."""
GRADS = tuple(Handle(f"grads{index}") for index in range(MAX_MICRO_BATCHES))
"""For each micro-batch, the backward pass from which the gradients of the trunk's weights are computed."""
_ALWAYS_FATAL_TAGS = ("init", "rated", "joined", "whole", "applied")
"""The tags of the ops whose failure ends the job even if they do not belong to the current step."""


class Trunk(Machine):
    """Owns all weights, including those of the fronts, drives the steps, and closes the job's rounds.

    Phases:
    - `starting`: the initial weights are being made.
    - `idle`: no front can take part. A front that joins ends this phase.
    - `rows`: the trunk waits for the activations of a quorum of the active fronts.
    - `computing`: its forward or backward pass runs. Each front then gets the gradient at the cut.
    - `heads`: with `u_shaped`, it waits for the gradients that the fronts compute from the tail. Op inputs and status
      texts call the tail the "head".
    - `locals`: it waits for the fronts' gradients, or for their weights if they take local steps.
    - `applying`: an optimiser step or the average of the fronts' weights runs.
    - `evaluating`: training pauses after a round while the fronts evaluate the model.
    - `ending`: the last round is over, and the parts are joined into the full model.

    An op's result comes back under a tag, whose first word says what has finished:
    - "featured": with `u_shaped`, the trunk's forward pass.
    - "stepped": its backward pass for one micro-batch.
    - "synced": the optimiser step on the fronts' weights.
    - "applied": the optimiser step on the trunk's weights, or the average of the fronts' weights.
    - "whole" and "joined": the assembly of the full model, for an evaluation and for the result.
    - "rated": an evaluation.

    Invariants:
    - Messages and ops of a step carry the step key (trunk instance, step number, attempt), so that those of an
      abandoned attempt are ignored.
    - A step is repeated only while it has changed no weights.
    - Inputs are combined in slot order, never in order of arrival.
    - A checkpoint is saved only at the end of a round, and holds no activations.

    After a crash the trunk resumes from that checkpoint as a new instance. It repeats any unfinished evaluation and
    sends the step again. The fronts have nothing to restore.
    """

    plan: Plan
    round_log: RoundLog = field(name="ledger")  # `name` is a field's key in checkpoints
    """The closed rounds and their evaluations. It is `over` once the job has finished or failed."""
    phase: Literal["starting", "idle", "rows", "computing", "heads", "locals", "applying", "evaluating", "ending"] = (
        "starting"
    )
    trunk_instance: str = field(default="", name="life")
    """Identifies this process of the trunk, so that messages for an earlier one can be ignored."""
    step_number: int = field(default=1, name="number")
    """The running step, from 1."""
    attempt: int = 0
    """A counter that rises whenever the trunk sends out the weights, repeats a step or starts an evaluation."""
    front_weights: Ref | None = field(default=None, name="local")
    trunk_weights: Ref | None = field(default=None, name="trunk")
    opt: Ref | None = None
    """The optimiser's state."""
    fronts: dict[str, int] = field(default_factory=dict)
    """The slot of each live front, by task."""
    active_fronts: dict[int, str] = field(default_factory=dict, name="active")
    """The task of each front that has the weights and takes part, by slot."""
    activations_by_step: dict[int, dict[int, FrontActivations]] = field(default_factory=dict, name="rows")
    """The received activations by step and slot, for the running step and possibly the next."""
    step_slots: list[int] = field(default_factory=list, name="chosen")
    """The slots whose activations make up the step, in ascending order."""
    examples: dict[int, int] = field(default_factory=dict)
    """The batch size of each slot in `step_slots`."""
    micro_batches: int = 1
    """The number of ops among which the step is divided."""
    finished_backwards: list[Handle] = field(default_factory=list, name="backwards")
    """The `grads` output of each micro-batch that has finished."""
    graph: Handle | None = None
    """With `u_shaped`, the autograd graph of the forward pass. The worker frees a value that no field refers to."""
    tail_gradients: dict[int, TailGradient] = field(default_factory=dict, name="heads")
    front_updates: dict[int, FrontUpdate] = field(default_factory=dict, name="locals")
    errors_by_slot: dict[int, str] = field(default_factory=dict, name="troubled")
    """The error of each front that failed in this step. These fronts are left out until the step is done."""
    step_sums: StepSums = field(default_factory=StepSums, name="sums")
    """Sums of the loss and of the examples over the steps of this round."""
    loss: float = 0.0
    weights: Ref | None = None
    """The full model, once the job ends."""
    waiting_since: float = field(default=0.0, name="since")
    evaluation: TrunkEvaluation | UnsetType = UNSET
    """The federated evaluation of the round that has just ended, in the phase `evaluating`."""
    sampler: ClientSampler | UnsetType = UNSET
    """Chooses the fronts of each round, in a job with `participation`."""
    needs_whole_batch: bool | UnsetType = UNSET
    """Whether the trunk has layers such as BatchNorm, so that a step must not be divided into micro-batches."""

    def step(self, event: Event, now: float) -> list[Command]:
        if self.round_log.over:
            return []
        commands = self._handle_event(event, now)
        if self.evaluation is UNSET or self.trunk_weights is None or self.round_log.over:
            return commands
        commands += self.evaluation.step(event, self.trunk_weights)
        if self.evaluation.is_over(self.plan):
            return [*commands, *self._on_federated_evaluation(self.evaluation, now)]
        return commands

    def _handle_event(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._set_roster(roster)
                return [RunOp("split_init", {}, ("init",))]
            case Restored(_, roster):
                self._set_roster(roster)
                if self.phase == "evaluating":
                    return self._start_federated_evaluation(now)
                if self.phase == "ending":
                    return self._final_ops()
                return [*self._begin_step(now), *self._evaluation_ops()]
            case Joined(peer) if peer.role == "front":
                self.fronts[peer.task] = peer.slot
                if self.sampler is not UNSET:
                    self.sampler.add_peers([peer])
                return self._on_front_joined(peer, now)
            case Left(peer, is_planned) if peer.role == "front":
                self.fronts.pop(peer.task, None)
                if self.sampler is not UNSET and not is_planned:
                    self.sampler.remove(peer.slot)
                if is_planned and self._can_rejoin_step():
                    # A Joined event follows for the front's new instance, which sends the same activations.
                    self.activations_by_step.get(self.step_number, {}).pop(peer.slot, None)
                    return []
                return self._continue_without(peer.slot, now)
            case Delivered(sender, FrontStepFailed() as failure) if self._is_current_message(failure, sender):
                self.errors_by_slot[failure.slot] = failure.reason
                return [ReportMetric("steps", 1, "troubled"), *self._continue_without(failure.slot, now)]
            case Delivered(sender, FrontActivations() as activations):
                return self._receive_activations(sender, activations, now)
            case Delivered(sender, TailGradient() as tail_gradient) if (
                self._is_current_message(tail_gradient, sender)
                and self.phase == "heads"
                and tail_gradient.slot in self.step_slots
            ):
                self.tail_gradients[tail_gradient.slot] = tail_gradient
                return self._backward_if_ready(now)
            case Delivered(sender, FrontUpdate() as front_update) if (
                self._is_current_message(front_update, sender)
                and self._accepts_front_updates()
                and front_update.slot in self.step_slots
            ):
                self.front_updates[front_update.slot] = front_update
                return self._apply_if_ready(now)
            case OpCompleted(("init",), refs, metrics):
                self.needs_whole_batch = WHOLE_BATCH in metrics or UNSET
                self.front_weights = refs["local"]
                self.trunk_weights = refs["trunk"]
                return self._begin_step(now)
            case OpCompleted(("featured", *step_key), refs) if self._is_current_step(step_key):
                return self._send_trunk_outputs(refs, now)
            case OpCompleted(("stepped", *step_key), refs, metrics) if self._is_current_step(step_key):
                return self._on_micro_batch_done(refs, metrics, now)
            case OpCompleted(("synced", *step_key)) if self._is_current_step(step_key):
                # The trunk's own update is still running. Ops run in order, so the next step can already begin. Only
                # the end of a round must wait for that update, because it saves a checkpoint.
                self.front_weights = FRONT_WEIGHTS
                self.trunk_weights = TRUNK_WEIGHTS
                self.opt = OPT
                ends_round = self.step_number % self.plan.round_steps == 0
                return [] if ends_round else self._finish_step(now)
            case OpCompleted(("applied", *step_key), refs) if self._is_current_step(step_key):
                return self._on_applied(refs, now)
            case OpCompleted(("rated", round_number), _, metrics):
                return self.round_log.record_evaluation(
                    int(round_number), round_evaluation(metrics), Handle(f"whole{round_number}")
                )
            case OpCompleted(("joined",), refs):
                self.weights = refs["weights"]
                return self.round_log.finish(self.weights)
            case OpFailed((op_kind, *step_key), reason) if op_kind in _ALWAYS_FATAL_TAGS or self._is_current_step(
                step_key
            ):
                failed_step: int | str = self.step_number
                if op_kind == "applied":
                    failed_step = step_key[1]  # the op's own step number, because the next step may have begun
                return self.round_log.fail(f"{op_kind} failed in step {failed_step}: {reason}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.evaluation is not UNSET:
            return self.evaluation.waiting(self.plan)
        missing_slots: list[int] = []
        match self.phase:
            case "idle":
                return Waiting("fronts", 0, 1, (), self.waiting_since)
            case "rows":
                received = self.activations_by_step.get(self.step_number, {})
                missing_slots = [slot for slot in self.active_fronts if slot not in received]
                return Waiting(
                    f"activations of step {self.step_number}",
                    len(received),
                    self.plan.quorum_size(len(self.active_fronts)),
                    self._tasks_of(missing_slots),
                    self.waiting_since,
                )
            case "heads":
                missing_slots = [slot for slot in self.step_slots if slot not in self.tail_gradients]
                return Waiting(
                    f"head gradients of step {self.step_number}",
                    len(self.tail_gradients),
                    len(self.step_slots),
                    self._tasks_of(missing_slots),
                    self.waiting_since,
                )
            case "locals":
                update_kind = "weights" if self.plan.takes_local_steps else "gradients"
                missing_slots = [slot for slot in self.step_slots if slot not in self.front_updates]
                return Waiting(
                    f"front {update_kind} of step {self.step_number}",
                    len(self.front_updates),
                    len(self.step_slots),
                    self._tasks_of(missing_slots),
                    self.waiting_since,
                )
        return None

    def progress(self) -> int:
        return min(1 + (self.step_number - 1) // self.plan.round_steps, self.round_log.rounds)

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        """End the job early, with the full model made of the newest checkpoint's front and trunk."""
        if self.front_weights is None or self.trunk_weights is None:
            return [Finish(why=f"{reason}; there was no model yet")]
        self.evaluation = UNSET
        return [self._full_model_op(("joined",), {})]

    # -- the fronts --------------------------------------------------------------------

    def _set_roster(self, roster: tuple[Peer, ...]) -> None:
        """Record the live fronts from `roster`, the job's live tasks, and derive an id for this process."""
        self.fronts = {peer.task: peer.slot for peer in roster if peer.role == "front"}
        if self.sampler is not UNSET:
            self.sampler.live = {}
            self.sampler.add_peers(peer for peer in roster if peer.role == "front")
        # A restart changes the worker's `incarnation` number, and a move changes the node. `since` is the version of
        # the job's placement in which the task began there.
        trunk_peer = next((peer for peer in roster if peer.role == "trunk"), None)
        if trunk_peer is None:
            self.trunk_instance = ""
        else:
            self.trunk_instance = f"{trunk_peer.node}.{trunk_peer.incarnation}.{trunk_peer.since}"

    def _called_fronts(self) -> dict[int, str]:
        """Return the live fronts that are chosen for this round, as a task for each slot."""
        sampled_slots = None if self.sampler is UNSET else self.sampler.chosen
        return {slot: task for task, slot in self.fronts.items() if sampled_slots is None or slot in sampled_slots}

    def _sample_fronts(self) -> None:
        """Choose the fronts of a new round, and further ones while none of the chosen can take a step."""
        if self.sampler is UNSET:
            return
        if self.sampler.round != self.progress():
            self.sampler.open_round(self.progress())
        while all(slot in self.errors_by_slot for slot in self._called_fronts()):
            if not self.sampler.choose_more():
                break

    def _send_to_fronts(self, message: StepCall | ContinueSteps) -> list[Command]:
        """Broadcast the message, or send it to each active front if the job samples its fronts.

        With `latest`, a newer message of the same type makes this one obsolete.
        """
        if self.sampler is UNSET:
            return [Broadcast("front", message, latest=True)]
        return [Send(task, message, latest=True) for _, task in sorted(self.active_fronts.items())]

    def _on_front_joined(self, peer: Peer, now: float) -> list[Command]:
        if self.phase == "idle":
            return self._begin_step(now)
        if not self._can_rejoin_step() or peer.slot not in self._called_fronts():
            return []  # the front takes part from the next StepCall on
        self.active_fronts[peer.slot] = peer.task
        self.activations_by_step.get(self.step_number, {}).pop(peer.slot, None)
        return [Send(peer.task, self._step_call(), latest=True)]

    def _can_rejoin_step(self) -> bool:
        """Whether a restarted front can still take part in this step.

        If the fronts take local steps, it can do so only in the first step after a sync.
        """
        return self.phase == "rows" and not self._is_between_syncs()

    def _is_between_syncs(self) -> bool:
        """Whether the fronts have taken local steps since their weights were last averaged."""
        return self.plan.takes_local_steps and not self.plan.is_sync(self.step_number - 1)

    def _continue_without(self, slot: int, now: float) -> list[Command]:
        """Go on without a front that took part in this step."""
        if self.active_fronts.pop(slot, None) is None:
            return []
        for activations in self.activations_by_step.values():
            activations.pop(slot, None)
        if self.phase == "rows":
            return self._compute_if_ready(now)
        if slot not in self.step_slots or slot in self.front_updates or self.plan.is_front_frozen:
            return []
        # The step can go on if the other fronts have their gradient at the cut already, or will get it anyway.
        can_finish_step = self.phase == "applying" or (
            self.plan.takes_local_steps and (self.phase == "locals" or not self.plan.u_shaped)
        )
        if can_finish_step:
            self.step_slots.remove(slot)
            return self._apply_if_ready(now)
        return [
            Cancel(("featured", *self._step_key())),
            Cancel(("stepped", *self._step_key())),
            *self._repeat_step(now),
        ]

    def _repeat_step(self, now: float) -> list[Command]:
        """Repeat the step with the remaining fronts; no weights have changed, so this is exact."""
        if not self.active_fronts:
            return self._begin_step(now)
        if not self.plan.takes_local_steps:
            return [ReportMetric("repeated_steps", 1), *self._begin_step(now)]
        self._clear_step_state(now)
        self.attempt += 1
        self.phase = "rows"
        return [
            ReportMetric("repeated_steps", 1),
            *self._send_to_fronts(ContinueSteps(self.trunk_instance, self.step_number, self.attempt, self.step_number)),
        ]

    def _accepts_front_updates(self) -> bool:
        return (
            self.phase == "locals"
            or (self.phase == "applying" and self.plan.takes_local_steps)
            or (self.phase == "computing" and self.plan.is_pipelined)  # fronts of earlier micro-batches may be done
        )

    # -- a step ------------------------------------------------------------------------

    def _tasks_of(self, slots: list[int]) -> tuple[str, ...]:
        return tuple(self.active_fronts[slot] for slot in slots if slot in self.active_fronts)

    def _step_key(self) -> tuple[str, int, int]:
        return self.trunk_instance, self.step_number, self.attempt

    def _is_current_step(self, step_key: list[str | int]) -> bool:
        return tuple(step_key) == self._step_key()

    def _is_current_message(self, message: TailGradient | FrontUpdate | FrontStepFailed, sender: str) -> bool:
        step_key = (message.trunk_instance, message.step_number, message.attempt)
        return step_key == self._step_key() and self.active_fronts.get(message.slot) == sender

    def _clear_step_state(self, now: float) -> None:
        self.activations_by_step = {
            step_number: activations
            for step_number, activations in self.activations_by_step.items()
            if step_number == self.step_number
        }
        self.step_slots = []
        self.tail_gradients = {}
        self.front_updates = {}
        self.finished_backwards = []
        self.graph = None
        self.waiting_since = now

    def _last_allowed_step(self) -> int:
        """Return the last step for which the fronts may run their forward pass.

        Frozen fronts may run one step ahead, but never beyond the round, whose checkpoint holds no activations.
        """
        if self.plan.is_front_frozen and self.step_number % self.plan.round_steps != 0:
            return self.step_number + 1
        return self.step_number

    def _step_call(self) -> StepCall:
        assert self.front_weights is not None
        return StepCall(
            self.trunk_instance, self.step_number, self.attempt, self.front_weights, self._last_allowed_step()
        )

    def _begin_step(self, now: float) -> list[Command]:
        """Send the weights and this step to the fronts, as a new attempt. Fail the job if all of them have failed."""
        self.activations_by_step = {}
        self._clear_step_state(now)
        if self.fronts and all(slot in self.errors_by_slot for slot in self.fronts.values()):
            slot = min(self.errors_by_slot)
            return self.round_log.fail(
                f"no front can continue in step {self.step_number}: slot {slot}: {self.errors_by_slot[slot]}"
            )
        self._sample_fronts()
        self.active_fronts = {
            slot: task for slot, task in self._called_fronts().items() if slot not in self.errors_by_slot
        }
        if not self.active_fronts:
            self.phase = "idle"
            return []
        self.attempt += 1
        self.phase = "rows"
        return self._send_to_fronts(self._step_call())

    def _receive_activations(self, sender: str, activations: FrontActivations, now: float) -> list[Command]:
        if activations.trunk_instance != self.trunk_instance or self.active_fronts.get(activations.slot) != sender:
            return [ReportMetric("rows", 1, "late")]
        open_step = self.step_number if self.phase == "rows" else self.step_number + 1
        last_step = max(self._last_allowed_step(), self._next_local_step())
        if activations.attempt == self.attempt and open_step <= activations.step_number <= last_step:
            self.activations_by_step.setdefault(activations.step_number, {})[activations.slot] = activations
            return self._compute_if_ready(now) if activations.step_number == self.step_number else []
        is_for_later_step = activations.step_number > self.step_number
        is_in_running_step = activations.step_number == self.step_number and activations.slot in self.step_slots
        if not self.plan.takes_local_steps or is_for_later_step or is_in_running_step:
            return [ReportMetric("rows", 1, "late")]
        # This front is a straggler between two syncs. It gets no gradient, but is told with which step to go on.
        next_step = self.step_number if self.phase == "rows" else self._next_local_step()
        answer = CutGradient(self.trunk_instance, activations.step_number, activations.attempt, None, next_step)
        return [ReportMetric("rows", 1, "late"), Send(sender, answer)]

    def _compute_if_ready(self, now: float) -> list[Command]:
        received = self.activations_by_step.get(self.step_number, {})
        if not self.active_fronts:
            return self._begin_step(now)
        if self.phase != "rows" or len(received) < self.plan.quorum_size(len(self.active_fronts)):
            return []
        self.step_slots = sorted(received)
        self.examples = {slot: received[slot].examples for slot in self.step_slots}
        self.phase = "computing"
        self.waiting_since = now
        activations = {slot: received[slot].activations for slot in self.step_slots}
        del self.activations_by_step[self.step_number]
        if self.plan.u_shaped:
            return [
                RunOp(
                    "trunk_forward",
                    self._trunk_inputs(activations, self.step_slots),
                    ("featured", *self._step_key()),
                    {"step": self.step_number},
                    {"graph": GRAPH},
                )
            ]
        activation_bytes = sum(ref.size for ref in activations.values() if isinstance(ref, Blob))
        self.loss = 0.0
        self.micro_batches = (
            1 if self.needs_whole_batch else self.plan.micro_batches(len(activations), activation_bytes)
        )
        ops: list[Command] = [self._micro_batch_op(activations, index) for index in range(self.micro_batches)]
        if self.plan.is_front_frozen:
            ops.append(self._trunk_update_op(self.opt))
        return ops

    def _micro_batch_op(self, activations: dict[int, Ref], index: int) -> RunOp:
        """Return the op for one micro-batch. Fronts are grouped by slot, never by order of arrival."""
        slots = self.step_slots[index :: self.micro_batches]
        # With "own", a front gets the gradient of the mean loss over its own batch, which a local step needs.
        params: OpParams = {"step": self.step_number, "own": int(self.plan.takes_local_steps)}
        if self.micro_batches > 1:
            # "share" is this op's fraction of the step's work, for the estimate of its FLOPs.
            params |= {"total": sum(self.examples.values()), "share": len(slots) / len(activations)}
            params |= {f"examples{slot}": self.examples[slot] for slot in slots}
        return RunOp(
            "trunk_step",
            self._trunk_inputs(activations, slots),
            ("stepped", *self._step_key()),
            params,
            {"grads": GRADS[index]},
        )

    def _trunk_inputs(self, activations: dict[int, Ref], slots: list[int]) -> dict[str, Ref]:
        assert self.trunk_weights is not None
        return {"trunk": self.trunk_weights, **{f"rows{slot}": activations[slot] for slot in slots}}

    def _send_trunk_outputs(self, refs: dict[str, Ref], now: float) -> list[Command]:
        self.graph = GRAPH
        self.phase = "heads"
        self.waiting_since = now
        step_key = self._step_key()
        total_rows = sum(self.examples[slot] for slot in self.step_slots)
        # With `once`, the tensors travel without being hashed or stored.
        return [
            Send(self.active_fronts[slot], TrunkOutputs(*step_key, refs[f"features{slot}"], total_rows), once=True)
            for slot in self.step_slots
        ]

    def _backward_if_ready(self, now: float) -> list[Command]:
        if len(self.tail_gradients) < len(self.step_slots) or self.graph is None:
            return []
        self.phase = "computing"
        self.waiting_since = now
        self.loss = math.fsum(self.tail_gradients[slot].loss for slot in self.step_slots)
        refs: dict[str, Ref] = {
            "graph": self.graph,
            **{f"heads{slot}": self.tail_gradients[slot].gradient for slot in self.step_slots},
        }
        params: dict[str, float | int | str] = {
            "own": int(self.plan.takes_local_steps),
            **{f"examples{slot}": self.examples[slot] for slot in self.step_slots},
        }
        self.graph = None
        self.tail_gradients = {}
        return [RunOp("trunk_backward", refs, ("stepped", *self._step_key()), params, {"grads": GRADS[0]})]

    def _on_micro_batch_done(self, refs: dict[str, Ref], metrics: Metrics, now: float) -> list[Command]:
        """Send the fronts of a finished micro-batch their gradient at the cut."""
        self.loss += metrics.get("loss", 0.0)
        self.finished_backwards.append(GRADS[len(self.finished_backwards)])
        if self.plan.is_front_frozen:
            self.phase = "applying"
            return []
        self.waiting_since = now
        next_step = self._next_local_step()
        slots = [slot for slot in self.step_slots if slot in self.active_fronts and f"cut{slot}" in refs]
        gradient_sends: list[Command] = [
            Send(self.active_fronts[slot], CutGradient(*self._step_key(), refs[f"cut{slot}"], next_step), once=True)
            for slot in slots
        ]
        if len(self.finished_backwards) < self.micro_batches:
            return gradient_sends
        if not self.plan.takes_local_steps:
            self.phase = "locals"
            return [*gradient_sends, *self._early_gradient_ops(), *self._apply_if_ready(now)]
        self.phase = "applying"
        return [*gradient_sends, self._trunk_update_op(self.opt)]

    def _next_local_step(self) -> int:
        """Return the step that a front starts by itself after this one, or 0 if it must wait for a sync."""
        return self.step_number + 1 if self.plan.takes_local_steps and not self.plan.is_sync(self.step_number) else 0

    def _early_gradient_ops(self) -> list[Command]:
        """Compute the weight gradients of half the micro-batches while the last fronts finish their backward pass."""
        early_count = self.micro_batches // 2
        if not early_count:
            return []
        refs: dict[str, Ref] = {grads.name: grads for grads in GRADS[:early_count]}
        return [
            RunOp(
                "trunk_gradients",
                refs,
                ("gradients", *self._step_key()),
                {"share": early_count / self.micro_batches},
                {"grads": GRADS[early_count - 1]},
            )
        ]

    def _trunk_update_op(self, opt: Ref | None, early_count: int = 0) -> RunOp:
        """Return the op that steps the trunk's weights.

        The gradients of the first `early_count` micro-batches are already summed, under the handle of the last of them.
        """
        assert self.trunk_weights is not None
        refs: dict[str, Ref] = {
            "trunk": self.trunk_weights,
            **{grads.name: grads for grads in GRADS[max(0, early_count - 1) : self.micro_batches]},
        }
        if opt is not None:
            refs["opt"] = opt
        return RunOp(
            "trunk_update",
            refs,
            ("applied", *self._step_key()),
            {"share": 1 - early_count / self.micro_batches},
            {"trunk": TRUNK_WEIGHTS, "opt": OPT},
        )

    def _apply_gradients_ops(self) -> list[Command]:
        """Step the fronts' weights first, so that their broadcast and next forward pass overlap the trunk's update."""
        assert self.front_weights is not None
        refs = {
            "local": self.front_weights,
            **{f"gradient{slot}": self.front_updates[slot].gradient_or_weights for slot in self.step_slots},
        }
        if self.opt is not None:
            refs["opt"] = self.opt
        self.front_updates = {}
        return [
            RunOp("split_apply", refs, ("synced", *self._step_key()), into={"local": FRONT_WEIGHTS, "opt": OPT}),
            self._trunk_update_op(OPT, self.micro_batches // 2),
        ]

    def _apply_if_ready(self, now: float) -> list[Command]:
        if self.phase != "locals":
            return []
        if not self.step_slots:  # every front left before its weights came: the weights of the last sync stay
            return [ReportMetric("lost_syncs", 1), *self._finish_step(now)]
        if len(self.front_updates) < len(self.step_slots):
            return []
        self.phase = "applying"
        self.waiting_since = now
        if not self.plan.takes_local_steps:
            return self._apply_gradients_ops()
        refs: dict[str, Ref] = {
            f"local{slot}": self.front_updates[slot].gradient_or_weights for slot in self.step_slots
        }
        params: dict[str, float | int | str] = {
            f"examples{slot}": self.front_updates[slot].examples for slot in self.step_slots
        }
        self.front_updates = {}
        return [RunOp("split_mean", refs, ("applied", *self._step_key()), params, {"local": FRONT_WEIGHTS})]

    def _on_applied(self, refs: dict[str, Ref], now: float) -> list[Command]:
        self.trunk_weights = refs.get("trunk", self.trunk_weights)
        self.opt = refs.get("opt", self.opt)
        self.front_weights = refs.get("local", self.front_weights)
        if self.plan.takes_local_steps and "trunk" in refs and self.plan.is_sync(self.step_number):
            self.phase = "locals"
            self.waiting_since = now
            return self._apply_if_ready(now)
        return self._finish_step(now)

    def _finish_step(self, now: float) -> list[Command]:
        """Count the finished step and begin the next. At the end of a round, save a checkpoint and evaluate."""
        self.step_sums.add(self.loss, sum(self.examples.values()), len(self.examples))
        self.errors_by_slot = {}
        loss_report = ReportMetric("loss", self.loss)
        ends_round = self.step_number % self.plan.round_steps == 0
        self.step_number += 1
        if not ends_round:
            return [loss_report, *self._begin_next_step(now)]
        return [loss_report, *self._end_round(now)]

    def _begin_next_step(self, now: float) -> list[Command]:
        has_new_front = any(self.active_fronts.get(slot) != task for slot, task in self._called_fronts().items())
        needs_sampling = self.sampler is not UNSET and self.sampler.round != self.progress()
        fronts_need_weights = has_new_front if self.plan.is_front_frozen else not self._is_between_syncs()
        if not self.active_fronts or needs_sampling or fronts_need_weights:
            return self._begin_step(now)
        self._clear_step_state(now)
        self.phase = "rows"
        continue_commands: list[Command] = []
        if self.plan.is_front_frozen:
            message = ContinueSteps(self.trunk_instance, self.step_number, self.attempt, self._last_allowed_step())
            continue_commands = self._send_to_fronts(message)
        return [*continue_commands, *self._compute_if_ready(now)]

    # -- a round -----------------------------------------------------------------------

    def _end_round(self, now: float) -> list[Command]:
        round_number = (self.step_number - 1) // self.plan.round_steps
        record = self.step_sums.round_record(round_number, now)
        self.step_sums = StepSums()
        self.round_log.round = round_number
        if self.sampler is not UNSET:
            self.sampler.record_round(UNSET)
        # With `rate`, the round enters the history only after its evaluation. Until then it is "unrated".
        close_commands = self.round_log.close(record, rate=self.round_log.is_evaluated(round_number))
        if self.round_log.awaits_evaluation(round_number) and self.round_log.evaluation.where == "federated":
            return [*self._start_federated_evaluation(now), SaveCheckpoint(round_number)]
        if self.round_log.is_last_round:
            self.activations_by_step = {}
            self._clear_step_state(now)
            self.phase = "ending"
            return [*self._final_ops(), *close_commands, SaveCheckpoint(round_number)]
        # fronts keep no state, so the next step is broadcast before the checkpoint and does not wait for the disk
        return [*self._begin_next_step(now), *self._evaluation_ops(), *close_commands, SaveCheckpoint(round_number)]

    def _start_federated_evaluation(self, now: float) -> list[Command]:
        """Begin the federated evaluation of this round.

        No front is active until it ends, so activations of an earlier step count as late.
        """
        assert self.front_weights is not None
        self.activations_by_step = {}
        self.active_fronts = {}
        self._clear_step_state(now)
        self.phase = "evaluating"
        self.attempt += 1
        self.evaluation = TrunkEvaluation(
            FrontEvaluationRequest(self.trunk_instance, self.attempt, self.front_weights), dict(self.fronts), now
        )
        return [Broadcast("front", self.evaluation.request, latest=True)]

    def _on_federated_evaluation(self, evaluation: TrunkEvaluation, now: float) -> list[Command]:
        """Record the federated evaluation, and go on with the next round or the result."""
        self.evaluation = UNSET
        round_number = self.round_log.round
        if evaluation.failures and not evaluation.metrics_by_slot:
            slot = min(evaluation.failures)
            return self.round_log.fail(
                f"no front can evaluate round {round_number}: slot {slot}: {evaluation.failures[slot]}"
            )
        may_keep_model = self.round_log.keeps_models and not self.round_log.is_last_round
        full_model = Handle(f"whole{round_number}") if may_keep_model else None
        metrics = federated_metrics(dict(sorted(evaluation.metrics_by_slot.items())), self.round_log.metrics)
        record_commands = self.round_log.record_evaluation(round_number, metrics, full_model)
        if self.round_log.is_last_round:
            self.phase = "ending"
            return [*record_commands, *self._final_ops()]
        keep_model_ops = []
        if full_model and round_number in self.round_log.kept:  # the job delivers this round's model with its result
            keep_model_ops.append(self._full_model_op(("whole", round_number), {"weights": full_model}))
        return [*keep_model_ops, *record_commands, *self._begin_step(now)]

    def _full_model_op(self, tag: Tag, into: dict[str, Handle]) -> RunOp:
        """Return the op that joins the weights of front and trunk. Tags and handles call the full model "whole"."""
        assert self.front_weights is not None
        assert self.trunk_weights is not None
        return RunOp(
            "split_join",
            {"local": self.front_weights, "trunk": self.trunk_weights},
            tag,
            {"copy": int(self.round_log.keeps_models)},  # a kept model must not share memory with the parts
            into,
        )

    def _evaluation_ops(self) -> list[Command]:
        """Evaluate the newest unevaluated round before the next step changes its weights. The op's tag is "rated"."""
        if not self.round_log.unrated:
            return []
        round_number = max(self.round_log.unrated)
        full_model = Handle(f"whole{round_number}")
        return [
            self._full_model_op(("whole", round_number), {"weights": full_model}),
            RunOp("evaluate", {"weights": full_model}, ("rated", round_number), {"round": round_number}),
        ]

    def _final_ops(self) -> list[Command]:
        return [*self._evaluation_ops(), self._full_model_op(("joined",), {})]
