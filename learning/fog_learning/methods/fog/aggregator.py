"""The aggregator, an inner node of the tree in which fog learning (Hosseinalipour et al. 2020) averages models.

`method.py` describes the whole protocol.
"""

from __future__ import annotations

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    Metrics,
    Nearby,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    Restored,
    SaveCheckpoint,
    Send,
    Started,
    TimerFired,
    TreeChanged,
    Waiting,
)
from fog_common.wire.control.slots import Slots
from fog_learning.compression.messages import UpdateId
from fog_learning.methods.fog.aggregator_channel import AggregatorChannel, HeadResidual
from fog_learning.methods.fog.plan import BlockSchedule, Plan
from fog_learning.protocols.rounds.local_steps import TRAINING_S
from fog_learning.protocols.rounds.reports import BAD_UPDATE
from fog_learning.protocols.rounds.timers import MultiTimerMachine
from fog_learning.protocols.tree.channel import PLAIN_MEMBER_CHANNEL
from fog_learning.protocols.tree.compressed import CompressedMemberChannel
from fog_learning.protocols.tree.evaluation import EvaluationSums
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import (
    CONSENSUS_BOUND,
    Call,
    ClusterResult,
    HeadBoundMessage,
    MissingBlocksRequest,
)
from fog_learning.protocols.tree.round_call import Cohort


class Aggregator(MultiTimerMachine, kw_only=True):
    """The state machine of an inner node, which heads one cluster and is a member of its parent's cluster.

    For each call of its parent, it runs `period` rounds with its own members. These are its *sub-rounds*, and each
    starts from the result of the one before. It then encodes the last result if the link is compressed, saves a
    checkpoint, and answers.

    It works on one call at a time, `current_call`, and a newer call replaces it. If its cluster is empty or its round
    fails, it tells the parent with a NoUpdate. After a crash it answers a repeated call from its checkpoint, or runs
    the sub-rounds again.
    """

    plan: Plan
    block_schedule: BlockSchedule = field(name="blocks")
    """Says in which of the root's rounds the `deep` blocks (top-level parts of the model) are averaged too.

    In the other rounds, those blocks stay on the trainers. A *full* round or model has all blocks.
    """
    task_id: str = field(name="me")
    head: ClusterHead
    """The side that faces the children: it calls them and averages their updates."""
    member: ClusterMember
    """The side that faces the parent: it stores this cluster's result, as its *input* to the parent, and sends it."""
    newest_round: int = field(default=0, name="newest")
    current_call: Call | None = field(default=None, name="doing")
    full_model: Ref | None = field(default=None, name="base")
    """With `method.deep`, the newest model from the root that has all blocks."""
    full_model_round: int = field(default=-1, name="basis")
    """The root's round that produced `full_model`, or -1 if members that lack blocks cannot use that model."""
    awaits_full_model: bool = field(default=False, name="lacks")
    """Whether this node has asked for a full model and is waiting for it."""
    subrounds_done: int = field(default=0, name="block")
    """The number of finished sub-rounds of the current call."""
    period: int = 1
    """The number of sub-rounds for each call."""
    examples_by_slot: dict[int, int] = field(default_factory=dict, name="counts")
    """The examples of each slot in any sub-round so far. A slot may take part in one sub-round and miss another."""
    reported_empty: bool = field(default=False, name="deserted")
    """Whether the parent has been told that the cluster is empty."""
    checkpoint_label: int = field(default=0, name="saved")
    """The number of the newest checkpoint."""
    waiting_since: float = field(default=0.0, name="since")
    compressed: CompressedMemberChannel | UnsetType = field(default=UNSET, name="coding")
    """The state of the link to the parent, if that is compressed."""
    evaluation: EvaluationSums | UnsetType = UNSET
    """The evaluation of the parent's weights, which only the first sub-round makes."""
    residual: HeadResidual | UnsetType = UNSET
    """With a compressed link, the error feedback: what the codec has left out of earlier results."""
    summed_metrics: Metrics | UnsetType = field(default=UNSET, name="sums")
    """The running totals of the metrics that add up over sub-rounds."""

    @property
    def channel(self) -> AggregatorChannel | None:
        """The part that handles compressed models and updates, or None if they travel plain."""
        if self.compressed and self.residual:
            return AggregatorChannel(self.compressed, self.residual, self.head)
        return None

    def handle_event(self, event: Event, now: float) -> list[Command]:
        self.head.set_checkpoint_label(self.checkpoint_label + 1)
        match (self.channel or PLAIN_MEMBER_CHANNEL).receive(event, self.member, now):
            case Call() as call:
                return [*self.member.relay_call(call), *self._on_call(call, now)]
            case list() as commands:
                return commands
        commands = self._dispatch_event(event, now)
        # The head may have saved a checkpoint of its own.
        self.checkpoint_label = max(
            [self.checkpoint_label, *(command.label for command in commands if isinstance(command, SaveCheckpoint))]
        )
        return commands

    def _dispatch_event(self, event: Event, now: float) -> list[Command]:
        if self.head.is_channel_event(event):
            return self._after_head_step(self.head.handle_channel_event(event, now), now)
        if isinstance(event, Joined):
            # `subtrees` records below which member of this cluster each slot of the tree lies.
            self.head.intake.subtrees.add_peer(event.peer, event.peer.parent == self.task_id)
        match event:
            case Started(roster):
                self.waiting_since = now
                self.head.set_roster(roster, self._member_tasks(roster))
            case Restored(_, roster):
                self.member.update_parent(peer for peer in roster if peer.task == self.task_id)
                return self._after_head_step(
                    self.head.resume_after_restore(roster, self._member_tasks(roster), now), now
                )
            case TreeChanged(tree_number, tasks) if self.member.on_tree_changed(
                tree_number, (peer for peer in tasks if peer.task == self.task_id)
            ):
                self.current_call = None
                self.member.weights = None
                self.waiting_since = now
                self.head.on_tree_changed(tasks, [peer for peer in tasks if peer.parent == self.task_id], now)
            # A mobile node learns how long each other task is expected to stay in its range.
            case Nearby(seconds):
                self.member.contacts = seconds
                self.head.enable_mobility()
            case Joined(peer) if peer.parent == self.task_id:
                return self._after_head_step(self.head.on_joined(peer, now), now)
            # A trainer that has moved to another cluster may still hold key shares that secure aggregation needs.
            case Joined() if self.head.secure_sum and self.head.secure_sum.is_set_final:
                return self.head.handle_channel_event(event, now)
            # An orderly departure is ignored, because a Joined event follows for the new instance.
            case Left(peer, in_order=False) if peer.parent == self.task_id:
                return self._after_head_step(self.head.on_left(peer, now), now)
            case Delivered(sender, message) if isinstance(message, HeadBoundMessage):
                return self._after_head_step(self.head.receive_message(sender, message, now), now)
            case Delivered(sender, message) if not self.member.accepts_from(sender, message):
                return [BAD_UPDATE]
            case Delivered(sender, message):
                return self.member.receive_message(sender, message, now)
            # `open_count` counts how often the head has opened a round, so the op of an abandoned one does not match.
            case OpCompleted(("encoded", self.head.open_count)) if self.current_call and self.channel:
                return self._checkpoint_and_answer(
                    self.current_call, *self.channel.on_encoded(self.current_call, event, now), now
                )
            case OpFailed(("encoded", self.head.open_count), reason):
                self.head.failure_reason = f"compressing its aggregate failed: {reason}"
                return self._after_head_step([], now)
            case OpCompleted():
                return self._after_head_step(
                    [*self.head.on_op_completed(event), *self.member.on_op_completed(event, now)], now
                )
            case OpFailed():
                return self._after_head_step(
                    [*self.head.on_op_failed(event, now), *self.member.on_op_failed(event)], now
                )
            case TimerFired():
                return self._after_head_step([*self.member.on_timer(now), *self.head.on_timer(now)], now)
        return []

    def state_for_replica(self) -> Self | None:
        """Return a small state, without models, for the copy of a checkpoint that another node keeps.

        That is possible after a compressed update, unless secure aggregation still needs the round's weights. None
        means that the copy holds the full state.
        """
        if not self.member.update_ids or self.head.is_collecting or not self.channel:
            return None
        parent_link, residual = self.channel.state_for_replica()
        return replace(
            self,
            head=self.head.state_for_replica(),
            member=replace(self.member, call=None),
            compressed=parent_link,
            residual=residual,
        )

    def wake_times(self) -> tuple[float | None, ...]:
        return (self.member.stall_deadline_at, self.head.wake_time())

    def status_note(self) -> str:
        return self.head.status_note()

    def waiting(self, now: float) -> Waiting | None:
        idle_status = Waiting(
            "the initial full model" if self.awaits_full_model else "the next round", since=self.waiting_since
        )
        return self.head.waiting() or self.member.waiting(now) or idle_status

    def progress(self) -> int:
        return self.newest_round

    def _member_tasks(self, roster: tuple[Peer, ...]) -> tuple[str, ...]:
        return tuple(peer.task for peer in roster if peer.parent == self.task_id)

    def _on_call(self, call: Call, now: float) -> list[Command]:
        """Handle a call of the parent. If an older round is still open here, the parent has closed it without us."""
        # If the call samples other slots than before, the work that was done so far cannot answer it.
        if call.lineage > self.member.lineage and call.chosen_slots != self.head.call_state.cohort.chosen_slots:
            self.current_call = None
            self.member.weights = None
        match self.member.classify_call(call, self.current_call, self.newest_round):
            case "elsewhere":  # another cluster already counts this node's input
                return self.member.decline_duplicate(call)
            case "again":  # the stored input answers the call
                self.newest_round = call.round_number
                self.current_call = None
                return self.member.send_input(call)
            case "adopt":  # the running sub-rounds will answer this call too
                self.current_call = call
                self.reported_empty = False
                return self._after_head_step(self.head.on_call_repeated(call.lineage), now)
            case "begin":
                self.awaits_full_model = not self._store_full_model(call)
                if self.awaits_full_model:
                    self.newest_round = min(self.newest_round, call.round_number - 1)  # the parent repeats this call
                    # `keep` stores the message for resending until the root's checkpoint of that round is safe.
                    return [
                        Send(call.head, MissingBlocksRequest(call.round_number, call.lineage), keep=call.root_round)
                    ]
                self.current_call = call
                self.newest_round = call.round_number
                self.subrounds_done = 0
                self.examples_by_slot = {}
                self.reported_empty = False
                if self.channel:
                    self.channel.begin_call(call)
                return self._after_head_step(self._open_subround(call.weights, now), now)
        return []

    def _store_full_model(self, call: Call) -> bool:
        """Keep the call's full model, and return whether there is one for members that lack blocks in this round.

        The full model is either the call's `weights`, or comes beside them as `base`.
        """
        if not self.block_schedule.deep:
            return True
        last_full_round = self.block_schedule.last_full_round_before(call.root_round)
        # In a full round no member lacks blocks, and the weights may come from a sub-round of the parent.
        if call.is_full_model:
            self.full_model = call.weights
            self.full_model_round = -1 if self.block_schedule.is_full_round(call.root_round) else last_full_round
        elif call.base is not None:
            self.full_model = call.base
            self.full_model_round = last_full_round
        return call.is_full_model or self.full_model_round == last_full_round

    def _open_subround(self, weights: Ref, now: float) -> list[Command]:
        assert self.current_call is not None
        call = self.current_call
        root_round = call.root_round
        round_number = (call.round_number - 1) * self.period + self.subrounds_done + 1
        is_full_model = self.block_schedule.is_full_round(root_round) if self.subrounds_done else call.is_full_model
        # With "only", the call asks to evaluate the job's result without training, so all clusters take part.
        # Otherwise `plan.clusters` is the fraction of them that do.
        cluster_fraction = 1.0 if call.evaluate == "only" else self.plan.clusters
        # The cohort is the members that take part. Gains are the factors by which importance sampling scales updates.
        cohort = Cohort.from_slots(cluster_fraction, call.chosen_slots, self.head.intake.subtrees)
        cohort = cohort.with_gains(call.gains, self.head.children)
        evaluate = UNSET if self.subrounds_done else call.evaluate
        self.head.call_state.steps = call.steps
        return self.head.open_round(
            round_number,
            root_round,
            call.lineage,
            weights,
            now,
            cohort,
            is_full_model,
            self.full_model,
            self.block_schedule.excluded_blocks(root_round),
            evaluate,
        )

    def _after_head_step(self, commands: list[Command], now: float) -> list[Command]:
        """Start the next sub-round or answer the parent, if the head's round has ended, failed or has no members.

        A message that is sent with `latest` becomes obsolete once a newer one of its type follows.
        """
        call = self.current_call
        result = self.head.result
        if call is None:
            return commands
        if self.head.failure_reason:
            self.current_call = None
            self.newest_round = call.round_number - 1
            self.waiting_since = now
            return [*commands, call.decline(self.head.failure_reason)]
        if self.head.is_stalled() != self.reported_empty:
            self.reported_empty = not self.reported_empty
            if self.reported_empty:
                return [*commands, call.decline("its cluster is empty", is_empty=True)]
        if result is None:
            return commands
        self.head.result = None
        if not self.subrounds_done:
            self.evaluation = self.head.evaluation_sums()
            self.summed_metrics = UNSET
        # An evaluation needs no checkpoint, because a restarted instance is called again.
        if call.evaluate == "only":
            self.current_call = None
            self.waiting_since = now
            self.member.observations = UNSET
            self.member.evaluation = self.evaluation
            self.member.store_input(call, call.weights, result.examples, result.slots, {})
            return [*commands, *self.member.send_input(call)]
        self.subrounds_done += 1
        self.examples_by_slot = dict(sorted({**self.examples_by_slot, **result.examples_by_slot}.items()))
        metrics = result.metrics | {
            name: value + result.metrics.get(name, 0.0) for name, value in (self.summed_metrics or {}).items()
        }
        result = replace(result, metrics=metrics)
        self.summed_metrics = UNSET
        if self.subrounds_done < self.period:
            # Two metrics add up: the bound on the aggregate's distance from the exact mean, and the training time.
            running_totals: Metrics = {name: metrics[name] for name in (CONSENSUS_BOUND, TRAINING_S) if name in metrics}
            self.summed_metrics = running_totals or UNSET
            return [*commands, *self._after_head_step(self._open_subround(result.weights, now), now)]
        # The aggregate is weighted by the slots of all sub-rounds, not only those of the last.
        if self.plan.has_subrounds:
            result = replace(
                result, examples=sum(self.examples_by_slot.values()), slots=Slots.of(*self.examples_by_slot)
            )
        if self.channel and (encode_op := self.channel.encode(call, result, ("encoded", self.head.open_count))):
            return [*commands, encode_op]
        return [*commands, *self._checkpoint_and_answer(call, result, UNSET, now)]

    def _checkpoint_and_answer(
        self, call: Call, result: ClusterResult, update_ids: dict[str, UpdateId] | UnsetType, now: float
    ) -> list[Command]:
        self.current_call = None
        self.waiting_since = now
        self.checkpoint_label = max(self.checkpoint_label + 1, call.round_number)
        examples_per_slot = tuple(self.examples_by_slot.values()) if self.plan.has_subrounds else ()
        # The observations are each slot's response time and update norm, which guide the sampling of slots.
        self.member.observations = self.head.intake.observations_for(result.slots)
        self.member.update_ids = update_ids
        self.member.evaluation = self.evaluation
        self.member.store_input(call, result.weights, result.examples, result.slots, result.metrics, examples_per_slot)
        return [SaveCheckpoint(self.checkpoint_label), *self.member.send_input(call)]
