"""The trainer of fog learning: a leaf of the tree of clusters, which trains on one node's data.

`method.py` describes the protocol and its ops.
"""

from __future__ import annotations

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.buffers import is_large
from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Blob,
    Cancel,
    Command,
    Delivered,
    Event,
    Metrics,
    Nearby,
    OpCompleted,
    OpFailed,
    OpParams,
    Ref,
    Restored,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    TimerFired,
    TreeChanged,
    Waiting,
)
from fog_common.wire.control.slots import Slots
from fog_learning.compression.error_feedback import SentUpdate
from fog_learning.core.op import FINAL_EVALUATION_PARAM
from fog_learning.methods.fog.plan import BlockSchedule, Plan
from fog_learning.protocols.offload.movement.messages import FlowPlan, RowPortions, RowsUsed, RowTransfer
from fog_learning.protocols.offload.movement.row_queue import RowQueue
from fog_learning.protocols.offload.sharing.messages import SharedRowSet
from fog_learning.protocols.offload.sharing.sharer import SampleSharer
from fog_learning.protocols.rounds.first_weights import gives_first_weights
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.rounds.local_steps import step_params, with_training_time
from fog_learning.protocols.rounds.op_inputs import present_refs
from fog_learning.protocols.rounds.reports import BAD_UPDATE, LATE_UPDATE
from fog_learning.protocols.rounds.sampling import gain_params, reported_metrics
from fog_learning.protocols.rounds.timers import MultiTimerMachine
from fog_learning.protocols.tree.channel import PLAIN_MEMBER_CHANNEL, MemberChannel
from fog_learning.protocols.tree.compressed import CompressedMemberChannel
from fog_learning.protocols.tree.evaluation import EvaluationSums
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import Call, MissingBlocksRequest
from fog_learning.protocols.tree.secure import SecureMemberChannel

RowMessages = RowTransfer | RowsUsed | FlowPlan | SharedRowSet
"""The messages for `row_queue` and `sharer`. A FlowPlan says what fraction of its new rows a trainer sends to whom."""


def _to_evaluation_sums(evaluation_metrics: Metrics | UnsetType) -> EvaluationSums | UnsetType:
    return EvaluationSums((evaluation_metrics,)) if evaluation_metrics else UNSET


class LeafTrainer(MultiTimerMachine, kw_only=True):
    """The state machine of a node with data, which trains on the weights of its head's newest call.

    For each call it evaluates the weights if asked to, trains, and encodes the update if the link is compressed. It
    then saves a checkpoint and answers. It works on one call at a time. If a newer call arrives meanwhile, the finished
    update is late and is not sent. Ops are tagged with `training_count`, so that the results of abandoned work are
    ignored.

    With `method.deep`, most rounds leave the *deep blocks* (some named groups of the model's layers) on the trainers.
    Ops take and return them under the name `own`.

    Its `round_number` counts the cluster's rounds, of which there may be several in one `root_round`, a round of the
    head at the top of the tree.
    """

    plan: Plan
    block_schedule: BlockSchedule = field(name="blocks")
    slot: int
    member: ClusterMember
    """The trainer's side of the cluster protocol. It stores the round's update (its "input") and sends it to the head,
    or first averages it with the neighbours in d2d (device-to-device) mode.
    """
    newest_round: int = field(default=0, name="newest")
    current_call: Call | None = field(default=None, name="doing")
    training_count: int = field(default=0, name="begun")
    """The number of trainings started. A training may be restarted while an earlier one is still running."""
    next_call: Call | None = field(default=None, name="next")
    """The newest call that arrived during a training. Older ones are dropped."""
    deep_blocks_before: Ref | None = field(default=None, name="own")
    """The deep blocks as they were before the last completed training."""
    deep_blocks_after: Ref | None = field(default=None, name="grown")
    """The deep blocks after that training."""
    last_trained_round: tuple[int, int] = field(default=(0, 0), name="at")
    """The (root's round, cluster's round) of that training."""
    deep_blocks_round: int = field(default=-1, name="basis")
    """The full round from which the stored deep blocks descend, or -1 if this node has none."""
    deep_blocks_in_use: Ref | None = field(default=None, name="using")
    """The deep blocks with which the running training started."""
    awaits_full_model: bool = field(default=False, name="lacks")
    """Whether this node has asked for a full model, without which it cannot join the round."""
    checkpoint_label: int = field(default=0, name="saved")
    """The number of the newest checkpoint."""
    waiting_since: float = field(default=0.0, name="since")
    row_queue: RowQueue | None = field(default=None, name="stock")
    """The rows that arrive during the job and may move between nodes. It is None if the slot's rows are fixed."""
    sharer: SampleSharer | None = None
    """The exchange of shared rows between nodes, or None if each node trains only on its own."""
    compressed: CompressedMemberChannel | UnsetType = field(default=UNSET, name="coding")
    """The state of compression, which is a part of `channel`."""
    learner_state: LearnerState | UnsetType = field(default=UNSET, name="state")
    """What a Learner keeps on this node from round to round."""
    evaluation_metrics: Metrics | UnsetType = field(default=UNSET, name="scores")
    """The evaluation of the weights of `current_call` on the held-out rows."""

    @property
    def channel(self) -> MemberChannel | SecureMemberChannel:
        """The object that decides how models and updates travel: plain, compressed or masked (secure aggregation)."""
        link = self.compressed or PLAIN_MEMBER_CHANNEL
        return SecureMemberChannel(link, self.member.secure_sum) if self.member.secure_sum else link

    @gives_first_weights  # also answers the root's request for initial weights
    def handle_event(self, event: Event, now: float) -> list[Command]:
        row_commands = [] if self.row_queue is None else self.row_queue.step(event, self.checkpoint_label + 1)
        if any(isinstance(command, SaveCheckpoint) for command in row_commands):
            self.checkpoint_label += 1
        if self.sharer is not None:
            row_commands += self.sharer.step(event)
        if isinstance(event, Delivered) and isinstance(event.message, RowMessages):
            return row_commands
        if (
            self.learner_state
            and self.current_call
            and isinstance(event, OpCompleted)
            and event.tag == ("trained", self.current_call.round_number, self.training_count)
        ):
            self.learner_state.on_trained(event.refs)
        return [*row_commands, *self._dispatch_event(event, now)]

    def _dispatch_event(self, event: Event, now: float) -> list[Command]:
        match self.channel.receive(event, self.member, now):
            case Call() as call:
                return [*self.member.relay_call(call), *self._on_call(call)]
            case list() as commands:
                return commands
        match event:
            case Started():
                self.waiting_since = now
            case Restored(_, roster):  # the roster lists the job's live participants (tasks)
                self.waiting_since = now
                self.member.update_parent(peer for peer in roster if peer.slot == self.slot)
            case TreeChanged(tree_version, tasks):  # tasks have new parents
                self.member.on_tree_changed(tree_version, (peer for peer in tasks if peer.slot == self.slot))
            case Nearby(seconds):  # how long each neighbour of a mobile node will stay in range
                self.member.contacts = seconds
            case Delivered(sender, message) if not self.member.accepts_from(sender, message):
                return [BAD_UPDATE]
            case Delivered(sender, message):
                return self.member.receive_message(sender, message, now)
            case OpCompleted(("evaluated", _, self.training_count), _, metrics) if self.current_call:
                return self._on_evaluated(self.current_call, metrics, now)
            case OpCompleted(("encoded", _, self.training_count)) if self.current_call and self.compressed:
                sent_update = self.compressed.client.on_encoded(self.current_call.round_number, event, now)
                return self._on_encoded(self.current_call, sent_update, now)
            case OpCompleted(("trained", _, self.training_count), refs, metrics, seconds) if self.current_call:
                metrics = with_training_time(metrics, seconds, self.current_call.steps)
                return self._on_trained(self.current_call, refs, metrics, now)
            case OpFailed(("evaluated" | "trained" | "encoded" as op_kind, _, training_count), reason) if (
                training_count == self.training_count and self.current_call is not None
            ):
                call = self.current_call
                self.newest_round = call.round_number - 1  # so that a repeated call of this round is accepted
                if op_kind == "evaluated":
                    reason = f"evaluation failed: {reason}"
                    cancellations = [Cancel((op, call.round_number, training_count)) for op in ("trained", "encoded")]
                else:
                    reason = f"training failed: {reason}"
                    cancellations = []
                return [
                    *cancellations,
                    call.decline(reason),
                    *self._begin_next_call(now),
                ]
            case OpCompleted():
                return self.member.on_op_completed(event, now)
            case OpFailed():
                return self.member.on_op_failed(event)
            case TimerFired():
                return self.member.on_timer(now)
        return []

    def wake_times(self) -> tuple[float | None, ...]:
        """Return the time at which neighbours that stay silent during d2d averaging are reported to the head."""
        return (self.member.stall_deadline_at,)

    def waiting(self, now: float) -> Waiting | None:
        if self.current_call is not None:
            return None
        return self.member.waiting(now) or Waiting(
            "the initial full model" if self.awaits_full_model else "the next round", since=self.waiting_since
        )

    def progress(self) -> int:
        return self.newest_round

    def state_for_checkpoint(self) -> Self | None:
        """Return the state without models, if a repeated call is enough to compute the update again.

        The checkpoint then only records which head has this round's update, so that no second cluster counts it.
        """
        if not self._is_repeatable:
            return None
        return replace(self, newest_round=self.newest_round - 1, member=self.member.without_models())

    @property
    def _is_repeatable(self) -> bool:
        """Whether a checkpoint can do without the update, because a repeated call is enough to compute it again.

        That is not so in d2d mode, where the neighbours go on averaging the update without a new call.
        """
        has_local_state = (
            self.row_queue
            or self.sharer
            or self.block_schedule.deep
            or (self.learner_state and self.learner_state.is_used)
        )
        return not self.compressed and not has_local_state and self.member.call is not None and not self.member.call.d2d

    def _on_call(self, call: Call) -> list[Command]:
        if (
            self.next_call is not None
            and self.next_call.head == call.head
            and (call.lineage, call.round_number) < (self.next_call.lineage, self.next_call.round_number)
        ):
            return []  # a copy of an older call, relayed by a slow neighbour
        match self.member.classify_call(call, self.current_call, self.newest_round):
            case "elsewhere":  # another cluster already has this node's update
                return self.member.decline_duplicate(call)
            case "again":  # the stored update answers the call
                self.newest_round = call.round_number
                self.current_call = None
                self.next_call = None
                self.training_count += 1
                return self.channel.send_input(call, self.member)
            case "adopt":  # the running training will answer this call too
                self.current_call = call
                self.next_call = None
            case "begin" if self.current_call is None:
                return self._begin_call(call)
            case "begin":
                self.next_call = call
        return []

    def _begin_call(self, call: Call) -> list[Command]:
        deep_blocks = None
        if not call.is_full_model:
            deep_blocks = call.base or self._deep_blocks_for(call)  # `base` is a full model, sent on request
        self.awaits_full_model = not call.is_full_model and deep_blocks is None
        # The head will repeat this call with a full model. The repeat must not be dropped as outdated, even if this
        # trainer has done a later round for an earlier head.
        if self.awaits_full_model:
            self.newest_round = min(self.newest_round, call.round_number - 1)
            # `keep` retains the message for resending until the root's checkpoint of that round is safe.
            return [Send(call.head, MissingBlocksRequest(call.round_number, call.lineage), keep=call.root_round)]
        if (
            self.compressed
            and call.model
            and (sent_update := self.compressed.client.find_for_resend(call.round_number, call.model))
        ):
            self.newest_round = call.round_number
            return self._send_coded_update(call, sent_update)
        self.current_call = call
        self.newest_round = call.round_number
        self.deep_blocks_in_use = deep_blocks
        self.evaluation_metrics = UNSET
        self.training_count += 1
        if self.learner_state:
            self.learner_state.discard_training()
        refs = present_refs(weights=call.weights, own=deep_blocks)
        if call.evaluate is UNSET:
            return self._training_ops(call, refs)
        state_inputs = {}
        if self.learner_state:
            state_inputs = self.learner_state.inputs_before(call.root_round, call.round_number)
        # "only" asks for the evaluation of the job's final model, which no training follows.
        final_params = {FINAL_EVALUATION_PARAM: 1} if call.evaluate == "only" else {}
        evaluation_op = RunOp(
            "evaluate_local",
            refs | state_inputs,
            ("evaluated", call.round_number, self.training_count),
            {"slot": self.slot, "layers": "", **final_params},  # no layers are named, which means the full model
        )
        return [evaluation_op] if call.evaluate == "only" else [evaluation_op, *self._training_ops(call, refs)]

    def _on_evaluated(self, call: Call, evaluation_metrics: Metrics, now: float) -> list[Command]:
        self.evaluation_metrics = evaluation_metrics
        if call.evaluate != "only":
            return []
        # The head refuses an answer without examples, so the input below claims one. The count is not used as a weight.
        self.member.evaluation = _to_evaluation_sums(evaluation_metrics)
        self.member.store_input(call, call.weights, 1, Slots.of(self.slot), {})
        return [*self.channel.send_input(call, self.member), *self._begin_next_call(now)]

    def _training_ops(self, call: Call, refs: dict[str, Ref]) -> list[Command]:
        # After several updates that did not count, a compressed channel sends only its error-feedback residual.
        if self.compressed and call.model:
            tag = ("encoded", call.round_number, self.training_count)
            if residual_only_op := self.compressed.client.skip_training_op(call.round_number, call.model, tag):
                return [residual_only_op]
        if self.row_queue is not None:
            return self.row_queue.train(
                call.round_number, call.weights, call.lost_trainers, ("trained", call.round_number, self.training_count)
            )
        if self.sharer is not None:
            refs |= self.sharer.training_inputs()
        if self.learner_state:
            refs |= self.learner_state.begin(call.root_round, call.round_number)
        # If nodes are sampled by importance, the gain is the factor by which this update is scaled.
        gain = UNSET if call.gains is UNSET else call.gains.get(self.slot, UNSET)
        params: OpParams = {
            "round": call.round_number,
            "slot": self.slot,
            **step_params(call.steps, self.plan.initial_local_steps),  # the call's optimiser steps, or else the job's
            "prox_mu": self.plan.prox_mu,
            "without": self.block_schedule.excluded_blocks(call.root_round),  # left out of the update
            **gain_params(gain),
        }
        return [RunOp("train", refs, ("trained", call.round_number, self.training_count), params)]

    def _deep_blocks_for(self, call: Call) -> Ref | None:
        """Return the local deep blocks for a call that lacks them, or None if this node has none that fit.

        A repeated round starts from the same blocks as it did the first time.
        """
        if self.deep_blocks_round != self.block_schedule.last_full_round_before(call.root_round):
            return None
        is_new_round = (call.root_round, call.round_number) > self.last_trained_round
        return self.deep_blocks_after if is_new_round else self.deep_blocks_before

    def _on_trained(self, call: Call, refs: dict[str, Ref], metrics: Metrics, now: float) -> list[Command]:
        weights, deep_blocks = refs["weights"], self.deep_blocks_in_use
        examples = int(metrics["examples"])
        if self.compressed and call.model:
            tag = ("encoded", call.round_number, self.training_count)
            client = self.compressed.client
            return [client.encode(call.round_number, call.model, weights, tag, examples, reported_metrics(metrics))]
        generation = 0  # rises when the head declares this trainer lost
        borrowed_rows: RowPortions = ()  # the rows of other nodes that the training used
        row_commands: list[Command] = []
        if self.row_queue is not None:
            generation = self.row_queue.generation
            borrowed_rows, row_commands = self.row_queue.finish_training(examples)
        next_call_commands = self._begin_next_call(now)
        if next_call_commands:  # the head has closed or restarted this round, so the update would not count
            return [LATE_UPDATE, *next_call_commands]
        if self.learner_state:
            self.learner_state.commit()
        if self.block_schedule.deep:
            self.deep_blocks_before = deep_blocks
            self.deep_blocks_after = refs.get("own")
            self.last_trained_round = (call.root_round, call.round_number)
            self.deep_blocks_round = self.block_schedule.last_full_round_before(call.root_round)
        self.checkpoint_label = max(self.checkpoint_label + 1, call.round_number)
        if not examples:
            return [
                SaveCheckpoint(self.checkpoint_label),
                call.decline("no rows to process", is_empty=True),
                *row_commands,
            ]
        self.member.update_ids = UNSET  # only compressed updates have ids
        self.member.evaluation = _to_evaluation_sums(self.evaluation_metrics)
        # The `()` is `examples_per_slot`, which an update from a single slot does not need.
        self.member.store_input(
            call, weights, examples, Slots.of(self.slot), reported_metrics(metrics), (), generation, borrowed_rows
        )
        answer_commands = self.channel.send_input(call, self.member)
        # A message with `keep` is retained for resending, which would hold the last two updates in memory. That is not
        # worth it for a large update that can be computed again. A Blob is a ref to bytes of a known size.
        if self._is_repeatable and isinstance(call.weights, Blob) and is_large(call.weights.size):
            answer_commands = [
                replace(command, keep=None, latest=True) if isinstance(command, Send) else command
                for command in answer_commands
            ]
        return [
            SaveCheckpoint(self.checkpoint_label),
            *answer_commands,
            *row_commands,
            *self.channel.metric_commands(metrics),
        ]

    def _begin_next_call(self, now: float) -> list[Command]:
        call = self.next_call
        self.current_call = None
        self.next_call = None
        self.deep_blocks_in_use = None
        self.waiting_since = now
        return [] if call is None else self._begin_call(call)

    def _on_encoded(self, call: Call, sent_update: SentUpdate, now: float) -> list[Command]:
        """Save a checkpoint, and send the encoded update unless it is already late.

        A late update returns to the error-feedback residual, like any other that was not counted.
        """
        if self.learner_state:
            self.learner_state.commit()
        sent_update.evaluation = self.evaluation_metrics or {}
        answer_commands: list[Command] = [LATE_UPDATE]
        if self.next_call is None:
            answer_commands = [
                *self._send_coded_update(call, sent_update),
                *self.channel.metric_commands(sent_update.metrics),
            ]
        self.checkpoint_label = max(self.checkpoint_label + 1, call.round_number)
        return [SaveCheckpoint(self.checkpoint_label), *answer_commands, *self._begin_next_call(now)]

    def _send_coded_update(self, call: Call, sent_update: SentUpdate) -> list[Command]:
        self.member.update_ids = {str(self.slot): sent_update.update_id}
        self.member.evaluation = _to_evaluation_sums(sent_update.evaluation)
        self.member.store_input(call, sent_update.coded, sent_update.examples, Slots.of(self.slot), sent_update.metrics)
        return self.channel.send_input(call, self.member)
