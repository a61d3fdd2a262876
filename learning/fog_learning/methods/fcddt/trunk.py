"""The trunk of `fcddt`: the state machine that drives every step, and runs the blocks behind the first cut."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Literal

from msgspec import UNSET, UnsetType, field

from fog_common.runtime.machine import (
    Broadcast,
    Command,
    Delivered,
    Event,
    Finish,
    Handle,
    Joined,
    Left,
    Machine,
    OpCompleted,
    OpFailed,
    OpParams,
    Peer,
    Ref,
    ReportMetric,
    Restored,
    RollBack,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    Tag,
    Waiting,
)
from fog_learning.core.evaluation.evaluation_sums import federated_metrics, round_evaluation
from fog_learning.core.round_log import RoundLog
from fog_learning.methods.fcddt.chain import Chain
from fog_learning.methods.fcddt.evaluation import TrunkEvaluation
from fog_learning.methods.fcddt.messages import (
    ContinueSteps,
    CutGradient,
    FrontActivations,
    FrontEvaluationRequest,
    FrontStepFailed,
    FrontUpdate,
    Loan,
    StageFailed,
    StageReport,
    StepCall,
    StepKey,
)
from fog_learning.methods.fcddt.micro_batches import WORK, MicroBatches
from fog_learning.methods.fcddt.plan import Plan
from fog_learning.methods.fcddt.trunk_pass import TrunkPass
from fog_learning.protocols.rounds.op_inputs import evaluation_op, present_refs
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.protocols.rounds.step_sums import StepSums

FRONT_WEIGHTS, TRUNK_WEIGHTS, OPT, FRONT_OPT = map(Handle, ("local", "trunk", "opt", "front_opt"))
"""Values that ops update in place, so that a step allocates no lasting memory."""
_ALWAYS_FATAL_TAGS = ("init", "rated", "joined", "whole", "applied", "lent")
"""The tags of the ops whose failure ends the job even if they do not belong to the current step."""


class Trunk(Machine):
    """Owns its own weights, those of the fronts and all tied ones. It drives the steps, and closes the job's rounds.

    Phases:
    - `starting`: the initial weights are being made.
    - `calling`: the roll call, in which the stages go back to the trunk's checkpoint.
    - `idle`: no front can take part. A front that joins ends this phase.
    - `rows`: the trunk waits for the first piece from a quorum of the active fronts.
    - `computing`: the micro-batches go through the chain and back (`TrunkPass`).
    - `locals`: it waits for the fronts' gradients, or for their weights if they take local steps.
    - `applying`: an optimiser step or the average of the fronts' weights runs.
    - `saving`: a round is over, and the trunk waits until the stages have saved their checkpoints.
    - `evaluating`: training pauses after a round while the fronts evaluate the model.
    - `ending`: the last round is over, and the parts are joined into the full model.

    The first word of an op's tag says what has finished: "synced" is the optimiser step on the fronts' weights,
    "applied" that on the trunk's or the fronts' average, "lent" the choice of a stage's tied weights, "rated" an
    evaluation, and "whole" and "joined" the full model, for an evaluation and for the result.

    Invariants:
    - Messages and ops of a step carry its key, so that those of an abandoned attempt are ignored.
    - A step is repeated only while it has changed no weights.
    - Inputs are combined in slot order, never in order of arrival.
    - A checkpoint is saved only at the end of a round, after those of all stages, and holds no activations.

    After a crash, or when a stage has a new process, the trunk resumes from that checkpoint and holds a roll call. If a
    stage has only an older one, all go back to that, at worst to the start. The fronts have nothing to restore.
    """

    plan: Plan
    round_log: RoundLog = field(name="ledger")  # `name` is a field's key in checkpoints
    phase: Literal[
        "starting", "calling", "idle", "rows", "computing", "locals", "applying", "saving", "evaluating", "ending"
    ] = "starting"
    trunk_instance: str = field(default="", name="life")
    step_number: int = field(default=1, name="number")
    """The running step, from 1."""
    attempt: int = 0
    """It rises whenever the trunk sends out the weights, repeats a step, calls the roll or starts an evaluation."""
    front_weights: Ref | None = field(default=None, name="local")
    trunk_weights: Ref | None = field(default=None, name="trunk")
    opt: Ref | None = None
    front_opt: Ref | None = None
    """In a chain, the optimiser state of the fronts' weights. Otherwise that is a part of `opt`."""
    allows_sole_front: bool = False
    sole_front: str = ""
    """The task that has newer weights of the front than the trunk, until the round ends (`Plan.allows_sole_front`)."""
    fronts: dict[str, int] = field(default_factory=dict)
    """The slot of each live front, by task."""
    active_fronts: dict[int, str] = field(default_factory=dict, name="active")
    """The task of each front that has the weights and takes part, by slot."""
    max_pieces: int = 1
    borrowing_parts: tuple[int, ...] = ()
    """The parts that use tied weights which they do not own. The trunk counts if it uses some of the fronts'."""
    early_pieces: dict[int, dict[int, dict[int, FrontActivations]]] = field(default_factory=dict)
    """What has come before its step's fronts were chosen, by step, slot and piece."""
    trunk_pass: TrunkPass | None = None
    step_slots: list[int] = field(default_factory=list, name="chosen")
    """The slots whose update the step still counts on, in ascending order."""
    front_updates: dict[int, FrontUpdate] = field(default_factory=dict, name="updates")
    errors_by_slot: dict[int, str] = field(default_factory=dict, name="troubled")
    """The error of each front that failed in this step. These fronts are left out until the step is done."""
    step_sums: StepSums = field(default_factory=StepSums, name="sums")
    chain: Chain = field(default_factory=Chain)
    is_stopping: bool = False
    weights: Ref | None = None
    """The full model, once the job ends."""
    waiting_since: float = field(default=0.0, name="since")
    evaluation: TrunkEvaluation | UnsetType = UNSET
    sampler: ClientSampler | UnsetType = UNSET
    """Chooses the fronts of each round, in a job with `participation`."""

    def step(self, event: Event, now: float) -> list[Command]:
        if self.round_log.over:
            return []
        commands = self._handle_event(event, now)
        if self.round_log.over:
            return commands
        if self.phase == "computing" and self.trunk_pass is not None:
            commands += self.trunk_pass.step(event)
            return [*commands, *self._on_pass_done(now)] if self.trunk_pass.is_done else commands
        if self.evaluation is not UNSET:
            commands += self.evaluation.step(event, self._own_weights(), self.chain.stages)
            if self.evaluation.is_over(self.plan):
                return [*commands, *self._on_evaluated_by_fronts(self.evaluation, now)]
        return commands

    def _handle_event(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster, why):
                self._set_roster(roster, why)
                return [RunOp("split_init", {}, ("init",), {"part": 1})]
            case OpCompleted(("init",), refs, metrics):
                self.front_weights, self.trunk_weights = refs["local"], refs["trunk"]
                self.max_pieces = int(metrics.get("pieces", 1))
                self.allows_sole_front = bool(metrics.get("sole_front"))
                parts = range(1, len(self.plan.cuts) + 1)
                self.borrowing_parts = tuple(part for part in parts if metrics.get(f"borrows{part}"))
                self.chain.state_bytes = metrics.get("state_bytes", 0.0)
                self.chain.row_bytes, self.chain.step_bytes = (
                    metrics.get("row_bytes", 0.0),
                    metrics.get("step_bytes", 0.0),
                )
                return self._call_roll(now)
            case Restored(_, roster, why):
                self._set_roster(roster, why)
                return self._resume(now) if self.phase == "ending" else self._call_roll(now)
            case Joined(peer) if peer.task in self.chain.stages and self.phase not in ("starting", "ending"):
                return self._call_roll(now) if self.phase == "calling" else self._roll_back(self.round_log.round)
            case Delivered(sender, StageReport() as report) if self.chain.record(sender, report):
                if self.phase == "calling":
                    return self._on_roll_called(now)
                return self._finish_step(now) if self.phase == "saving" else []
            case Delivered(sender, StageFailed(key, reason)) if sender in self.chain.stages:
                return self.round_log.fail(f"{sender}: {reason}") if key == self.chain.roll_call else []
            case Joined(peer) if peer.role == "front":
                self.fronts[peer.task] = peer.slot
                if self.sampler is not UNSET:
                    self.sampler.add_peers([peer])
                return self._on_front_joined(peer, now)
            case Left(peer, is_planned) if peer.role == "front":
                self.fronts.pop(peer.task, None)
                if self.sampler is not UNSET and not is_planned:
                    self.sampler.remove(peer.slot)
                if peer.task == self.sole_front:
                    self.sole_front = ""
                    if self.phase not in ("evaluating", "ending"):
                        return self._roll_back(self.round_log.round)
                if self.evaluation is not UNSET and self.evaluation.is_central:
                    return self._start_evaluation(now) if peer.task in self.evaluation.awaited_fronts else []
                if is_planned and self._can_rejoin_step():
                    # A Joined event follows for the front's new instance, which sends the same activations.
                    self.early_pieces.get(self.step_number, {}).pop(peer.slot, None)
                    return []
                return self._continue_without(peer.slot, now)
            case Delivered(sender, FrontStepFailed(key, slot, reason)) if self._is_current(key, slot, sender):
                if self.sole_front:
                    return self.round_log.fail(f"no front can continue in step {key[1]}: slot {slot}: {reason}")
                self.errors_by_slot[slot] = reason
                return [ReportMetric("steps", 1, "troubled"), *self._continue_without(slot, now)]
            case Delivered(sender, FrontActivations() as activations):
                return self._receive_activations(sender, activations, now)
            case Delivered(sender, FrontUpdate(key, slot) as update) if self._is_current(key, slot, sender):
                if slot in self.step_slots and self.phase in ("locals", "applying"):
                    self.front_updates[slot] = update
                    return self._apply_if_ready(now)
            case OpCompleted(("synced", *key)) if tuple(key) == self._step_key():
                # The trunk's own update is still running. Ops run in order, so the next step can already begin. Only
                # the end of a round must wait for that update, because it saves a checkpoint.
                self.front_weights, self.trunk_weights, self.opt = FRONT_WEIGHTS, TRUNK_WEIGHTS, OPT
                return [] if self._ends_round() else self._finish_step(now)
            case OpCompleted(("applied", *key), refs) if tuple(key) == self._step_key():
                return self._on_applied(refs, now)
            case OpCompleted(("lent", str(instance), int(number), int(attempt), int(part)), refs):
                return [Send(self.chain.stages[part - 2], Loan((instance, number, attempt), refs["loan"]), once=True)]
            case OpCompleted(("rated", round_number), _, metrics):
                return self.round_log.record_evaluation(
                    int(round_number), round_evaluation(metrics), Handle(f"whole{round_number}")
                )
            case OpCompleted(("joined",), refs):
                self.weights = refs["weights"]
                return self.round_log.finish(self.weights)
            case OpFailed((kind, *key), reason) if kind in _ALWAYS_FATAL_TAGS or tuple(key[:3]) == self._step_key():
                # The next step may have begun while an update ran.
                return self.round_log.fail(f"{kind} failed in step {key[1] if key[1:] else self.step_number}: {reason}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.evaluation is not UNSET:
            return self.evaluation.waiting(self.plan)
        match self.phase:
            case "idle":
                return Waiting("fronts", 0, 1, (), self.waiting_since)
            case "calling":
                return self.chain.waiting(f"stages ready for step {self.step_number}", self.waiting_since)
            case "saving":
                return self.chain.waiting(f"the stages' checkpoints of round {self.progress()}", self.waiting_since)
            case "computing" if self.trunk_pass is not None:
                return self.trunk_pass.waiting(self.waiting_since)
            case "rows":
                quorum = self.plan.quorum_size(len(self.active_fronts))
                return self._waiting_for("activations", self.active_fronts, self._first_pieces(), quorum)
            case "locals":
                subject = "front weights" if self._pace.takes_local_steps else "front gradients"
                return self._waiting_for(subject, self.step_slots, self.front_updates, len(self.step_slots))
        return None

    def _waiting_for(self, subject: str, slots: Iterable[int], arrived: Collection[int], needed: int) -> Waiting:
        missing = tuple(
            self.active_fronts[slot] for slot in slots if slot not in arrived and slot in self.active_fronts
        )
        return Waiting(f"{subject} of step {self.step_number}", len(arrived), needed, missing, self.waiting_since)

    def progress(self) -> int:
        return min(1 + (self.step_number - 1) // self.plan.round_steps, self.round_log.rounds)

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        """End the job early, with the full model made of the newest checkpoint's front and trunk."""
        if self.front_weights is None or self.trunk_weights is None:
            return [Finish(why=f"{reason}; there was no model yet")]
        self.is_stopping = True
        if len(self.chain.weights()) == len(self.chain.stages):
            return self._resume(now)
        self._set_roster(roster, "")
        return self._call_roll(now)

    # -- the stages --------------------------------------------------------------------

    def _call_roll(self, now: float) -> list[Command]:
        if not self.chain.stages:
            return self._resume(now)
        self._pause("calling", now)
        return self.chain.call_roll(self._step_key(), self.is_stopping or self._wants_weights(self.round_log.round))

    def _on_roll_called(self, now: float) -> list[Command]:
        if (step := self.chain.last_common_step()) is None:
            return [*self._lending_ops(), *self._resume(now)]
        return self._roll_back(step // self.plan.round_steps)

    def _roll_back(self, label: int) -> list[Command]:
        return [RollBack(label, str(self.attempt))]

    def _wants_weights(self, round_number: int) -> bool:
        log = self.round_log
        return round_number >= log.rounds or (log.keeps_models and log.is_evaluated(round_number))

    def _commit(self) -> list[Command]:
        assert self.trunk_pass is not None
        label = self.progress() if self._ends_round() else 0
        rows = sum(self.trunk_pass.examples.values())
        return self.chain.commit(
            self._step_key(), rows, label, label == self.round_log.rounds, self._wants_weights(label)
        )

    def _own_weights(self, with_fronts: bool = False) -> dict[str, Ref]:
        """Return the inputs from which an op takes the weights of the trunk's blocks, and perhaps the fronts'."""
        assert self.front_weights is not None and self.trunk_weights is not None
        is_tied_to_front = with_fronts or 1 in self.borrowing_parts
        return {"trunk": self.trunk_weights} | ({"local": self.front_weights} if is_tied_to_front else {})

    def _lending_ops(self) -> list[Command]:
        return [
            RunOp("trunk_lend", self._own_weights(with_fronts=True), ("lent", *self._step_key(), part), {"part": part})
            for part in self.borrowing_parts
            if part > 1
        ]

    # -- the fronts --------------------------------------------------------------------

    def _set_roster(self, roster: tuple[Peer, ...], last_attempt: str) -> None:
        """Record the live fronts, and derive an id for this process. `last_attempt` is known after a rollback."""
        self.sole_front = ""
        self.attempt = max(self.attempt, int(last_attempt or 0))
        self.fronts = {peer.task: peer.slot for peer in roster if peer.role == "front"}
        if self.sampler is not UNSET:
            self.sampler.live = {}
            self.sampler.add_peers(peer for peer in roster if peer.role == "front")
        # A restart changes the worker's `incarnation` number, and a move changes the node. `since` is the version of
        # the job's placement in which the task began there.
        trunks = (f"{peer.node}.{peer.incarnation}.{peer.since}" for peer in roster if peer.role == "trunk")
        # When the job is stopped, the stages may have seen later attempts than the restored checkpoint knows of.
        self.trunk_instance = next(trunks, "") + f".stop{self.step_number}" * self.is_stopping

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
        """Broadcast the message, or send it to each active front if the job samples its fronts."""
        if self.sampler is UNSET:
            return [Broadcast("front", message, latest=True)]
        return [Send(task, message, latest=True) for _, task in sorted(self.active_fronts.items())]

    def _on_front_joined(self, peer: Peer, now: float) -> list[Command]:
        if self.phase == "idle":
            return self._begin_step(now)
        if self.evaluation is not UNSET and self.evaluation.is_central and not self.evaluation.awaited_fronts:
            return self._start_evaluation(now)
        if not self._can_rejoin_step() or peer.slot not in self._called_fronts():
            return []  # the front takes part from the next StepCall on
        self.active_fronts[peer.slot] = peer.task
        self.early_pieces.get(self.step_number, {}).pop(peer.slot, None)
        return [Send(peer.task, self._step_call(), latest=True)]

    def _can_rejoin_step(self) -> bool:
        """Whether a restarted front can still take part in this step.

        If the fronts take local steps, it can do so only in the first step after a sync.
        """
        return self.phase == "rows" and not self._is_between_syncs() and not self.sole_front

    def _is_between_syncs(self) -> bool:
        """Whether the fronts have taken local steps since their weights were last averaged."""
        return self._pace.takes_local_steps and not self._pace.is_sync(self.step_number - 1)

    def _continue_without(self, slot: int, now: float) -> list[Command]:
        """Go on without a front that took part in this step."""
        if self.active_fronts.pop(slot, None) is None:
            return []
        for pieces in self.early_pieces.values():
            pieces.pop(slot, None)
        if self.phase == "rows":
            return self._compute_if_ready(now)
        if slot not in self.step_slots or slot in self.front_updates:
            return []
        if self.phase == "computing" or (self.phase == "locals" and not self._pace.takes_local_steps):
            return self._repeat_step(now)
        self.step_slots.remove(slot)
        return self._apply_if_ready(now)

    def _repeat_step(self, now: float) -> list[Command]:
        """Repeat the step with the remaining fronts; no weights have changed, so this is exact."""
        if not self.active_fronts:
            return self._begin_step(now)
        if not self._pace.takes_local_steps:
            return [ReportMetric("repeated_steps", 1), *self._begin_step(now)]
        self._await_rows(now)
        self.attempt += 1
        return [
            ReportMetric("repeated_steps", 1),
            *self._send_to_fronts(ContinueSteps(self._step_key(), self.step_number)),
        ]

    # -- a step ------------------------------------------------------------------------

    @property
    def _pace(self) -> Plan:
        return self.plan.with_sole_front(bool(self.sole_front))

    def _step_key(self) -> StepKey:
        return self.trunk_instance, self.step_number, self.attempt

    def _is_current(self, key: StepKey, slot: int, sender: str) -> bool:
        return key == self._step_key() and self.active_fronts.get(slot) == sender

    def _ends_round(self) -> bool:
        return self.step_number % self.plan.round_steps == 0

    def _await_rows(self, now: float) -> None:
        """Forget the last attempt, but for the pieces of this step that have come early."""
        self.early_pieces = {self.step_number: self.early_pieces.get(self.step_number, {})}
        self.phase, self.waiting_since = "rows", now
        self.trunk_pass, self.step_slots, self.front_updates = None, [], {}

    def _pause(self, phase: Literal["calling", "idle", "evaluating", "ending"], now: float) -> None:
        """End the attempt. No front is active, so activations that still come count as late."""
        self._await_rows(now)
        self.phase, self.early_pieces, self.active_fronts, self.evaluation = phase, {}, {}, UNSET
        self.attempt += 1

    def _last_allowed_step(self) -> int:
        """Return the last step for which the fronts may run their forward pass.

        Frozen fronts may run one step ahead, but never beyond the round, whose checkpoint holds no activations.
        """
        if self.plan.is_front_frozen and not self._ends_round():
            return self.step_number + 1
        return self.step_number

    def _step_call(self) -> StepCall:
        assert self.front_weights is not None
        return StepCall(
            self._step_key(),
            self._last_allowed_step(),
            self.front_weights,
            self.max_pieces,
            bool(self.sole_front),
            self.front_opt if self.sole_front else None,
        )

    def _begin_step(self, now: float) -> list[Command]:
        """Send the weights and this step to the fronts, as a new attempt. Fail the job if all of them have failed."""
        self._pause("idle", now)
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
            return []
        self.phase = "rows"
        first, *others = self.active_fronts.values()
        if first == self.sole_front and not others:
            return self._send_to_fronts(ContinueSteps(self._step_key(), self.step_number))
        begins_round = self.step_number % self.plan.round_steps == 1
        self.sole_front = first if self.allows_sole_front and begins_round and not others else ""
        return self._send_to_fronts(self._step_call())

    def _receive_activations(self, sender: str, activations: FrontActivations, now: float) -> list[Command]:
        (instance, number, attempt), slot = activations.key, activations.slot
        late: list[Command] = [] if activations.piece else [ReportMetric("rows", 1, "late")]
        if instance != self.trunk_instance or self.active_fronts.get(slot) != sender or not activations.examples:
            return late
        open_step = self.step_number if self.phase == "rows" else self.step_number + 1
        if attempt == self.attempt and open_step <= number <= max(self._last_allowed_step(), self._next_local_step()):
            self.early_pieces.setdefault(number, {}).setdefault(slot, {})[activations.piece] = activations
            return self._compute_if_ready(now) if number == self.step_number else []
        if number == self.step_number and slot in self.step_slots:
            return []  # the pass takes it
        if not self._pace.takes_local_steps or number > self.step_number or activations.piece:
            return late
        # This front is a straggler between two syncs. It gets no gradient, but is told with which step to go on.
        next_step = self.step_number if self.phase == "rows" else self._next_local_step()
        return [*late, Send(sender, CutGradient(activations.key, 0, None, next_step))]

    def _first_pieces(self) -> dict[int, FrontActivations]:
        pieces_by_slot = self.early_pieces.get(self.step_number, {})
        return {slot: pieces[0] for slot, pieces in pieces_by_slot.items() if 0 in pieces}

    def _compute_if_ready(self, now: float) -> list[Command]:
        if not self.active_fronts:
            return self._begin_step(now)
        quorum = self.plan.quorum_size(len(self.active_fronts))
        if len(self.early_pieces.get(self.step_number, ())) < quorum or len(first := self._first_pieces()) < quorum:
            return []
        self.phase, self.waiting_since, self.step_slots = "computing", now, sorted(first)
        self.trunk_pass = TrunkPass(
            self.plan,
            MicroBatches(self._step_key(), self.plan.window(1)),
            {slot: self.active_fronts[slot] for slot in self.step_slots},
            {slot: first[slot].examples for slot in self.step_slots},
            {slot: first[slot].labels for slot in self.step_slots},
            self._own_weights(),
            tuple(self.chain.stages[part - 2] for part in self.borrowing_parts if part > 1),
            self._next_local_step(),
        )
        early_pieces = self.early_pieces.pop(self.step_number)
        return self.trunk_pass.begin(self.max_pieces, (each for slot in first for each in early_pieces[slot].values()))

    def _on_pass_done(self, now: float) -> list[Command]:
        self.waiting_since = now
        if not self.plan.is_front_frozen and not self._pace.takes_local_steps:
            self.phase = "locals"
            return []
        self.phase = "applying"
        return [*self._commit(), self._trunk_update_op(self.opt)]

    def _next_local_step(self) -> int:
        """Return the step that a front starts by itself after this one, or 0 if it must wait for a sync."""
        return self.step_number + 1 if self._pace.takes_local_steps and not self._pace.is_sync(self.step_number) else 0

    def _trunk_update_op(self, opt: Ref | None) -> RunOp:
        assert self.trunk_weights is not None and self.trunk_pass is not None
        refs = present_refs(trunk=self.trunk_weights, work=WORK, opt=opt)
        params: OpParams = {"part": 1, "step": self.step_number, "count": self.trunk_pass.micro_batches.count}
        return RunOp("trunk_update", refs, ("applied", *self._step_key()), params, {"trunk": TRUNK_WEIGHTS, "opt": OPT})

    def _apply_if_ready(self, now: float) -> list[Command]:
        if self.phase != "locals":
            return []
        if not self.step_slots:  # every front left before its weights came: the weights of the last sync stay
            return [ReportMetric("lost_syncs", 1), *self._finish_step(now)]
        if len(self.front_updates) < len(self.step_slots):
            return []
        self.phase, self.waiting_since = "applying", now
        updates, self.front_updates = {slot: self.front_updates[slot] for slot in self.step_slots}, {}
        self.step_slots = []
        if self._pace.takes_local_steps:
            self.front_opt = next(iter(updates.values())).opt
            refs = {f"local{slot}": update.gradient_or_weights for slot, update in updates.items()}
            params: OpParams = {f"examples{slot}": update.examples for slot, update in updates.items()}
            return [RunOp("split_mean", refs, ("applied", *self._step_key()), params, {"local": FRONT_WEIGHTS})]
        assert self.front_weights is not None
        refs = {f"gradient{slot}": update.gradient_or_weights for slot, update in updates.items()}
        opt, into = (self.front_opt, FRONT_OPT) if self.plan.is_chain else (self.opt, OPT)
        refs |= present_refs(local=self.front_weights, work=WORK, opt=opt)
        self.front_opt = FRONT_OPT if self.plan.is_chain else None
        # The fronts' weights go first, so that their broadcast and next forward pass overlap the trunk's update.
        apply = RunOp("split_apply", refs, ("synced", *self._step_key()), into={"local": FRONT_WEIGHTS, "opt": into})
        return [*self._commit(), apply, self._trunk_update_op(self.opt if self.plan.is_chain else OPT)]

    def _on_applied(self, refs: dict[str, Ref], now: float) -> list[Command]:
        self.trunk_weights = refs.get("trunk", self.trunk_weights)
        self.opt = refs.get("opt", self.opt)
        self.front_weights = refs.get("local", self.front_weights)
        if self._pace.takes_local_steps and "trunk" in refs and self._pace.is_sync(self.step_number):
            self.phase = "locals"
            self.waiting_since = now
            return self._apply_if_ready(now)
        return self._finish_step(now)

    def _finish_step(self, now: float) -> list[Command]:
        """Count the finished step and begin the next. At the end of a round, save a checkpoint and evaluate."""
        assert self.trunk_pass is not None
        ends_round = self._ends_round()
        if ends_round and self.chain.missing:
            self.phase, self.waiting_since = "saving", now
            return []
        loss, examples = self.trunk_pass.loss, self.trunk_pass.examples
        self.step_sums.add(loss, sum(examples.values()), len(examples))
        self.errors_by_slot = {}
        self.step_number += 1
        commands = [ReportMetric("loss", loss), *self._lending_ops()]
        return [*commands, *(self._end_round(now) if ends_round else self._begin_next_step(now))]

    def _begin_next_step(self, now: float) -> list[Command]:
        has_new_front = any(self.active_fronts.get(slot) != task for slot, task in self._called_fronts().items())
        needs_sampling = self.sampler is not UNSET and self.sampler.round != self.progress()
        fronts_need_weights = has_new_front if self.plan.is_front_frozen else not self._is_between_syncs()
        if not self.active_fronts or needs_sampling or fronts_need_weights:
            return self._begin_step(now)
        self._await_rows(now)
        message = ContinueSteps(self._step_key(), self._last_allowed_step())
        return [*(self._send_to_fronts(message) if self.plan.is_front_frozen else ()), *self._compute_if_ready(now)]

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
        # The fronts keep no state, so the next step is broadcast before the checkpoint and does not wait for the disk.
        save = SaveCheckpoint(round_number, self.chain.anchors if self.plan.is_chain else None)
        return [*self._resume(now, is_uninterrupted=True), *close_commands, save]

    def _resume(self, now: float, is_uninterrupted: bool = False) -> list[Command]:
        """Go on from the end of a round: with its evaluation, the result or the next step."""
        log = self.round_log
        is_evaluated_by_fronts = self.plan.is_chain or log.evaluation.where == "federated"
        if log.awaits_evaluation(log.round) and is_evaluated_by_fronts and not self.is_stopping:
            return self._start_evaluation(now)
        if log.is_last_round or self.is_stopping:
            self._pause("ending", now)
            return [*([] if self.is_stopping else self._evaluation_ops()), self._full_model_op(("joined",), {})]
        self.chain.forget_weights()
        return [*(self._begin_next_step(now) if is_uninterrupted else self._begin_step(now)), *self._evaluation_ops()]

    def _start_evaluation(self, now: float) -> list[Command]:
        assert self.front_weights is not None
        self._pause("evaluating", now)
        request = FrontEvaluationRequest(self.trunk_instance, self.attempt, self.front_weights)
        if self.round_log.evaluation.where == "federated":
            self.evaluation = TrunkEvaluation(request, dict(self.fronts), now)
            return [Broadcast("front", request, latest=True)]
        first_front = dict(sorted(self.fronts.items(), key=lambda front: front[1])[:1])
        self.evaluation = TrunkEvaluation(request, first_front, now, is_central=True)
        return [Send(task, request, latest=True) for task in first_front]

    def _on_evaluated_by_fronts(self, evaluation: TrunkEvaluation, now: float) -> list[Command]:
        self.evaluation = UNSET
        round_number = self.round_log.round
        if evaluation.failures and not evaluation.metrics_by_slot:
            slot = min(evaluation.failures)
            return self.round_log.fail(
                f"no front can evaluate round {round_number}: slot {slot}: {evaluation.failures[slot]}"
            )
        may_keep_model = self.round_log.keeps_models and not self.round_log.is_last_round
        full_model = Handle(f"whole{round_number}") if may_keep_model else None
        by_slot = dict(sorted(evaluation.metrics_by_slot.items()))
        if evaluation.is_central:
            metrics = round_evaluation(*by_slot.values())
        else:
            metrics = federated_metrics(by_slot, self.round_log.metrics)
        commands = self.round_log.record_evaluation(round_number, metrics, full_model)
        if full_model and round_number in self.round_log.kept:  # the job delivers this round's model with its result
            commands.insert(0, self._full_model_op(("whole", round_number), {"weights": full_model}))
        return [*commands, *self._resume(now)]

    def _full_model_op(self, tag: Tag, into: dict[str, Handle]) -> RunOp:
        return RunOp(
            "split_join",
            self._own_weights(with_fronts=True) | self.chain.weights(),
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
            evaluation_op(round_number, full_model),
        ]
