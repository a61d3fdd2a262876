"""The server of synchronous federated averaging, which opens each round, collects its updates and aggregates them.

`fog_learning.protocols.star.descriptor` describes the protocol and its ops.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Blob,
    Cancel,
    CloseRound,
    Command,
    Delivered,
    Event,
    Handle,
    Joined,
    Left,
    Metrics,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    ReportMetric,
    Restored,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Started,
    TimerFired,
    Waiting,
)
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation.evaluation_sums import round_evaluation
from fog_learning.core.round_log import RoundLog
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.sections import Adaptation, Stragglers
from fog_learning.protocols.evaluator.remote import RemoteEvaluation, evaluated_remotely
from fog_learning.protocols.rounds.adapted_metrics import adaptation_metrics
from fog_learning.protocols.rounds.contributions import ContributionEstimator
from fog_learning.protocols.rounds.first_weights import FirstWeightsRequest, asks_first_weights
from fog_learning.protocols.rounds.hooks import RoundHooks
from fog_learning.protocols.rounds.local_steps import StepChooser, pacing_metrics
from fog_learning.protocols.rounds.op_inputs import evaluation_op
from fog_learning.protocols.rounds.quorum_and_deadline import RoundClosingPolicy, stale_weight
from fog_learning.protocols.rounds.reports import BAD_UPDATE, LATE_UPDATE, REPEATED_UPDATE, TROUBLED_UPDATE, join_notes
from fog_learning.protocols.rounds.strikes import StrikeCounter
from fog_learning.protocols.rounds.timers import timer_commands
from fog_learning.protocols.rounds.train_metrics import mean_metrics, report_loss
from fog_learning.protocols.secure.channel import TOO_FEW_SUBJECT, AggregationFailed, AttemptAbandoned, SumUnmasked
from fog_learning.protocols.star.messages import (
    AnyUpdate,
    Branch,
    NoUpdate,
    RoundCall,
    Update,
    next_branch,
    update_id_of,
)
from fog_learning.protocols.star.participants import TrainerPool
from fog_learning.protocols.star.server_channel import CHANNEL_OPS, CallAgain, ServerEvent, ServerWithChannel
from fog_learning.protocols.star.tally import ReceivedUpdate, RoundTally
from fog_learning.strategies.commands import ServerStrategy, too_few_updates_note

MAX_ROUNDS_AHEAD: Final = 8
"""How many rounds ahead of the open one an update may be and still be kept."""


class Server(ServerWithChannel):
    """Runs synchronous rounds: it calls the trainers, decides which updates count, and computes the next weights.

    The `channel` decides how models and updates travel: plain, compressed, or masked for secure aggregation. In the
    last case it *defers* updates, which stay on the trainers until the round closes. The `hooks` run optional features.

    Phases:

    - `starting`: the initial weights are being created. The server then saves checkpoint 0 and opens round 1.
    - `idle`: no trainer is live. The next round opens when one joins.
    - `open`: the trainers are called, and their updates are checked and added as they arrive. The phase ends when
      `closing_policy` allows it and those additions have finished.
    - `averaging`: the next weights are being computed. The server then saves a checkpoint, and opens the next round or
      finishes. It returns to `open` if every update was refused or a secure sum was abandoned.
    - `rating` (evaluating): the last round has closed, and the job ends when its central evaluation does. Earlier
      evaluations overlap the next round. A final federated evaluation is instead one more `open` round, without
      training.
    - `stopping`: the job was stopped, and ends once the channel has rebuilt the weights.

    Invariants:

    - At most one update counts for each slot and round, and a trainer can only answer for its own slot.
    - An update is on time only if it was trained from the open round's weights, which `branch` identifies.
    - A late update never counts towards the quorum.
    - The checkpoint that closes a round contains no partial sum of the next round.

    After a crash the runtime restores a checkpoint and repeats the commands that followed it, which calls the trainers
    again. A replica may be older than the lost state, so updates can arrive for rounds that are not open yet. They wait
    in `early_updates`. With compression a replica holds no weights, and the channel rebuilds them.

    An op's result comes back with the tag of its request, which is mostly (kind, round, …). "added" adds one update,
    "mean" and "weights" aggregate, "rated" evaluates, and "valued" estimates each node's contribution. "granted" asks
    the scheduler of a radio link which nodes may send. Such a link may also garble (corrupt) an update.
    """

    plan: StarSettings
    """The job's `method` section. If its `layers` is not empty, only those parts of the model are averaged."""
    round_log: RoundLog = field(name="ledger")
    """Tracks the open round, and the closed rounds that await their evaluation."""
    closing_policy: RoundClosingPolicy = field(name="closing")
    aggregation: Aggregation = field(name="rules")
    strikes: StrikeCounter = field(name="conduct")
    """Counts each node's refused updates, and excludes a node that has too many."""
    trainers: TrainerPool
    """Who is live and who is called. Its `backoff` leaves stragglers out of the calls for a while."""
    phase: Literal["starting", "idle", "open", "averaging", "rating", "stopping"] = "starting"
    weights: Ref | None = None
    branch: Branch = ""
    """A hash of the updates that went into `weights`."""
    strategy_state: dict[str, Ref] = field(default_factory=dict, name="moments")
    """The tensors that `strategy` keeps between rounds, such as an optimiser's moments."""
    tally: RoundTally = field(default_factory=RoundTally)
    """The updates and errors of the open round."""
    received_slots: dict[int, dict[int, bool]] = field(default_factory=dict, name="heard")
    """The slots whose update has arrived, by round, for the open round and the few before it."""
    last_underfilled_round: int = field(default=0, name="few")
    """The last round that had too few updates for the job's aggregation rule."""
    late_updates: list[AnyUpdate] = field(default_factory=list, name="late")
    """Late updates that wait to be added to the open or the next round.

    With `late: drop` they are kept only while their own round may still reopen.
    """
    early_updates: list[Update] = field(default_factory=list, name="ahead")
    """Updates for rounds that the server had opened before a crash. They count if it reaches the same weights again."""
    waiting_since: float = field(default=0.0, name="since")
    remote_evaluation: RemoteEvaluation | None = field(default=None, name="remote")
    """Set if another task evaluates the model in place of the server."""
    adaptation: Adaptation | UnsetType = UNSET
    """Set if each trainer fine-tunes the final model before it evaluates it."""
    loss_is_optional: bool | UnsetType = field(default=UNSET, name="learner")
    """Whether updates may lack a loss, as with a Learner or with differential privacy."""
    first_weights: FirstWeightsRequest | UnsetType = UNSET
    """Set while the server needs a trainer to send the initial weights, because it does not run the user's code."""
    custom_strategy: bool | UnsetType = UNSET
    """Whether the job supplies its own aggregation strategy, in the section `strategy`."""
    step_chooser: StepChooser | UnsetType = field(default=UNSET, name="pace")
    """Set if the server chooses the trainers' number of local optimiser steps for each round."""
    contributions: ContributionEstimator | UnsetType = field(default=UNSET, name="valuation")

    @property
    def strategy(self) -> ServerStrategy | None:
        if self.custom_strategy:
            return ServerStrategy(None, self.strategy_state)
        return None if self.plan.server_optimizer == "none" else ServerStrategy(self.plan, self.strategy_state)

    @property
    def hooks(self) -> RoundHooks:
        return RoundHooks(self.step_chooser, self.contributions)

    @property
    def round(self) -> int:
        return self.round_log.round

    @property
    def stragglers(self) -> Stragglers:
        return self.closing_policy.stragglers

    @property
    def model(self) -> Ref:
        """The weights that are evaluated and become the result.

        If the trainers evaluate, these are the weights as they received them, which compression may have changed.
        """
        assert self.weights is not None
        if self.round_log.evaluation.where == "federated":
            return self.channel.as_received(self.weights)
        return self.weights

    # -- events ------------------------------------------------------------------------

    @asks_first_weights
    @evaluated_remotely
    def step(self, event: Event, now: float) -> list[Command]:
        if self.round_log.over:
            return []
        training_weights = self.weights if self.round <= self.round_log.rounds else None
        commands, events = self.channel.receive(event, self.trainers.live, training_weights, now)
        for server_event in events:
            commands += self._handle_event(server_event, now)
        return commands

    def _handle_event(self, event: ServerEvent, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._set_roster(roster)
                self.waiting_since = now
                return [self.channel.first_model_op(("init",), ",".join(self.plan.layers))]
            case Restored(_, roster) if (
                self.phase == "starting" and self.weights and self.compressed
            ):  # `on_job_changed`
                self._set_roster(roster)
                return [RunOp("code_change", {"weights": self.weights}, ("init",), {"scheme": "none"})]
            # The runtime has repeated the commands that followed the checkpoint, including the calls.
            case Restored(label, roster):
                previously_live = set(self.trainers.live)
                self.tally.interrupted = {}
                self._set_roster(roster)
                restore_commands = self._ops_after_restore(label)
                calls = [
                    call
                    for task in self.trainers.live
                    if task not in previously_live
                    for call in self._repeat_call(task)
                ]
                round_commands = self._open_round(now) if self.phase == "idle" else self._close_if_ready(now)
                return [*restore_commands, *calls, *round_commands]
            case Joined(peer) if peer.role == "trainer":
                return self._on_trainer_joined(peer, now)
            # Left(peer, True) means that the trainer has already restarted and Joined follows, so it stays live.
            case Left(peer, False) if peer.role == "trainer":
                return self._on_trainer_left(peer, now)
            case Delivered(sender, Update() | NoUpdate() as message) if not self._sender_owns_slot(
                sender, message.slots
            ):
                return [BAD_UPDATE]
            case Delivered(_, Update() as update):
                return self._receive_update(update, now)
            case Delivered(_, NoUpdate(round_number, slots, reason)) if (
                self.phase == "open" and round_number == self.round
            ):
                self.tally.errors_by_slot |= {
                    slot: reason
                    for slot in slots
                    if slot not in self.received_slots[round_number] and self.trainers.is_chosen(slot, round_number)
                }
                return [TROUBLED_UPDATE, *self._close_if_ready(now)]
            case CallAgain(task):
                return self._repeat_call(task)
            case SumUnmasked():
                return self._on_secure_sum(event, now)
            case AttemptAbandoned(dropped):
                return self._reopen_without(dropped, now)
            case AggregationFailed(reason):
                return self.round_log.fail(f"secure aggregation failed in round {self.round}: {reason}")
            case TimerFired():
                return [*self._process_early_updates(now), *self._close_if_ready(now)]
            case OpCompleted(("init",), refs, metrics):
                self.weights = self.channel.on_first_model(refs, metrics)
                first_checkpoint = [] if self.round else [SaveCheckpoint(0)]
                return [*first_checkpoint, *self._open_round(now)]
            case OpCompleted(("granted", self.round), _, metrics) if (
                self.phase == "open" and self.trainers.awaits_grant
            ):
                return [
                    *self.trainers.call_granted(self._round_call(), self.channel, metrics),
                    *self._close_if_ready(now),
                ]
            case OpCompleted(("valued", _), _, metrics):
                self.hooks.on_contributions(metrics)
            case OpCompleted(("mean", round_number), _, metrics):
                if metrics.get("median"):  # too few updates for the job's rule, so the op took the median
                    self.last_underfilled_round = int(round_number)
                if self.custom_strategy and self.strategy and self.phase == "averaging" and round_number == self.round:
                    return [self._custom_strategy_op(self.strategy, examples=metrics.get("n"))]
            case OpCompleted(("weights", round_number), refs, metrics) if (
                self.phase == "averaging" and round_number == self.round
            ):
                if metrics.get("median"):
                    self.last_underfilled_round = int(round_number)
                return self._on_aggregated(refs, now)
            case OpCompleted((op_kind, *_)) if op_kind in CHANNEL_OPS:
                if (weights := self.channel.on_op_completed(event)) is not None:
                    self.weights = weights
                    return self._close_round(now)
                return self.round_log.finish(self.model) if self.phase == "stopping" else []
            case OpCompleted(("rated", round_number), _, metrics):
                return self._on_evaluated(int(round_number), round_evaluation(metrics))
            case OpCompleted(("added", _, index, *_)) if self.tally.batches.mark_finished(int(index)):
                return self._close_if_ready(now)
            # A tag without a slot belongs to an op that adds a batch of several updates.
            case OpFailed(("added", _, index)):
                return self.tally.batches.retry_individually(int(index))
            case OpFailed(("added", round_number, index, slot), reason):
                self.tally.batches.mark_finished(int(index))
                return self._on_add_failed(int(round_number), int(index), int(slot), reason, now)
            case OpFailed(("mean" | "weights", self.round)) if (
                not self.tally.late_updates and not self.tally.accepted_updates()
            ):
                return self._reopen_round(now)
            case OpFailed(("weights", _), reason) if self.custom_strategy:
                return self.round_log.fail(f"round {self.round}: {reason}")
            case OpFailed((op_kind, *_), reason):
                activity = _OP_DESCRIPTIONS.get(str(op_kind), str(op_kind))
                cause = self.tally.first_error or reason
                return self.round_log.fail(f"{activity} failed in round {self.round}: {cause}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        """Describe for the job's status what the server waits for, as (what, have, need, from which tasks, since)."""
        if self.first_weights:
            return self.first_weights.waiting()
        if self._has_too_few_updates() and self._all_answered():
            awaited_tasks = tuple(
                task for slot, task in self.trainers.task_by_slot.items() if slot not in self.received_slots[self.round]
            )
            return Waiting(
                TOO_FEW_SUBJECT,
                len(self.tally.updates),
                self.channel.min_updates,
                awaited_tasks,
                self.closing_policy.opened_at,
            )
        if self.phase == "idle" or (self.phase == "open" and not self.trainers.live):
            # Held-out trainers never train. They only test how well the final model adapts to new nodes.
            return Waiting(
                "trainers that are not held out" if self.trainers.held_out else "trainers", 0, 1, (), self.waiting_since
            )
        if self.phase != "open":
            if channel_waiting := self.channel.waiting():
                return channel_waiting
            return None if self.remote_evaluation is None else self.remote_evaluation.waiting(self.round_log)
        if self.trainers.awaits_grant:
            return Waiting("a grant of the link", since=self.closing_policy.opened_at)
        awaited_tasks = tuple(task for task, slot in self.trainers.called.items() if not self._has_answered(slot))
        received_count = len(self.received_slots[self.round])
        if not received_count and not awaited_tasks:
            return Waiting(
                "updates that fit the model",
                0,
                1,
                tuple(self.trainers.task_by_slot[slot] for slot in self.tally.refused_slots),
                self.closing_policy.opened_at,
            )
        member_count = len(self.trainers.called) + len(self.trainers.backed_off)
        return self.closing_policy.waiting("updates", received_count, awaited_tasks, member_count)

    def on_job_changed(self, fresh: Server) -> None:
        """Turn compression on if a link has become thin. The weights become its first model, and the round reopens."""
        if self.compressed is None and fresh.compressed is not None and self.phase in ("idle", "open"):
            self.compressed = replace(fresh.compressed, first_model_is_seeded=False)
            if self.phase == "open":
                self.round_log.round -= 1
            self.phase = "starting"
            if self.compressed.chooser is not None:
                self.compressed.chooser.closed_round = self.round

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        skipped_evaluations = self.round_log.skip_evaluations() if self.remote_evaluation else []
        if not self.channel.rebuilds_models or self.phase == "starting":
            return [*skipped_evaluations, *super().stop(reason, roster, now)]
        self.phase = "stopping"
        self.round_log.over = False
        return [*skipped_evaluations, *(self._rebuild_weights() or self.round_log.finish(self.model))]

    def state_for_replica(self) -> Self | None:
        """Return the state without the models that the channel can rebuild, or None to replicate the full state.

        The job's final weights are always kept.
        """
        if (replica := super().state_for_replica()) is None:
            return None
        weights = self.model if self.round_log.record(self.round_log.rounds) else None
        return replace(replica, weights=weights, strategy_state=self.strategy_state if self.custom_strategy else {})

    def _rebuild_weights(self) -> list[Command]:
        self.weights, rebuild_ops = self.channel.rebuild(self.weights, ",".join(self.plan.layers))
        return rebuild_ops

    @property
    def _evaluates_before_checkpoint(self) -> bool:
        """Whether the evaluation op must come before SaveCheckpoint in the list of commands.

        Commands that follow it are stored in the checkpoint, so the op would pull the weights into a replica that
        should have none. The price is that `_ops_after_restore` must start the evaluation again.
        """
        return self.channel.rebuilds_models and self.remote_evaluation is None

    def _ops_after_restore(self, label: int) -> list[Command]:
        """Return the ops to run after the checkpoint of round `label` has been restored."""
        evaluates = (
            self._evaluates_before_checkpoint
            and self.round_log.is_evaluated_centrally(label)
            and self.round_log.awaits_evaluation(label)
        )
        rebuild_ops = self._rebuild_weights()
        return [*rebuild_ops, evaluation_op(label, self.model)] if evaluates else rebuild_ops

    def status_note(self) -> str:
        live = self.trainers.live
        backoff_note = self.trainers.backoff.status_note(
            live, self.strikes.node_by_task, self.stragglers, self._may_accept_late
        )
        return join_notes(
            self.strikes.status_note(),
            self.channel.status_note(live.values()),
            too_few_updates_note(self.aggregation, self.last_underfilled_round),
            self.remote_evaluation.status_note if self.remote_evaluation else "",
            backoff_note,
        )

    @property
    def _may_accept_late(self) -> bool:
        """Whether the job could set `late: accept`. That needs updates that are summed as they arrive.

        The methods that subclass this server are left out, and so are jobs whose number of local steps varies.
        """
        return (
            type(self) is Server
            and self.aggregation.sums_updates_on_arrival
            and self.hooks.steps is UNSET
            and self.channel.takes_late_updates
        )

    def progress(self) -> int:
        return self.round_log.displayed_round

    # -- trainers come and go ----------------------------------------------------------

    def _set_roster(self, roster: tuple[Peer, ...]) -> None:
        """Replace the live trainers with those in `roster`, the list of the job's live tasks."""
        live = [peer for peer in roster if peer.role == "trainer"]
        for slot in self.trainers.task_by_slot.keys() - {peer.slot for peer in live}:
            self._drop_trainer(slot)
        self.trainers.live = {}
        self.hooks.set_roster(live)
        for peer in live:
            self._admit_trainer(peer)

    def _on_trainer_joined(self, peer: Peer, now: float) -> list[Command]:
        self.trainers.backoff.on_joined(peer)
        if not self._admit_trainer(peer):
            return []
        if self.phase == "idle":
            return self._open_round(now)
        if peer.task not in self.trainers.called:
            return self._close_if_ready(now)  # the round may need a substitute
        if self.phase != "open" or peer.slot in self.received_slots[self.round]:
            return []
        had_error = self.tally.errors_by_slot.pop(peer.slot, None) is not None
        needs_call = had_error or not self._is_still_working(peer)
        return [self._call_trainer(peer.task, peer.slot)] if needs_call else []

    def _on_trainer_left(self, peer: Peer, now: float) -> list[Command]:
        if self.phase == "open" and peer.task in self.trainers.called and not self._has_answered(peer.slot):
            self.trainers.backoff.record_miss(peer.task, now, self.stragglers.max_lateness)
            # This pair identifies one run of the task, so it changes if the trainer restarts.
            self.tally.interrupted[peer.task] = (peer.since, peer.incarnation)
        self.trainers.backoff.on_left(peer)
        self._drop_trainer(peer.slot)
        return self._close_if_ready(now)

    def _drop_trainer(self, slot: int) -> None:
        self._forget_deferred_update(slot)
        self.trainers.remove(slot)

    def _is_still_working(self, peer: Peer) -> bool:
        """Whether a trainer that has reconnected still works on its call. A second call would send the model again.

        If the channel defers updates, the answer is always no: the trainer may have reported that it is ready while the
        server did not consider it live.
        """
        if self.channel.defers_updates:
            return False
        return self.tally.interrupted.pop(peer.task, None) == (peer.since, peer.incarnation)

    def _admit_trainer(self, peer: Peer) -> bool:
        """Let a trainer take part unless its node is excluded from the job, and return whether it was admitted."""
        self._forget_deferred_update(peer.slot)
        self.trainers.task_by_slot[peer.slot] = peer.task
        if admitted := self.strikes.add_peer(peer):
            self.trainers.admit(peer, self.round)
            self.channel.add_peer(peer)
        else:
            self.trainers.remove(peer.slot)
        return admitted

    # -- a round opens -----------------------------------------------------------------

    def _open_round(self, now: float) -> list[Command]:
        """Open the next round, or wait for trainers. The round after the last one only evaluates the result."""
        self.waiting_since = now
        if not self.trainers.live:
            self.phase = "idle"
            return []
        self.phase = "open"
        self.round_log.open()
        self.tally = RoundTally()
        self.received_slots[self.round] = {}
        rounds_to_keep = self.stragglers.late_rounds if self.stragglers.late == "accept" else 1
        self.received_slots = {
            round_number: slots
            for round_number, slots in self.received_slots.items()
            if round_number >= self.round - rounds_to_keep
        }
        self.trainers.backoff.open_round(self.round, now)
        calls = self.trainers.open_round(self._round_call(), self.channel, self.round - rounds_to_keep)
        self.closing_policy.open(now, len(self.trainers.live), len(self.trainers.called))
        return [*calls, *self._timer_commands()]

    def _round_call(self) -> RoundCall:
        assert self.weights is not None
        should_evaluate = self.round_log.evaluation.where == "federated" and self.round_log.is_evaluated(self.round - 1)
        return RoundCall(
            self.round,
            self.weights,
            train=self.round <= self.round_log.rounds,
            evaluate=should_evaluate,
            branch=self.branch,
            steps=self.hooks.steps,
        )

    def _call_trainer(self, task: str, slot: int) -> Command:
        return self.channel.call(task, slot, self.trainers.call_for(slot, self._round_call()))

    def _repeat_call(self, task: str) -> list[Command]:
        """Let the channel call a trainer again that has no usable call of the open round."""
        slot = self.trainers.called.get(task)
        if self.phase != "open" or slot is None or self._has_answered(slot):
            return []
        return self.channel.repeat_call(task, slot, self.trainers.call_for(slot, self._round_call()))

    def _timer_commands(self) -> list[Command]:
        has_early_update = any(update.round <= self.round for update in self.early_updates)
        at_once = self.closing_policy.opened_at if has_early_update else None  # for `_process_early_updates`
        return timer_commands(*self.closing_policy.wake_times(), at_once)

    # -- updates come ------------------------------------------------------------------

    def _sender_owns_slot(self, sender: str, slots: Slots) -> bool:
        """Whether the sender answers for its own slot and is not excluded. It passes even if it has just left."""
        return (
            len(slots) == 1
            and self.trainers.task_by_slot.get(slots.members[0]) == sender
            and not self.strikes.is_excluded(sender)
        )

    def _receive_update(self, update: Update, now: float) -> list[Command]:
        slot = update.slots.members[0]
        task = self.trainers.task_by_slot[slot]
        is_late = update.round < self.round or self.phase != "open"
        if self.channel.defers_updates and task not in self.trainers.live:
            return [LATE_UPDATE]
        # The weights stay on the trainer, so only the number of examples can be checked.
        if self.channel.defers_updates and self._must_have_weights(update) and (reason := self._refusal_reason(update)):
            return self._refuse_update(slot, reason, update.round, now)
        # The round may have been waiting for this straggler (see `_expects_late_update`).
        was_expected = is_late and self.trainers.backoff.record_late_arrival(task, update.round, now)
        commands = self._process_update(update, now)
        return [*commands, *self._close_if_ready(now)] if was_expected else commands

    def _process_update(self, update: Update, now: float) -> list[Command]:
        """Store, drop, refuse or count an update, and close the round if it is then complete."""
        round_number = update.round
        slot = update.slots.members[0]
        self.channel.record_update_id(slot, update_id_of(update))
        if round_number > self.round:
            return self._store_early_update(update)
        # The update is too old, or was requested before a crash from a slot that is not chosen now.
        if round_number not in self.received_slots or not self.trainers.is_chosen(slot, round_number):
            return [LATE_UPDATE]
        # The update was trained from weights that the server lost in a crash.
        if round_number == self.round and not self.channel.is_current(update, self.branch, self.phase == "open"):
            return [LATE_UPDATE, *self._repeat_call(self.trainers.task_by_slot[slot])]
        received_slots = self.received_slots[round_number]
        if slot in received_slots:
            return [REPEATED_UPDATE]
        if self.trainers.check_garbled(slot, round_number, self.round):
            if round_number == self.round:
                self.tally.errors_by_slot[slot] = "its update was garbled on the link"
            return [TROUBLED_UPDATE, *self._close_if_ready(now)]
        if self._should_drop_as_late(update):
            return [LATE_UPDATE]
        must_have_weights = self._must_have_weights(update)
        if must_have_weights and (reason := self._refusal_reason(update)):
            return self._refuse_update(slot, reason, round_number, now)
        received_slots[slot] = True
        if round_number < self.round or self.phase != "open":
            self.closing_policy.record_arrival(now, self.round - round_number)
            may_reopen = self.phase == "averaging" and round_number == self.round
            if (self.stragglers.late == "accept" or may_reopen) and update.weights is not None:
                self.late_updates.append(update)
            return [LATE_UPDATE]
        self.closing_policy.record_arrival(now)
        self._record_arrival(update, now - self.closing_policy.opened_at)
        self.tally.errors_by_slot.pop(slot, None)
        self.tally.updates.append(ReceivedUpdate(update.slots, update.examples, update.metrics, update.evaluation))
        if update.weights is None or not must_have_weights:
            return self._close_if_ready(now)
        late_ops = self._add_late_updates()
        add_op = self._add_update_op(update, update.examples, len(self.tally.updates) - 1)
        return [*late_ops, *self.tally.batches.add(add_op, len(self.trainers.called)), *self._close_if_ready(now)]

    def _refusal_reason(self, update: Update) -> str | None:
        """Return a reason to refuse an update that needs no look at its tensors, or None if there is none."""
        if update.weights is None and not self.channel.defers_updates:
            return "it has no weights"
        return self.strikes.example_count_error(self.trainers.task_by_slot[update.slots.members[0]], update.examples)

    def _should_drop_as_late(self, update: Update) -> bool:
        """Whether to drop the update as late for a method-specific reason. Subclasses override this."""
        return False

    def _must_have_weights(self, update: Update) -> bool:
        """Whether the update answers a call to train, as opposed to one that only evaluates."""
        return update.round <= self.round_log.rounds

    def _record_arrival(self, update: Update, seconds: float) -> None:
        """Record that an update for the open round arrived `seconds` after the round opened."""
        self.trainers.record_arrival(update, seconds)
        if isinstance(update.weights, Blob):
            self.hooks.record_model_size(update.weights.size)
        self.channel.record_arrival(update.slots.members[0], seconds, update.weights, update.metrics)

    def _store_early_update(self, update: Update) -> list[Command]:
        others = [other for other in self.early_updates if (other.round, other.slots) != (update.round, update.slots)]
        # There is no need to keep it if the trainer will answer the repeated call with the same update.
        if update.round > self.round + MAX_ROUNDS_AHEAD or self.channel.repeats_updates:
            return [LATE_UPDATE]
        self.early_updates = [*others, update]
        return []

    def _process_early_updates(self, now: float) -> list[Command]:
        """Process the stored updates whose round is now open.

        This runs in a later step than the one that opens the round, so that this step's checkpoint holds no partial
        sum.
        """
        if self.phase != "open":
            return []
        ready = [update for update in self.early_updates if update.round <= self.round]
        self.early_updates = [update for update in self.early_updates if update.round > self.round]
        return [command for update in ready for command in self._receive_update(update, now)]

    def _add_update_op(self, update: Update, weight: float, index: int) -> RunOp:
        """Return the op that checks an update and adds it to the round.

        `index` is the update's position in `tally.updates`, or -s for an update that is s rounds late.
        """
        assert self.weights is not None
        assert update.weights is not None
        self.tally.sum = Handle(f"sum{self.round}")
        slot = update.slots.members[0]
        target_handle = (
            self.tally.sum if self.aggregation.sums_updates_on_arrival else Handle(f"update{self.round}-{index}")
        )
        if (update_id := update_id_of(update)) is not None:
            self.tally.update_ids[slot, update.round] = update_id
        tag = ("added", self.round, index, slot)
        add_op, model = self.channel.add_update_op(
            self.aggregation,
            (update.weights, weight),
            self.weights,
            target_handle,
            tag,
            self.channel.base_model_of(update),
        )
        if index >= 0:
            self.tally.updates[index].weights = model
        return add_op

    def _add_late_updates(self) -> list[Command]:
        """Return the ops that add the waiting late updates, weighted down by their staleness.

        They wait for the round's first on-time update, because the sum must still be empty when the checkpoint is
        saved.
        """
        late_updates, self.late_updates = self.late_updates, []
        ops: list[Command] = []
        for update in late_updates:
            if (age := self.round - update.round) <= self.stragglers.late_rounds:
                self.tally.max_staleness = max(self.tally.max_staleness, age)
                self.tally.late_updates.append((update.round, update.slots.members, update.branch))
                ops.append(
                    self._add_update_op(update, stale_weight(update.examples, age, self.stragglers.staleness), -age)
                )
        return ops

    def _on_add_failed(self, round_number: int, index: int, slot: int, reason: str, now: float) -> list[Command]:
        """Refuse an update that its op has rejected. A negative `index` says how many rounds late it was."""
        if round_number == self.round and index < 0:
            refused = (round_number + index, (slot,))
            self.tally.late_updates = [key for key in self.tally.late_updates if key[:2] != refused]
        elif round_number == self.round:
            self.tally.updates[index].refusal_reason = reason
            self.tally.updates[index].weights = None
            self.received_slots[round_number].pop(slot, None)
        return self._refuse_update(slot, reason, round_number + min(index, 0), now)

    def _refuse_update(self, slot: int, reason: str, round_number: int, now: float) -> list[Command]:
        """Record a refused update. After too many of them, neither this round nor a later one waits for its node."""
        if self.strikes.record_refusal(self.trainers.task_by_slot[slot], reason):
            self.trainers.remove(slot)
        if round_number == self.round:
            self.tally.errors_by_slot[slot] = f"its update was refused: {reason}"
            self.tally.refused_slots.append(slot)
        return [BAD_UPDATE, *self._close_if_ready(now)]

    # -- a round closes ----------------------------------------------------------------

    def _has_answered(self, slot: int) -> bool:
        return slot in self.received_slots[self.round] or slot in self.tally.errors_by_slot

    def _all_answered(self) -> bool:
        return all(self._has_answered(slot) for slot in self.trainers.called.values())

    def _close_if_ready(self, now: float) -> list[Command]:
        """Start aggregating if the open round may close. Otherwise call more trainers, fail the job, or wait."""
        if self.phase != "open" or self.trainers.awaits_grant:
            return []
        if self._has_too_few_updates():
            return self._call_more_trainers() if self._all_answered() else []
        received_count = len(self.received_slots[self.round])
        called_count = len(self.trainers.called)
        all_answered = received_count + len(self.tally.errors_by_slot) >= called_count and self._all_answered()
        # No update has come, and at least one trainer has reported an error instead of sending a refused update.
        no_trainer_can_continue = (
            all_answered
            and not received_count
            and any(slot not in self.tally.refused_slots for slot in self.trainers.called.values())
        )
        # Stragglers in backoff are not called, but they are counted, so that a backoff does not lower the quorum.
        member_count = called_count + len(self.trainers.backed_off)
        needs_backed_off = all_answered and 0 < received_count < self.closing_policy.required_updates(member_count)
        if needs_backed_off and (calls := self.trainers.call_backed_off(self._round_call(), self.channel)):
            return [*calls, *self._timer_commands()]
        awaits_nobody = all_answered and not self._expects_late_update(received_count, member_count)
        decision = self.closing_policy.decide(now, received_count, member_count, awaits_nobody)
        # A round also closes, even without updates, if the radio link has let no node send or has garbled updates.
        # Additions that are still pending must finish first.
        if decision != "open" or (all_answered and self.trainers.is_blocked_by_link(no_trainer_can_continue)):
            return self.tally.batches.flush() if self.tally.batches.is_busy else self._start_aggregation(now)
        if all_answered and not received_count and (calls := self.trainers.call_more(self._round_call(), self.channel)):
            return [*calls, *self._timer_commands()]
        if no_trainer_can_continue:
            return self.round_log.fail(f"no trainer can continue in round {self.round}: {self.tally.first_error}")
        return self._timer_commands()

    def _expects_late_update(self, received_count: int, member_count: int) -> bool:
        """Whether to wait until the deadline for a straggler's update, which faster rounds would make too stale."""
        has_quorum = self.closing_policy.has_quorum(received_count, member_count)
        has_deadline = self.stragglers.deadline_s is not None or has_quorum
        oldest_round = self.round + 1 - self.stragglers.max_lateness
        return has_deadline and self.trainers.backoff.expects_late_update(self.trainers.live, oldest_round)

    def _start_aggregation(self, now: float) -> list[Command]:
        self.closing_policy.close()
        is_training_round = self.round <= self.round_log.rounds
        ready_trainers = (
            (self.trainers.task_by_slot[received.slot], received.slot, received.examples if is_training_round else 0)
            for received in self.tally.updates
        )
        if requests := self.channel.collect(self.round, ready_trainers, now):
            self.phase = "averaging"
            return requests
        if not is_training_round:
            return self._on_evaluated(self.round_log.rounds, self._federated_metrics())
        self.phase = "averaging"
        assert self.weights is not None
        if self._is_empty_round():
            return self._on_aggregated({"weights": self.weights, **self.strategy_state}, now)
        updates = [
            (received.weights, {received.slot: received.examples})
            for received in self.tally.accepted_updates()
            if received.weights is not None
        ]
        return [*self.hooks.before_merge(self.round, self.weights, updates), *self._aggregation_ops()]

    def _reopen_round(self, now: float) -> list[Command]:
        """Reopen a round in which every update was refused. Updates that arrived meanwhile are then on time."""
        self.phase = "open"
        self.tally.sum = None
        self.received_slots[self.round] = {}
        arrived_meanwhile = [update for update in self.late_updates if update.round == self.round]
        self.late_updates = [update for update in self.late_updates if update.round != self.round]
        return [
            Cancel(("weights", self.round)),
            *(command for update in arrived_meanwhile for command in self._receive_update(update, now)),
            *self._close_if_ready(now),
        ]

    def _is_empty_round(self) -> bool:
        """Whether the round closes with the weights that it began with."""
        return (
            not self.tally.accepted_updates()
            and not self.tally.late_updates
            and self.trainers.is_blocked_by_link(has_stuck_trainer=False)
        )

    def _aggregation_ops(self) -> list[Command]:
        """Return the ops that compute the next weights. The op that yields them has the tag ("weights", round)."""
        if self.strategy is None:
            return [self._mean_op()]
        mean_op, strategy_op = self._mean_and_strategy_ops(self.strategy)
        return [mean_op] if self.custom_strategy else [mean_op, strategy_op]

    def _custom_strategy_op(self, strategy: ServerStrategy, examples: float | None) -> RunOp:
        """Return the op of the user's strategy.

        It runs only after the mean, when it is known which updates were refused.
        """
        _, strategy_op = self._mean_and_strategy_ops(strategy, examples)
        return strategy_op

    def _mean_op(self) -> RunOp:
        assert self.weights is not None
        models = [
            (received.weights, received.examples)
            for received in self.tally.accepted_updates()
            if received.weights is not None
        ]
        return self.channel.merge_op(
            self.aggregation, models, self.weights, self.tally.sum, ("weights", self.round), self.round
        )

    def _mean_and_strategy_ops(self, strategy: ServerStrategy, examples: float | None = None) -> list[RunOp]:
        assert self.weights is not None
        examples = examples or sum(received.examples for received in self.tally.accepted_updates())
        return strategy.chain_after_mean(
            self._mean_op(), self.weights, self.round, self.tally.included_slots(), examples
        )

    def _on_aggregated(self, refs: dict[str, Ref], now: float) -> list[Command]:
        self.weights = refs["weights"]
        self.strategy_state = {name: ref for name, ref in refs.items() if name != "weights"} if self.strategy else {}
        missed_slots = [slot for slot in self.trainers.called.values() if not self._has_answered(slot)]
        metric_commands = self.channel.adapt_codecs(
            self.round, self.tally.mean_loss(), self.trainers.live.values(), missed_slots
        )
        # If the channel needs ops to compress the weights, the round closes once they have finished.
        commands = self.channel.publish(self.weights, self.round) or self._close_round(now)
        return [*commands, *metric_commands]

    def _close_round(self, now: float) -> list[Command]:
        """Close the round whose weights are ready, save a checkpoint, and open the next round or finish the job."""
        if self.stragglers.late != "accept":
            self.late_updates = []
        self.tally.sum = None
        record = self._account_for_round(now)
        round_number = self.round
        round_log = self.round_log
        # With federated evaluation, this round's trainers have evaluated the previous round's weights.
        previous_round_closes: list[Command] = []
        if not self.remote_evaluation:
            evaluation_commands = round_log.record_evaluation(round_number - 1, self._federated_metrics())
            previous_round_closes = [command for command in evaluation_commands if isinstance(command, CloseRound)]
        commands: list[Command] = [
            *previous_round_closes,
            *round_log.close(
                self._extend_record(record), rate=round_log.is_evaluated(round_number), weights=self.model
            ),
            SaveCheckpoint(round_number),
            *report_loss(record.numbers),
            ReportMetric("staleness_rounds", float(self.tally.max_staleness)),
        ]
        if not round_log.awaits_evaluation(round_number):
            return commands + (round_log.finish(self.model) if round_log.is_last_round else self._open_round(now))
        if round_log.evaluation.where == "federated":
            return commands + self._open_round(now)
        if round_log.is_last_round:
            self.phase = "rating"
        else:  # the evaluation overlaps the next round
            commands += self._open_round(now)
        evaluation = evaluation_op(round_number, self.model)
        return [evaluation, *commands] if self._evaluates_before_checkpoint else [*commands, evaluation]

    def _account_for_round(self, now: float) -> RoundRecord:
        """Tell the sampler, the channel and the hooks which updates have counted, and return the round's record."""
        accepted = self.tally.accepted_updates()
        self.trainers.record_counted(received.slot for received in accepted)
        self._record_attendance({received.slot for received in accepted}, now)
        for received in accepted:
            received.weights = None
        update_keys = [
            *self.tally.late_updates,
            *((self.round, received.slots.members, self.branch) for received in accepted),
        ]
        self.branch = next_branch(self.branch, update_keys)
        counted_updates = (
            (slot, update_round, self.tally.update_ids.get((slot, update_round)))
            for update_round, (slot,), _ in update_keys
        )
        self.channel.close_round(self.round, counted_updates)
        reports = [(received.examples, received.metrics) for received in accepted]
        training_metrics = mean_metrics(reports) if self.loss_is_optional else {"loss": self.tally.mean_loss()}
        metrics = training_metrics | self.channel.round_metrics
        round_s = now - self.closing_policy.opened_at
        metrics |= self.hooks.close_round(training_metrics | pacing_metrics(reports), round_s, now, len(accepted))
        if self.hooks.steps is not UNSET:  # a round that is closed again may choose other steps
            self.branch = next_branch(f"{self.branch}/{self.hooks.steps}", ())
        if not accepted and self.trainers.is_blocked_by_link(has_stuck_trainer=False):
            metrics.pop("loss", None)
        slots = Slots.of(*self.tally.included_slots())
        examples = sum(received.examples for received in accepted)
        unchosen, codecs = self.trainers.unchosen_bits(slots), self.channel.take_codec_changes(self.round)
        return RoundRecord(self.round, now, len(accepted), examples, metrics, slots.bits(), unchosen, codecs=codecs)

    def _record_attendance(self, counted_slots: set[int], now: float) -> None:
        """Tell the straggler backoff which trainers missed the closing round and which are in its model."""
        backoff = self.trainers.backoff
        for task, slot in self.trainers.called.items():
            if slot not in counted_slots and slot not in self.tally.errors_by_slot:
                backoff.record_miss(task, now, self.stragglers.max_lateness)
        for slot in counted_slots:
            backoff.forget(self.trainers.task_by_slot[slot])
        for _, (slot,), _ in self.tally.late_updates:
            backoff.record_late_count(self.trainers.task_by_slot[slot])

    def _extend_record(self, record: RoundRecord) -> RoundRecord:
        """Return the record of the closing round. Subclasses override this to add to it."""
        return record

    def _federated_metrics(self) -> Metrics:
        """Combine the trainers' evaluations into metrics for all held-out rows."""
        evaluations = {received.slot: received.evaluation for received in self.tally.accepted_updates()}
        if self.adaptation is not UNSET and self.round > self.round_log.rounds:
            return adaptation_metrics(self.adaptation, evaluations)
        return self.channel.federated_evaluation(evaluations, self.round_log.metrics)

    def _on_evaluated(self, round_number: int, metrics: Metrics) -> list[Command]:
        commands = self.round_log.record_evaluation(round_number, metrics)
        if not commands or round_number < self.round_log.rounds:
            return commands
        return [*commands, *self.round_log.finish(self.model)]

    # -- updates that the trainers hold back until the channel collects them -----------

    def _has_too_few_updates(self) -> bool:
        return self.phase == "open" and len(self.tally.updates) < self.channel.min_updates

    def _call_more_trainers(self) -> list[Command]:
        """Call more trainers, or fail the job, after all called ones have answered and too few have an update."""
        usable_count = len(self.trainers.task_by_slot) - len(self.tally.errors_by_slot)
        if self.tally.errors_by_slot and usable_count < self.channel.min_updates:
            return self.round_log.fail(f"round {self.round} has too few {TOO_FEW_SUBJECT}: {self.tally.first_error}")
        return self.trainers.call_more(self._round_call(), self.channel)

    def _forget_deferred_update(self, slot: int) -> None:
        """Forget the update that a trainer held back, which is lost because the trainer has left or restarted."""
        if not self.channel.defers_updates or self.phase != "open":
            return
        if self.received_slots[self.round].pop(slot, False):
            self.tally.updates = [received for received in self.tally.updates if received.slot != slot]

    def _reopen_without(self, dropped: dict[str, str], now: float) -> list[Command]:
        """Reopen the round without the updates of the trainers that have dropped out."""
        self.phase = "open"
        self.received_slots[self.round] = {received.slot: True for received in self.tally.updates}
        for slot, task in self.trainers.task_by_slot.items():
            if task in dropped or task not in self.trainers.live:
                self._forget_deferred_update(slot)
            if reason := dropped.get(task):
                self.tally.errors_by_slot[slot] = reason
        calls = [
            self._call_trainer(task, slot)
            for task, slot in self.trainers.called.items()
            if not self._has_answered(slot)
        ]
        return [*calls, *self._close_if_ready(now)]

    def _on_secure_sum(self, result: SumUnmasked, now: float) -> list[Command]:
        """Continue the round with the unmasked mean. The summed metrics stand in for those of each trainer."""
        assert self.weights is not None
        task_by_slot = self.trainers.task_by_slot
        member_tasks = set(result.members)
        self.tally.errors_by_slot |= {
            slot: result.declined[task] for slot, task in task_by_slot.items() if task in result.declined
        }
        self.tally.updates = [
            replace(received, metrics=result.metrics.training)
            for received in self.tally.updates
            if task_by_slot[received.slot] in member_tasks
        ]
        if result.weights is None:
            return self._on_evaluated(self.round_log.rounds, self._federated_metrics())
        if self.strategy is None:
            return self._on_aggregated({"weights": result.weights}, now)
        examples = sum(received.examples for received in self.tally.updates)
        return [
            self.strategy.step_op(
                self.weights, result.weights, ("weights", self.round), self.round, len(self.tally.updates), examples
            )
        ]


_OP_DESCRIPTIONS = {
    "init": "creating the initial weights",
    "granted": "asking the link",
    "weights": "averaging",
    "mean": "averaging",
    **CHANNEL_OPS,
    "rated": "the evaluation",
    "valued": "computing the contributions",
}
