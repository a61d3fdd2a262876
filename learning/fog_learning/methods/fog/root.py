"""The server at the top of fog learning's tree of clusters, which turns the tree's mean into the next global model.

`method.py` describes the protocol and its ops.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Finish,
    Handle,
    Joined,
    Left,
    Metrics,
    Nearby,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    Restored,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Started,
    TimerFired,
    TreeChanged,
    Waiting,
)
from fog_learning.compression.channel import SERVER_OP_DESCRIPTIONS, CompressedServerChannel
from fog_learning.core.evaluation.evaluation_sums import round_evaluation
from fog_learning.core.round_log import RoundLog
from fog_learning.core.round_settings import START_LOSS
from fog_learning.methods.fog.plan import BlockSchedule, Plan
from fog_learning.methods.fog.root_channel import PLAIN_ROOT_CHANNEL, CompressedRootChannel, RootChannel, SenderTable
from fog_learning.protocols.evaluator.remote import RemoteEvaluation, evaluated_remotely
from fog_learning.protocols.rounds.contributions import ContributionEstimator
from fog_learning.protocols.rounds.first_weights import FirstWeightsRequest, asks_first_weights
from fog_learning.protocols.rounds.hooks import RoundHooks
from fog_learning.protocols.rounds.local_steps import TRAINING_S, StepChooser
from fog_learning.protocols.rounds.op_inputs import evaluation_op, present_refs
from fog_learning.protocols.rounds.reports import join_notes
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.protocols.rounds.timers import MultiTimerMachine
from fog_learning.protocols.rounds.train_metrics import report_loss
from fog_learning.protocols.tree.evaluation import EvaluationMode
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.messages import ClusterResult, HeadBoundMessage, MemberUpdate
from fog_learning.protocols.tree.round_call import Cohort
from fog_learning.strategies.commands import ServerStrategy


class Root(MultiTimerMachine, kw_only=True):
    """The state machine at the top of the tree, which heads the top cluster and makes each round final.

    It holds the global model, the log of rounds, and a ClusterHead that runs each round with the members.

    Phases:

    - `starting`: The initial weights are being created.
    - `idle`: The cluster has no members. A round opens when one joins.
    - `running`: The head runs the round until it has the mean of the tree. If the sampled trainers cannot produce one,
      the root samples more and calls the round again.
    - `valuing`: An op estimates each update's contribution, if the job asks for that.
    - `stepping`: The server optimiser or strategy makes the next model from the mean, if the job has one.
    - `coding`: The channel encodes the change of the model, if the job uses compression.
    - `rating`: The last round has closed, and the root waits for the outstanding evaluations before it finishes.
    - `stopping`: The job was stopped early, and ops assemble a full model as its result.

    After `running` and the three optional phases that follow it, the root closes the round, saves a checkpoint, and
    opens the next. The checkpoint comes before the next round's calls. A central evaluation (the op tag "rated") may
    overlap the next round. With federated evaluation, each round evaluates the model of the one before, and an extra
    round evaluates the result.

    After a crash, the root resumes from its checkpoint and calls the open round again under a newer *lineage* (a tuple
    of counters that each call carries and each answer echoes), so that answers to its earlier instance do not count. If
    it resumes from a replica without models, it first rebuilds them.

    With `method.deep`, most rounds leave out the *deep blocks*, some named groups of the model's layers. Ops then take
    those blocks from the newest full model, as their input `own`.
    """

    plan: Plan
    block_schedule: BlockSchedule = field(name="blocks")
    round_log: RoundLog = field(name="ledger")
    """The record of the open round, and of the closed rounds that await their evaluation (`unrated`)."""
    task_id: str = field(name="me")
    head: ClusterHead
    sampler: ClientSampler | None = None
    """The client sampler, or None if all trainers take part in every round."""
    phase: Literal["starting", "idle", "running", "valuing", "stepping", "coding", "rating", "stopping"] = "starting"
    weights: Ref | None = None
    full_model: Ref | None = field(default=None, name="base")
    """With `method.deep`, the newest model that has all blocks. After a round that averaged all, it is `weights`."""
    waiting_since: float = field(default=0.0, name="since")
    remote_evaluation: RemoteEvaluation | None = field(default=None, name="remote")
    compressed: CompressedServerChannel | UnsetType = field(default=UNSET, name="coding")
    first_weights: FirstWeightsRequest | UnsetType = UNSET
    strategy: ServerStrategy | UnsetType = UNSET
    """The server optimiser or strategy. If it is UNSET, the mean of the tree is the next model."""
    senders: SenderTable | UnsetType = UNSET
    """The ids of the tasks that send compressed updates. With `compressed`, it is the stored state of `channel`."""
    step_chooser: StepChooser | UnsetType = field(default=UNSET, name="pace")
    contributions: ContributionEstimator | UnsetType = field(default=UNSET, name="valuation")
    """Together with `step_chooser`, the stored state of `hooks`."""
    tree_number: int | UnsetType = field(default=UNSET, name="tree")
    """The version of the tree, from the last TreeChanged event."""

    @property
    def channel(self) -> RootChannel:
        """The object that decides how models travel to the members: in full, or as compressed changes.

        Its part `server` keeps the root's side of the compression. The head sends the calls, and `head.intake` checks
        and sums the updates.
        """
        head_compression_state = self.head.intake.compressed
        if self.compressed and self.senders and head_compression_state:
            return CompressedRootChannel(self.compressed, self.senders, head_compression_state, self.head)
        return PLAIN_ROOT_CHANNEL

    @property
    def hooks(self) -> RoundHooks:
        """The optional work around a round: choosing the number of local steps, and estimating contributions."""
        return RoundHooks(self.step_chooser, self.contributions)

    @property
    def evaluates_federated(self) -> bool:
        """Whether the trainers evaluate the models on their held-out examples."""
        return self.round_log.evaluation.where == "federated"

    @property
    def result_weights(self) -> Ref:
        """The weights that are evaluated and become the job's result.

        With compression, trainers can evaluate only the reference model that they have rebuilt from the encoded
        changes.
        """
        assert self.weights is not None
        return self.channel.server.as_received(self.weights) if self.evaluates_federated else self.weights

    @asks_first_weights
    @evaluated_remotely
    def handle_event(self, event: Event, now: float) -> list[Command]:
        return [*self.channel.receive(event, now), *self._dispatch_event(event, now)]

    def _dispatch_event(self, event: Event, now: float) -> list[Command]:
        if self.round_log.over:  # the job has finished or failed
            return []
        if self.phase == "stopping":
            return self._handle_while_stopping(event)
        self.head.set_checkpoint_label(self.round_log.round - 1)
        if self.head.is_channel_event(event):
            if self.phase != "running":
                return []
            return self._after_head_step(self.head.handle_channel_event(event, now), now)
        self._track_membership(event)
        match event:
            case Started(roster):
                self.head.set_roster(roster, self._member_tasks(roster))
                self.waiting_since = now
                return [self.channel.server.first_model_op(("init",))]
            case Restored(label, roster):
                restore_commands = self._ops_after_restore(label)
                resume_commands = self.head.resume_after_restore(roster, self._member_tasks(roster), now)
                if self.phase == "idle":
                    return [*restore_commands, *self._open_round(now)]
                return [*restore_commands, *self._after_head_step(resume_commands, now)]
            case TreeChanged(tree_number, tasks) if tree_number != self.tree_number:
                self.tree_number = tree_number
                self.head.on_tree_changed(tasks, [peer for peer in tasks if self._is_member(peer)], now)
                self._advance_lineage()
                if self.phase == "running":
                    return self._call_members(now)
                if self.phase == "idle":
                    return self._open_round(now)
            case Nearby():  # only nodes that move get this list of the tasks in their range
                self.head.enable_mobility()
            case Joined(peer) if self._is_member(peer):
                join_commands = self.head.on_joined(peer, now)
                return self._open_round(now) if self.phase == "idle" else self._after_head_step(join_commands, now)
            case Left(peer, False) if self._is_member(peer):  # False: no new instance has replaced it yet
                return self._after_head_step(self.head.on_left(peer, now), now)
            case Joined():  # a stalled round may now be able to sample another trainer
                return self._after_head_step([], now)
            case Delivered(sender, message) if isinstance(message, HeadBoundMessage):
                return self._after_head_step(self._receive_message(sender, message, now), now)
            case OpCompleted(("init",), refs, metrics):
                self.weights = self.channel.server.on_first_model(refs, metrics)
                self.head.size_bytes = int(metrics.get("bytes", 0))
                self.full_model = self.weights if self.block_schedule.deep else None
                return [SaveCheckpoint(0), *self._open_round(now)]
            case OpCompleted(("rated", round_number), _, metrics):
                return self._on_evaluated(int(round_number), round_evaluation(metrics))
            case OpCompleted(("valued", _), _, metrics) if self.head.result is not None:
                self.hooks.on_contributions(metrics)
                return self._apply_strategy_or_publish(self.head.result, now)
            case OpCompleted(("stepped",), refs) if self.strategy and (result := self.head.result) is not None:
                self.head.result = replace(result, weights=self.strategy.apply_step_outputs(refs), member_models=UNSET)
                return self._publish_weights(self.head.result, now)
            case OpFailed(("stepped" | "valued", *_), reason):
                return self.round_log.fail(f"round {self.round_log.round}: {reason}")
            case OpCompleted((op_kind, *_)) if op_kind in SERVER_OP_DESCRIPTIONS:
                if (weights := self.channel.server.on_op_completed(event)) is not None and self.head.result is not None:
                    return self._close_round(replace(self.head.result, weights=weights), now)
            case OpFailed((op_kind, *_), reason) if op_kind in SERVER_OP_DESCRIPTIONS:
                return self.round_log.fail(
                    f"{SERVER_OP_DESCRIPTIONS[str(op_kind)]} failed in round {self.round_log.displayed_round}: {reason}"
                )
            case OpCompleted():
                return self._after_head_step(self.head.on_op_completed(event), now)
            case OpFailed(("init" | "rated" as op_kind, *_), reason):
                activity = "creating the initial weights" if op_kind == "init" else "the evaluation"
                return self.round_log.fail(f"{activity} failed: {reason}")
            case OpFailed():
                return self._after_head_step(self.head.on_op_failed(event, now), now)
            case TimerFired():
                return self._after_head_step(self.head.on_timer(now), now)
        return []

    def wake_times(self) -> tuple[float | None, ...]:
        return (self.head.wake_time(),) if self.phase == "running" else ()

    def status_note(self) -> str:
        return join_notes(
            self.head.status_note(),
            self.channel.status_note(),
            self.remote_evaluation.status_note if self.remote_evaluation else "",
        )

    def waiting(self, now: float) -> Waiting | None:
        if self.first_weights:
            return self.first_weights.waiting()
        if self.phase == "idle":
            return Waiting("nodes", 0, 1, (), self.waiting_since)
        if self.phase == "running":
            return self.head.waiting()
        return None if self.remote_evaluation is None else self.remote_evaluation.waiting(self.round_log)

    def progress(self) -> int:
        return self.round_log.displayed_round

    def _is_member(self, peer: Peer) -> bool:
        is_child = peer.parent == self.task_id and peer.role in ("aggregator", "trainer")
        return is_child or (peer.parent == "" and peer.role == "trainer")

    def _member_tasks(self, roster: tuple[Peer, ...]) -> tuple[str, ...]:
        """Return the task ids of the members, given the roster (all live tasks of the job)."""
        return tuple(peer.task for peer in roster if self._is_member(peer))

    def _track_membership(self, event: Event) -> None:
        """Tell the sampler, the hooks, the channel and `subtrees` which tasks are live, in any cluster.

        `subtrees` records which trainers are below each member.
        """
        match event:
            case Started(roster) | Restored(_, roster):
                if self.sampler is not None:
                    self.sampler.live = {}
                self.hooks.set_roster(roster)
                self._add_peers(roster)
            case Joined(peer):
                self._add_peers([peer])
            case Left(peer, False) if self.sampler is not None:
                self.sampler.remove(peer.slot)

    def _add_peers(self, peers: Sequence[Peer]) -> None:
        for peer in peers:
            self.head.intake.subtrees.add_peer(peer, self._is_member(peer))
        if self.sampler is not None:
            self.sampler.add_peers(peers)
        self.channel.add_peers(peers, filter(self._is_member, peers))

    def _receive_message(self, sender: str, message: HeadBoundMessage, now: float) -> list[Command]:
        is_first_answer = sender not in self.head.answers
        commands = self.head.receive_message(sender, message, now)
        if is_first_answer and sender in self.head.answers and isinstance(message, MemberUpdate):
            self.channel.record_arrival(sender, message, now)
        return commands

    def _open_round(self, now: float) -> list[Command]:
        self.waiting_since = now
        if not self.head.children:
            self.phase = "idle"
            return []
        self.phase = "running"
        round_number = self.round_log.open()
        if self.sampler is not None and round_number <= self.round_log.rounds:
            self.sampler.open_round(round_number)
        return self._call_members(now)

    def _advance_lineage(self) -> None:
        """Raise the lineage, so that answers to the calls so far no longer count.

        Its other two numbers rise when the root is placed anew (the view) or restarted (the incarnation).
        """
        view, incarnation, call_count = self.head.own_lineage
        self.head.own_lineage = (view, incarnation, call_count + 1)

    def _call_members(self, now: float) -> list[Command]:
        """Send the members the calls of the open round.

        A call may ask the trainers to evaluate its weights before they train ("first"), or instead of it ("only").
        """
        assert self.weights is not None
        round_number = self.round_log.round
        evaluate: EvaluationMode | UnsetType = UNSET
        if self.evaluates_federated and self.round_log.is_evaluated(round_number - 1):
            evaluate = "first"
        if round_number > self.round_log.rounds:
            cohort = Cohort()
            evaluate = "only"
        else:
            # The cohort is the members that take part, and `plan.clusters` is the fraction of the clusters that do.
            sampled_slots = None if self.sampler is None else self.sampler.chosen
            cohort = Cohort.from_slots(self.plan.clusters, sampled_slots, self.head.intake.subtrees)
            if self.sampler is not None:
                # Gains are the factors by which importance sampling scales the slots' updates.
                cohort = cohort.with_gains(self.sampler.gains, self.head.children)
        self.channel.open_round(cohort.chosen_slots)
        follows_full_round = self.block_schedule.last_full_round_before(round_number) == round_number - 1
        is_full_model = follows_full_round or evaluate == "only"
        self.head.call_state.steps = self.hooks.steps
        calls = self.head.open_round(
            round_number,
            root_round=round_number,
            parent_lineage=(),
            weights=self.weights,
            now=now,
            cohort=cohort,
            is_full_model=is_full_model,
            base=self.full_model,
            excluded_blocks=self.block_schedule.excluded_blocks(round_number),
            evaluate=evaluate,
        )
        # The round stalls at once if no chosen trainer has a live head.
        return self._after_head_step(calls, now)

    def _after_head_step(self, commands: list[Command], now: float) -> list[Command]:
        """Append to the head's `commands` whatever follows if its round has stalled, failed or produced a result."""
        result = self.head.result
        is_training_round = self.round_log.round <= self.round_log.rounds
        if (
            is_training_round
            and self.sampler is not None
            and (self.head.failure_reason or self.head.is_stalled())
            and self.sampler.choose_more()
        ):
            self._advance_lineage()
            return [*commands, *self._call_members(now)]
        if self.head.failure_reason:
            reason = f"no node can continue in round {self.round_log.displayed_round}: {self.head.failure_reason}"
            return [*commands, *self.round_log.fail(reason)]
        if result is None or self.phase != "running":
            return commands
        if not is_training_round:
            return [*commands, *self._record_federated_evaluation(), *self.round_log.finish(self.result_weights)]
        return commands + (self._contribution_ops(result) or self._apply_strategy_or_publish(result, now))

    def _contribution_ops(self, result: ClusterResult) -> list[Command]:
        """Return the op that estimates the contributions of the members' updates, if this round has one."""
        assert self.weights is not None
        member_models = result.member_models or ()
        rows_by_slot = self.head.intake.subtrees.rows_by_slot
        updates = [
            (model, {slot: rows_by_slot.get(slot, 1) for slot in member_input.slots})
            for model, member_input in member_models
        ]
        example_counts = [member_input.examples for _, member_input in member_models]
        if ops := self.hooks.before_merge(self.round_log.round, self.weights, updates, example_counts):
            self.phase = "valuing"
        return ops

    def _apply_strategy_or_publish(self, result: ClusterResult, now: float) -> list[Command]:
        return [self._strategy_op(self.strategy, result)] if self.strategy else self._publish_weights(result, now)

    def _strategy_op(self, strategy: ServerStrategy, result: ClusterResult) -> RunOp:
        """Return the op that makes the next weights from the tree's mean. Only single-slot updates name their slot."""
        assert self.weights is not None
        self.phase = "stepping"
        # The rule "each" gives the strategy every member's model, and not only their mean.
        member_models = (result.member_models or ()) if self.head.intake.aggregation.rule == "each" else ()
        models = [(model, float(member_input.examples)) for model, member_input in member_models]
        step_op = strategy.step_op(
            self.weights, result.weights, ("stepped",), self.round_log.round, len(result.slots), result.examples, models
        )
        slot_params = {
            f"slot{i}": member_input.slots.members[0]
            for i, (_, member_input) in enumerate(member_models)
            if len(member_input.slots) == 1
        }
        refs = step_op.refs if self._has_all_blocks else step_op.refs | present_refs(own=self.full_model)
        return replace(step_op, refs=refs, numbers={**step_op.numbers, **slot_params})

    def _publish_weights(self, result: ClusterResult, now: float) -> list[Command]:
        """Start encoding the new weights if the channel needs to, and otherwise close the round."""
        will_be_sent = not self.round_log.is_last_round or self.evaluates_federated
        loss = result.metrics.get("loss", 0.0)
        if will_be_sent and (ops := self.channel.publish(result.weights, self.round_log.round, loss)):
            self.phase = "coding"
            return ops
        return self._close_round(result, now)

    def _close_round(self, result: ClusterResult, now: float) -> list[Command]:
        self.head.result = None
        self.weights = result.weights
        round_number = self.round_log.round
        self.channel.close_round(round_number)
        if self.block_schedule.deep and self.block_schedule.is_full_round(round_number):
            self.full_model = self.weights
        record = self._round_record(result, now)
        round_log = self.round_log
        commands = self._record_federated_evaluation() if self.evaluates_federated else []
        evaluation_ops = [self._evaluation_op(round_number)] if round_log.is_evaluated_centrally(round_number) else []
        commands += round_log.close(
            record,
            rate=round_log.is_evaluated(round_number),  # whether the record awaits an evaluation
            weights=self.result_weights if self._has_all_blocks else None,
        )
        checkpoint: list[Command] = [SaveCheckpoint(round_number), *report_loss(result.metrics)]
        if round_log.is_last_round and not self.evaluates_federated:
            self.phase = "rating"
            return [*commands, *checkpoint, *(evaluation_ops or round_log.finish(self.weights))]
        if self._evaluates_before_checkpoint:
            return [*commands, *evaluation_ops, *checkpoint, *self._open_round(now)]
        # The evaluation overlaps the next round.
        return [*commands, *checkpoint, *self._open_round(now), *evaluation_ops]

    def _round_record(self, result: ClusterResult, now: float) -> RoundRecord:
        """Tell the sampler and the hooks how the round went, and return its record."""
        unchosen = b""  # a bitmap of the slots that the sampler left out
        if self.sampler is not None:
            self.sampler.record_round(self.head.intake.observations_for(result.slots))
            unchosen = self.sampler.unchosen().bits()
        metrics = {**result.metrics, "slots": float(len(result.slots)), **self.channel.server.round_metrics}
        self.hooks.record_model_size(self.head.size_bytes)
        metrics |= self.hooks.close_round(metrics, now - self.waiting_since, now, len(result.slots))
        # The training time and the loss of the first batch are for the hooks, and stay out of the job's history.
        metrics = {name: value for name, value in metrics.items() if name not in (TRAINING_S, START_LOSS)}
        # If only some clusters take part, name no slots, or the coordinator would report the others as missing.
        slots = result.slots.bits() if self.plan.clusters == 1.0 else b""
        codecs = self.channel.server.take_codec_changes(self.round_log.round)
        return RoundRecord(
            self.round_log.round, now, result.member_count, result.examples, metrics, slots, unchosen, codecs=codecs
        )

    @property
    def _has_all_blocks(self) -> bool:
        """Whether `weights` holds all blocks. Otherwise the deep blocks are in `full_model`."""
        return self.full_model in (None, self.weights)

    @property
    def _evaluates_before_checkpoint(self) -> bool:
        """Whether the evaluation op must precede the checkpoint.

        A checkpoint includes the inputs of the ops that follow it, so the weights would end up in a replica that is
        meant to leave them out.
        """
        return self.channel.server.rebuilds_models and self.remote_evaluation is None

    def _evaluation_op(self, round_number: int) -> RunOp:
        assert self.weights is not None
        return evaluation_op(round_number, self.weights, None if self._has_all_blocks else self.full_model)

    def _record_federated_evaluation(self) -> list[Command]:
        """Record the trainers' evaluation of the round before the one that has just ended."""
        sums = self.head.evaluation_sums()
        if sums is UNSET:
            return []
        return self.round_log.record_evaluation(self.round_log.round - 1, sums.round_metrics(self.round_log.metrics))

    def _on_evaluated(self, round_number: int, metrics: Metrics) -> list[Command]:
        commands = self.round_log.record_evaluation(round_number, metrics)
        if self.phase != "rating" or self.round_log.unrated:
            return commands
        assert self.weights is not None
        return [*commands, *self.round_log.finish(self.weights)]

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        """Finish the job early with the newest weights.

        If they lack the deep blocks, first complete them from the newest full model.
        """
        skipped_evaluations = self.round_log.skip_evaluations() if self.remote_evaluation else []
        if rebuild_ops := self._rebuild_weights():
            self.phase = "stopping"
            self.round_log.over = False
            return [*skipped_evaluations, *rebuild_ops]
        if self.weights is None:
            return [*skipped_evaluations, *super().stop(reason, roster, now)]
        if self.full_model is None or self._has_all_blocks:
            return [*skipped_evaluations, Finish({"weights": self.result_weights}, self.latest_metrics())]
        self.phase = "stopping"
        # The op `mean` takes missing blocks from `base`, so the mean of this one model is the completed model.
        running_sum = Handle("whole")
        add_op = RunOp(
            "accumulate", {"sum": running_sum, "add": self.weights}, ("summed",), {"n": 1}, {"sum": running_sum}
        )
        return [*skipped_evaluations, add_op, RunOp("mean", {"sum": running_sum, "base": self.full_model}, ("whole",))]

    def _handle_while_stopping(self, event: Event) -> list[Command]:
        match event:
            case OpCompleted(("whole",), refs):
                self.weights = refs["weights"]
                return self.round_log.finish(self.weights)
            case OpCompleted(("rebuilt",)):
                return self.round_log.finish(self.result_weights)
            case OpFailed(("summed" | "whole" | "rebuilt",), reason):
                return self.round_log.fail(f"putting the whole model together failed: {reason}")
        return []

    # -- the replica of a checkpoint, which may lack the models (ADR 40) ---------------------

    def state_for_replica(self) -> Self | None:
        """Return the state without the models that the channel can rebuild. Only the job's final weights are kept."""
        if not self.compressed:
            return None
        weights = self.weights if self.phase == "rating" else None
        strategy = self.strategy and self.strategy.for_small_replica()
        return replace(
            self,
            weights=weights,
            strategy=strategy,
            head=self.head.state_for_replica(),
            compressed=self.compressed.state_for_replica(),
        )

    def _rebuild_weights(self) -> list[Command]:
        """Return the op that rebuilds the models which a replica lacks. The root's own checkpoint needs none."""
        self.weights, ops = self.channel.rebuild(self.weights)
        if ops and self.phase == "running":
            self.head.call_state.weights = self.weights
        return ops

    def _ops_after_restore(self, label: int) -> list[Command]:
        """Return the ops to run after a restore: the rebuild, and an evaluation that preceded the checkpoint.

        `label` is the round after which the checkpoint was saved.
        """
        commands = self._rebuild_weights()
        is_due = (
            self._evaluates_before_checkpoint
            and self.round_log.is_evaluated_centrally(label)
            and self.round_log.awaits_evaluation(label)
        )
        if is_due and self.weights is not None and self.phase != "rating":
            commands.append(self._evaluation_op(label))
        return commands
