"""The head of a cluster in hierarchical federated learning, which averages its members' models.

The clusters form a tree. A member is a task: either a trainer, which holds one slot, or the head of a cluster further
down. The head opens a round by sending each member a Call with the starting weights, which one member may relay to the
others in its site. Each member answers with its *input*: its trained weights, or the mean of its own cluster. In
`vertical` mode the head receives the inputs and averages them. In `d2d` (device-to-device) mode the members run an
average consensus among themselves, and the head fetches the result. Each attempt at that consensus is an *epoch*.

A task that restarts or moves becomes a new *instance*. A Call's *lineage* identifies the instances of all heads from
the root down, and grows with each restart, so that answers to an earlier instance can be ignored.

`round_call.py` distributes the Call, `update_intake.py` checks and sums the updates, and `consensus_head.py` leads the
consensus.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import Literal

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Blob,
    Command,
    Event,
    Handle,
    Joined,
    Left,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    ReportMetric,
    Send,
    TimerFired,
    Waiting,
)
from fog_common.wire.clocks import earliest
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range
from fog_learning.core.evaluation.job_metrics import JobMetrics
from fog_learning.job.privacy import MIN_GROUP_SIZE
from fog_learning.protocols.rounds.quorum_and_deadline import RoundClosingPolicy
from fog_learning.protocols.rounds.reports import LATE_UPDATE, REPEATED_UPDATE, TROUBLED_UPDATE, join_notes
from fog_learning.protocols.rounds.slow_members import StragglerBackoff
from fog_learning.protocols.rounds.strikes import StrikeCounter
from fog_learning.protocols.secure.channel import (
    CLIPPED_COUNT_METRIC,
    TOO_FEW_SUBJECT,
    AggregationFailed,
    AttemptAbandoned,
    SecureServerChannel,
    SumUnmasked,
)
from fog_learning.protocols.tree.consensus_head import ConsensusLeader
from fog_learning.protocols.tree.evaluation import EvaluationMode, EvaluationSums
from fog_learning.protocols.tree.messages import (
    Child,
    ClusterResult,
    ConsensusDone,
    ConsensusStalled,
    HeadBoundMessage,
    Lineage,
    MemberInput,
    MemberUpdate,
    MissingBlocksRequest,
    NoUpdate,
    Ready,
    RelayMissed,
)
from fog_learning.protocols.tree.mode_choice import ModeChooser
from fog_learning.protocols.tree.round_call import CallState, Cohort, with_random_first
from fog_learning.protocols.tree.subtrees import SubtreeIndex
from fog_learning.protocols.tree.update_intake import UpdateIntake


class AwaitedHeads(Struct):
    """The lost members that head clusters. Each stands for many nodes, so a round waits a while for its replacement."""

    absent_s: float = 30.0
    """How many seconds a round waits for a replacement."""
    deadlines: dict[str, float] = field(default_factory=dict, name="until")
    """The job time (seconds on the job's clock) until which each member's new instance is awaited."""

    def start_waiting(self, name: str, child: Child, now: float, strikes: StrikeCounter) -> None:
        if child.is_head and self.absent_s > 0.0 and not strikes.is_excluded(name):
            self.deadlines = dict(sorted({**self.deadlines, name: now + self.absent_s}.items()))

    def drop_expired(self, now: float, returned: Collection[str] = ()) -> None:
        """Stop waiting for the members whose deadline has passed, and for those that have returned."""
        self.deadlines = {
            name: deadline_at
            for name, deadline_at in self.deadlines.items()
            if deadline_at > now and name not in returned
        }


class ClusterHead(Struct):
    """The head's side of one cluster: it runs rounds with the members and produces their average.

    This is a part of a state machine, its *owner*, which is the root or an inner node of the tree. The owner invokes
    `open_round` and passes events in. The methods do no I/O and return commands. After each of them the owner checks
    `result` and `failure_reason`, one of which is set when the round has ended.

    Phases:

    - `idle`: No round is open. `open_round` sends the Call and starts `gathering`.
    - `gathering`: The head collects answers until `closing_policy` closes the round. It then goes to `averaging` in
      vertical mode, and to `agreeing` in d2d mode. A round that only evaluates ends here, unless its results are
      masked for secure aggregation.
    - `averaging`: An op merges the updates, or the channel collects their masked sum. This ends the round. If all
      updates are refused, or too many members drop out of the masked sum, the head returns to `gathering`.
    - `agreeing`: The members average among themselves, until all have reported that they are done. If a member or a
      link is lost, the consensus restarts from the inputs.
    - `judging`: An op measures the consensus error. If it is too large, the head returns to `agreeing` with more
      iterations.
    - `pulling`: The head fetches the result from one member, or a slice of it from each.
    - `joining`: An op checks and assembles the result, which ends the round. If the check fails, the head finds the
      member at fault and repeats the consensus without it.

    Invariants:

    - An answer counts only if its sender was called, and its round number and lineage match the open Call.
    - No slot is in two entries of `answers`, so no data counts twice.
    - Ops are tagged with `open_count` or with the consensus epoch, so that the results of an abandoned attempt are
      ignored.
    - A masked sum always covers at least MIN_GROUP_SIZE trainers.

    The head is saved in its owner's checkpoint. If it is restored while gathering, it discards its answers and calls
    all members again under its new lineage.
    """

    task_id: str = field(name="me")
    seed: int
    call_state: CallState = field(name="calling")
    """The newest Call. Its `holders` are the members that have its weights, and its `template` is a model with the
    tensor names and shapes that updates must have.
    """
    mode_chooser: ModeChooser = field(name="chooser")
    consensus: ConsensusLeader = field(name="agreement")
    closing_policy: RoundClosingPolicy = field(name="closing")
    intake: UpdateIntake
    """Checks and sums the updates. A refused update earns its node a strike, and too many strikes exclude the node."""
    own_lineage: Lineage = field(default=(0, 0), name="born")
    """This instance's part of a lineage: the version of the job's placement that put it on its node, and the number
    (incarnation) of its worker process. It makes its calls and epochs newer than those of an earlier instance. A root
    that may repeat a round has a third number, which counts the repeats.
    """
    children: dict[str, Child] = field(default_factory=dict)
    """The live members, by task id."""
    phase: Literal["idle", "gathering", "averaging", "agreeing", "judging", "pulling", "joining"] = "idle"
    open_count: int = field(default=0, name="opening")
    """How many times a round has been opened. A round may be reopened while ops of the first attempt still run."""
    excluded_blocks: str = field(default="", name="without")
    """The comma-separated names of the model blocks that this round's updates leave out."""
    size_bytes: int = 0
    """The size of the weights, or 0 if it is not known yet."""
    called_members: tuple[str, ...] = field(default=(), name="called")
    answers: dict[str, MemberInput] = field(default_factory=dict)
    errors_by_member: dict[str, str] = field(default_factory=dict, name="troubled")
    empty_members: tuple[str, ...] = field(default=(), name="empty")
    """The members that have reported that they have nothing to contribute, such as heads of empty clusters."""
    awaited_heads: AwaitedHeads = field(default_factory=AwaitedHeads, name="awaited")
    result: ClusterResult | None = field(default=None, name="agreed")
    failure_reason: str = field(default="", name="failed")
    job_metrics: JobMetrics | UnsetType = field(default=UNSET, name="metrics")
    """The evaluation metrics that the job file asks for, if it names any and the trainers do the evaluating."""
    backoff: StragglerBackoff = field(default_factory=StragglerBackoff, name="resting")
    """Tracks the members that keep missing rounds. While in back-off, they are called only now and then."""
    backed_off: tuple[str, ...] = field(default=(), name="left_out")
    """The members that the open round did not call because they are stragglers in back-off."""
    secure_sum: SecureServerChannel | UnsetType = field(default=UNSET, name="secure")
    """With secure aggregation, collects the sum of the trainers' masked updates. Heads send their means as usual."""
    checkpoint_label: int | UnsetType = field(default=UNSET, name="label")
    """With secure aggregation, the label (sequence number) of the checkpoint that will hold the masked sum."""

    def set_checkpoint_label(self, label: int) -> None:
        """Set the label for a checkpoint in the middle of a round. Only a head with secure aggregation makes one."""
        if self.checkpoint_label is not UNSET:
            self.checkpoint_label = label

    def state_for_replica(self) -> ClusterHead:
        """Return a copy without models, for the replica of a checkpoint that another node keeps.

        Such a checkpoint is made before any update of the open round has arrived, so there are no updates to remove.
        """
        compressed = self.intake.compressed and replace(self.intake.compressed, base=None)
        return replace(
            self, call_state=replace(self.call_state, weights=None), intake=replace(self.intake, compressed=compressed)
        )

    # -- members ---------------------------------------------------------------------------

    def set_roster(self, roster: tuple[Peer, ...], member_tasks: tuple[str, ...]) -> None:
        """Replace the known live tasks with `roster`, of which `member_tasks` are the members of this cluster."""
        by_name = {peer.task: peer for peer in roster}
        member_set = set(member_tasks)
        for peer in roster:
            self.intake.subtrees.add_peer(peer, peer.task in member_set)
        if self.task_id in by_name:
            own_peer = by_name[self.task_id]
            self.own_lineage = (own_peer.since, own_peer.incarnation, *self.own_lineage[2:])
        self.children = {
            name: Child.from_peer(by_name[name])
            for name in sorted(member_tasks)
            if self.intake.strikes.add_peer(by_name[name])
        }

    def resume_after_restore(
        self, roster: tuple[Peer, ...], member_tasks: tuple[str, ...], now: float
    ) -> list[Command]:
        """Resume from a checkpoint. Members may have joined or left since it was saved."""
        previous_children = self.children
        self.consensus.broken_links = []
        self.set_roster(roster, member_tasks)
        self.awaited_heads.drop_expired(-math.inf, self.children)  # at -inf, only those that returned are dropped
        for name in previous_children.keys() - self.children.keys():
            self.awaited_heads.start_waiting(name, previous_children[name], now, self.intake.strikes)
            self._record_lost_member(name, previous_children[name])
        # A head that was known but not called is skipped, because the round may have left it out on purpose.
        new_members = tuple(
            name
            for name in self.children
            if name not in self.called_members and (name not in previous_children or not self.children[name].is_head)
        )
        if self.phase != "gathering":
            return []
        # Call all members again. The earlier instance may have got further than its checkpoint, and members follow
        # the newest lineage.
        parent_lineage = self.call_state.lineage[: -len(self.own_lineage)]
        self.call_state.set_lineage((*parent_lineage, *self.own_lineage))
        self.answers = {}
        new_member_calls = self._call_more_members(new_members)
        # This includes the members that were awaited in the checkpoint and have returned.
        return [*new_member_calls, *self._call_unreached(but=new_members), *self._close_if_ready(now)]

    def on_tree_changed(self, tasks: tuple[Peer, ...], member_peers: Collection[Peer], now: float) -> None:
        """Drop the open round and adopt the members of a new tree. The next round awaits heads not yet live."""
        self.intake.subtrees = SubtreeIndex(
            self.task_id, self.intake.subtrees.has_subclusters, rows_by_slot=self.intake.subtrees.rows_by_slot
        )
        self.set_roster(
            tuple(peer for peer in tasks if peer.live), tuple(peer.task for peer in member_peers if peer.live)
        )
        self.phase = "idle"
        self.awaited_heads.deadlines = {}
        self.consensus.epoch = ()
        self.open_count += 1
        for peer in member_peers:
            if not peer.live:
                self.awaited_heads.start_waiting(peer.task, Child.from_peer(peer), now, self.intake.strikes)

    def enable_mobility(self) -> None:
        """Switch to mobile members, which average only with those in range and cannot be relied on to relay weights."""
        self.call_state.downlink = "direct"
        self.consensus.contacts = self.consensus.contacts or {}  # start to track who is in range of whom

    def on_call_repeated(self, parent_lineage: Lineage) -> list[Command]:
        """Call the members that have not answered again, if the parent has repeated its call with a newer lineage."""
        lineage = (*parent_lineage, *self.own_lineage)
        if self.phase != "gathering" or lineage <= self.call_state.lineage:
            return []
        self.call_state.set_lineage(lineage)
        return self._call_unreached()

    def on_joined(self, peer: Peer, now: float) -> list[Command]:
        """Admit a new member, or a restarted one, which has lost its consensus state but still has its input."""
        self._drop_masked_answer(peer.task)
        return [*self._admit_member(peer, now), *self.handle_channel_event(Joined(peer), now)]

    def _admit_member(self, peer: Peer, now: float) -> list[Command]:
        name = peer.task
        self.backoff.on_joined(peer)
        self.call_state.on_joined(name, was_interrupted=name in self.backoff.stragglers)
        if not self.intake.strikes.add_peer(peer):
            return []
        recovery_commands: list[Command] = []
        if name in self.children and self.phase != "gathering":
            recovery_commands = self._on_instance_lost(name, now)
        child = Child.from_peer(peer)
        # If the round has sampled its sub-clusters, a head that was not called may have been left out on purpose.
        may_be_unsampled = (
            child.is_head
            and name not in self.call_state.cohort.slots_by_member
            and any(other not in (*self.called_members, *self.backed_off) for other in self.children)
        )
        self.children = dict(sorted({**self.children, name: child}.items()))
        self.consensus.restore_links_of(name)
        self.awaited_heads.deadlines.pop(name, None)
        if self.phase not in ("gathering", "agreeing"):
            return recovery_commands
        self.errors_by_member.pop(name, None)
        self.empty_members = tuple(other for other in self.empty_members if other != name)
        self.call_state.remove_holder(name)
        if self.call_state.d2d:
            self.answers.pop(name, None)
        if name in self.called_members:
            # Its old instance may not have relayed the weights.
            if self.phase == "gathering" and self.call_state.is_relay(name):
                return [*recovery_commands, *self._call_unreached()]
            return recovery_commands if name in self.answers else [*recovery_commands, *self._send_call((name,))]
        if may_be_unsampled and self._live_called:
            return recovery_commands
        if not self.backoff.select([name]):
            eligible = self.call_state.cohort.filter_eligible([name], self.children)
            self.backed_off = tuple(sorted({*self.backed_off, *eligible}))
            return [*recovery_commands, *self._close_if_ready(now)]
        return [*recovery_commands, *self._call_more_members((name,))]

    def on_left(self, peer: Peer, now: float) -> list[Command]:
        """Remove a member that is no longer live."""
        if self.phase == "gathering" and peer.task in self.missing_members():
            self._record_miss(peer.task, now)
        self.backoff.on_left(peer)
        return [*self._remove_member(peer.task, now), *self.handle_channel_event(Left(peer), now)]

    def _remove_member(self, task: str, now: float) -> list[Command]:
        self._drop_masked_answer(task)
        if task not in self.children:
            return []
        child = self.children.pop(task)
        self.awaited_heads.start_waiting(task, child, now, self.intake.strikes)
        commands = self._on_instance_lost(task, now)
        self._record_lost_member(task, child)
        return commands

    def _record_lost_member(self, name: str, child: Child) -> None:
        """In a job that moves examples between nodes, make the next Calls tell the members which trainers are lost."""
        self.call_state.lost_trainers = self.intake.record_lost_member(
            child, self.call_state.round_number, name in self.answers
        )

    def wake_time(self) -> float | None:
        """Return the job time at which the owner must call `on_timer`, or None if no timer is needed."""
        adaptive_deadline_at, fixed_deadline_at = self.closing_policy.wake_times()
        times = [adaptive_deadline_at, self.secure_sum.wake_time() if self.secure_sum else None]
        if self.phase == "gathering":
            times.append(fixed_deadline_at)
            times += [until for name, until in self.awaited_heads.deadlines.items() if name in self.missing_members()]
        return earliest(times)

    def _on_instance_lost(self, name: str, now: float) -> list[Command]:
        """Continue the round after a member's instance has gone."""
        self.call_state.remove_holder(name)
        if self.call_state.d2d and self.phase in ("gathering", "agreeing"):
            self.answers.pop(name, None)
        if self._is_in_consensus(name):
            return self._restart_consensus_without(name, now)
        if self.phase in ("judging", "pulling"):
            slice_requests = self.consensus.on_member_lost(name, self.call_state.round_number)
            return slice_requests if self.consensus.is_result_available else self._restart_consensus_without(name, now)
        if self.phase != "gathering":
            return []
        calls = self._call_unreached() if self.call_state.is_relay(name) else []
        return [*calls, *self._close_if_ready(now)]

    def _call_more_members(self, names: tuple[str, ...]) -> list[Command]:
        """Add members to the open round.

        Before the first answer, this may change the mode between vertical and d2d, in which case all members are called
        again.
        """
        names = self.call_state.cohort.filter_eligible(names, self.children)
        if not names:
            return []
        sites = {self.children[name].site for name in self._live_called}
        if self.call_state.d2d and self.answers:
            names = tuple(name for name in names if self.children[name].site in sites)
        self.backoff.recall(names)
        self.called_members = tuple(sorted({*self.called_members, *names}))
        self.backed_off = tuple(name for name in self.backed_off if name not in names)
        was_d2d = self.call_state.d2d
        if not self.answers:
            self._choose_mode()
        if self.call_state.d2d != was_d2d:
            self.call_state.holders = ()
            names = self._live_called
        return self._send_call(names)

    def _send_call(self, names: tuple[str, ...]) -> list[Command]:
        return self.call_state.send_call(names, self.children, self.intake.compressed, self.intake.subtrees)

    def _call_unreached(self, but: Collection[str] = ()) -> list[Command]:
        """Send the Call to the missing members that may not have received it, apart from those in `but`."""
        missing = [name for name in self.missing_members() if name not in but]
        return self._send_call(self.call_state.unreached_members(missing, self.children))

    def _resend_call(self, names: Iterable[str], base: Ref | None = None) -> list[Command]:
        """Send the Call again directly, with the full model `base` if it is given.

        With `latest=True` it would replace a Call that is still queued, whose weights the member may have to relay.
        """
        calls = {name: replace(self.call_state.call_for(name), base=base) for name in names}
        if self.intake.compressed:
            return self.intake.compressed.send_calls(calls, self.children, self.intake.subtrees)
        return [Send(name, call) for name, call in calls.items()]

    # -- a round opens ---------------------------------------------------------------------

    def open_round(
        self,
        round_number: int,
        root_round: int,
        parent_lineage: Lineage,
        weights: Ref,
        now: float,
        cohort: Cohort = Cohort(),
        is_full_model: bool = True,
        base: Ref | None = None,
        excluded_blocks: str = "",
        evaluate: EvaluationMode | UnsetType = UNSET,
    ) -> list[Command]:
        """Open a round, and return the commands that call its members.

        Args:
            root_round: The round of the root that this round is part of.
            parent_lineage: The lineage of the parent's call. It is empty at the root.
            cohort: Which members take part.
            is_full_model: Whether `weights` holds all blocks of the model.
            base: A full model, for members that lack the blocks that `weights` leaves out.
            excluded_blocks: The comma-separated names of the blocks that the updates leave out.
            evaluate: Whether the members evaluate the weights before training, or instead of it.
        """
        self.call_state.open_round(
            round_number, root_round, (*parent_lineage, *self.own_lineage), weights, is_full_model, base, cohort
        )
        self.excluded_blocks = excluded_blocks
        self.call_state.evaluate = evaluate
        self.open_count += 1
        self.phase = "gathering"
        self.result = None
        self.failure_reason = ""
        self.intake.open_round()
        self.answers = {}
        self.errors_by_member = {}
        self.empty_members = ()
        self.consensus.retry_needed_links(sorted(self.children))
        self.consensus.members = ()
        self.consensus.done_reports = {}
        self.consensus.error = 0.0
        self.awaited_heads.drop_expired(now)
        chosen = cohort.select_members(
            self.children, self.awaited_heads.deadlines, f"clusters/{self.seed}/{self.task_id}/{round_number}"
        )
        self.backoff.open_round(round_number, now)
        if evaluate == "only" or not self.backoff.select(chosen):
            self.backoff.recall(chosen)
        self.backed_off = tuple(self.backoff.left_out(chosen))
        self.called_members = tuple(name for name in chosen if name not in self.backed_off)
        names = self._live_called
        self._choose_mode()
        self.closing_policy.open(now, len(self.children), len(names))
        if self.call_state.d2d and self.call_state.downlink == "relay" and names:
            names = with_random_first(names, f"first/{self.seed}/{self.task_id}/{round_number}")
        return self._send_call(names)

    @property
    def _live_called(self) -> tuple[str, ...]:
        return tuple(name for name in self.called_members if name in self.children)

    @property
    def _model_bytes(self) -> int:
        return self.call_state.weights.size if isinstance(self.call_state.weights, Blob) else self.size_bytes

    def _choose_mode(self) -> None:
        """Choose between vertical and d2d averaging for the members called so far."""
        call_state = self.call_state
        size_bytes = self._model_bytes
        if self.secure_sum:
            self.secure_sum.reset()
        if any(map(self._masks_member, self.children)):
            call_state.d2d = False
            self.mode_chooser.reason = "secure aggregation"
            return
        if call_state.evaluate == "only":  # nothing is averaged
            call_state.d2d = False
            return
        members = [self.children[name] for name in self._live_called]
        call_state.d2d = self.mode_chooser.should_use_d2d(
            len(self.called_members), members, self.consensus, size_bytes, relay=call_state.downlink == "relay"
        )
        # The time that a member has to relay the weights, before the head sends them itself.
        call_state.defer_s = self.consensus.settings.stall_s + self.mode_chooser.relay_s(members, size_bytes)

    # -- messages of members ---------------------------------------------------------------

    def receive_message(self, sender: str, message: HeadBoundMessage, now: float) -> list[Command]:
        consensus = self.consensus
        call_state = self.call_state
        match message:
            case MissingBlocksRequest(round_number, lineage) if (
                call_state.matches(round_number, lineage) and self.phase != "idle" and call_state.base is not None
            ):
                return self._resend_call([sender], call_state.base) if sender in self.children else []
            case RelayMissed(round_number, lineage) if (
                call_state.matches(round_number, lineage) and sender in self.called_members
            ):
                call_state.on_relay_missed(sender, now - self.closing_policy.opened_at)
            case Ready() | MemberUpdate(epoch=()):
                return self._receive_answer(sender, message, now)
            case NoUpdate(round_number, lineage, reason, is_cluster_empty) if (
                call_state.matches(round_number, lineage)
                and sender in self.called_members
                and sender not in self.answers
            ):
                if is_cluster_empty:
                    self.empty_members = tuple(sorted({*self.empty_members, sender}))
                    return self._close_if_ready(now)
                return self._on_member_error(sender, reason, now)
            case NoUpdate(round_number, lineage, reason) if call_state.matches(round_number, lineage):
                if self._is_in_consensus(sender):
                    return self._on_member_error(sender, reason, now)
            case ConsensusDone(consensus.epoch) if (
                self._is_in_consensus(sender) and message.iteration >= consensus.iterations
            ):
                if consensus.record_done(sender, message):
                    self.phase = "judging"
                    return consensus.measure_error(call_state.template, self.excluded_blocks)
            case ConsensusStalled(consensus.epoch, missing) if self._is_in_consensus(sender):
                consensus.break_links(sender, missing)
                return [ReportMetric("broken_links", len(missing)), *self._start_consensus(now)]
            case MemberUpdate(epoch=consensus.epoch) if self.phase == "pulling" and consensus.was_asked_for(
                sender, message.slice_index, message.slice_count
            ):
                components = consensus.component_by_member
                slice_index = components[sender] if components else message.slice_index
                if consensus.store_slice(slice_index, message.weights):
                    return self._join_result()
        return []

    def _join_result(self) -> list[Command]:
        """Assemble the fetched slices or, if the members' graph is disconnected, average its components' results."""
        self.phase = "joining"
        template = self.call_state.template
        tag = ("joined", self.call_state.round_number, self.open_count)
        if not self.consensus.component_by_member:
            return [self.consensus.join_op(template, tag, self.excluded_blocks)]
        examples_by_member = {name: answer.examples for name, answer in self.answers.items()}
        return self.consensus.average_components(examples_by_member, template, tag, self.excluded_blocks)

    def _is_in_consensus(self, name: str) -> bool:
        return self.phase == "agreeing" and name in self.consensus.members

    def _answers_with_ready(self, name: str) -> bool:
        """Whether the member answers the call with Ready and keeps its weights on its node."""
        return self.call_state.d2d or self.call_state.evaluate == "only" or self._masks_member(name)

    def _receive_answer(self, sender: str, message: Ready | MemberUpdate, now: float) -> list[Command]:
        """Count a member's answer to the Call, unless it is late, repeated or invalid."""
        call_state = self.call_state
        if sender not in self.children and self._is_masked(message.slots):
            return []
        is_open = self.phase in ("gathering", "agreeing")
        if message.round_number < call_state.round_number or not is_open:
            self.backoff.record_late_arrival(sender, message.round_number, now)
        if not call_state.matches(message.round_number, message.lineage) or sender not in self.called_members:
            return [LATE_UPDATE]
        is_training_round = call_state.evaluate != "only"
        # An answer of the wrong kind belongs to a call from before the switch between vertical and d2d.
        if isinstance(message, Ready) != self._answers_with_ready(sender):
            return self._resend_call([sender]) if is_open and sender not in self.answers else []
        call_state.add_holder(sender)
        if sender in self.answers:
            return [REPEATED_UPDATE]
        if not is_open or (is_training_round and self.intake.is_outdated(message)):
            return [LATE_UPDATE]
        reason = self.intake.refusal_reason(sender, message, self.children, self.answers, self.missing_members())
        # An empty reason means that the answer is held back, because another member may claim the same slots.
        if reason is not None:
            return self._refuse_update(sender, reason, now) if reason else []
        self.closing_policy.record_arrival(now)
        self.errors_by_member.pop(sender, None)
        self.empty_members = tuple(name for name in self.empty_members if name != sender)
        if is_training_round:
            self.intake.record_input(message, now - self.closing_policy.opened_at)
        self.answers[sender] = MemberInput(
            message.slots, message.examples, message.metrics, message.examples_per_slot, message.evaluation
        )
        if isinstance(message, Ready):
            self.consensus.record_contacts(sender, message.contacts, now)
        if self.phase == "agreeing":  # the member is back in time, so the consensus restarts with it
            return self._start_consensus(now)
        add_ops = [self._add_update_op(sender, message)] if isinstance(message, MemberUpdate) else []
        return [*add_ops, *self._close_if_ready(now)]

    def _add_update_op(self, name: str, update: MemberUpdate) -> Command:
        running_sum = Handle(f"sum{self.call_state.round_number}-{self.open_count}")
        tag = ("added", self.call_state.round_number, self.open_count, name)
        return self.intake.add_update_op(name, update, self.call_state.template, running_sum, tag, self.excluded_blocks)

    def _on_member_error(self, name: str, reason: str, now: float) -> list[Command]:
        self.errors_by_member[name] = reason
        self.answers.pop(name, None)
        commands = self._start_consensus(now) if self._is_in_consensus(name) else self._close_if_ready(now)
        return [TROUBLED_UPDATE, *commands]

    def _refuse_update(self, name: str, reason: str, now: float) -> list[Command]:
        is_excluded = self.intake.record_refusal(name, reason)
        error_commands = self._on_member_error(name, f"its update was refused: {reason}", now)
        removal_commands = self._remove_member(name, now) if is_excluded else []
        return [*error_commands, *removal_commands]

    # -- a round closes --------------------------------------------------------------------

    def on_timer(self, now: float) -> list[Command]:
        return self.handle_channel_event(TimerFired(), now) if self.is_collecting else self._close_if_ready(now)

    def missing_members(self) -> tuple[str, ...]:
        """Return the called members whose answers are outstanding: live ones, and lost heads that are still awaited."""
        responded = {*self.answers, *self.errors_by_member, *self.empty_members}
        return tuple(
            name
            for name in self.called_members
            if (name in self.children or name in self.awaited_heads.deadlines) and name not in responded
        )

    def is_stalled(self) -> bool:
        """Whether the open round has no usable answers and nobody left to answer, as when all updates were refused."""
        return self.phase == "gathering" and not self._has_usable_answers() and not self.missing_members()

    def _has_usable_answers(self) -> bool:
        """Whether the answers can make a result. Masked updates can do so only in a large enough group."""
        return len(self.answers) >= MIN_GROUP_SIZE or len(self.answers) > len(self._masked_answers())

    def _close_if_ready(self, now: float) -> list[Command]:
        if self.phase != "gathering":
            return []
        self.awaited_heads.drop_expired(now)
        # An answer that was held back, because another member might claim the same slots, may now be decided.
        if (resolved_dispute := self.intake.pop_resolved_dispute(self.missing_members())) is not None:
            return self._receive_answer(*resolved_dispute, now)
        backed_off = tuple(name for name in self.backed_off if name in self.children)
        # Members in back-off are counted, so that backing off does not lower the quorum.
        member_count = len(self._live_called) + len(backed_off)
        all_answered = not self.missing_members()
        needs_backed_off = all_answered and backed_off and not self._has_enough_answers(member_count)
        if needs_backed_off and (calls := self._call_more_members(backed_off)):
            return calls
        if self.closing_policy.decide(now, len(self.answers), member_count, all_answered) != "open":
            return self._close_round(now)
        if not all_answered:
            return []
        failed_members = sorted(self.errors_by_member.keys() - set(self.intake.refused_members))
        if failed_members:
            self._fail_round(f"{failed_members[0]}: {self.errors_by_member[failed_members[0]]}")
            return []
        # If all members chosen for this round are gone, call the others.
        return self._call_more_members(tuple(name for name in self.children if name not in self.called_members))

    def _has_enough_answers(self, member_count: int) -> bool:
        """Whether the round can close without the members in back-off."""
        return len(self.answers) >= self.closing_policy.required_updates(member_count) and self._has_usable_answers()

    def _record_miss(self, name: str, now: float) -> None:
        # A job that moves examples between nodes (and so tracks lost trainers) uses no back-off, because examples moved
        # to a member in back-off would never be trained on.
        if self.intake.lost_trainers is None:
            self.backoff.record_miss(name, now)

    def _record_attendance(self, counted_members: Collection[str], now: float) -> None:
        """Clear the back-off of the members whose updates were counted, and record a miss for the silent ones."""
        for name in self.called_members:
            if name in counted_members:
                self.backoff.forget(name)
            elif name in self.children and name not in self.errors_by_member and name not in self.empty_members:
                self._record_miss(name, now)

    def _close_round(self, now: float) -> list[Command]:
        self.closing_policy.close()
        masked = self._masked_answers()
        if self.secure_sum and len(masked) >= MIN_GROUP_SIZE:
            self.phase = "averaging"
            instance = (self.own_lineage[0], self.own_lineage[1])
            ready = {name: (answer.slots.members[0], answer.examples) for name, answer in masked.items()}
            return self.secure_sum.begin_attempt(
                self.call_state.round_number, instance, self.checkpoint_label or 0, ready, now
            )
        if not self._has_usable_answers():
            if self.errors_by_member and not self.missing_members():
                name = min(self.errors_by_member)
                self._fail_round(f"too few {TOO_FEW_SUBJECT}: {name}: {self.errors_by_member[name]}")
            return []
        self.answers = {name: answer for name, answer in self.answers.items() if name not in masked}
        self._record_attendance(self.answers, now)
        return self._start_averaging(now)

    def _start_averaging(self, now: float) -> list[Command]:
        if self.call_state.evaluate == "only":
            self._finish_round(self.call_state.template)
            return []
        if self.call_state.d2d:
            return self._start_consensus(now)
        self.phase = "averaging"
        tag = ("mean", self.call_state.round_number, self.open_count)
        return [self.intake.merge_op(self.call_state.template, tag, self.excluded_blocks)]

    def on_op_completed(self, event: OpCompleted) -> list[Command]:
        awaits_result = self.phase in ("averaging", "joining")
        match event.tag:
            case ("mean" | "joined", _, self.open_count) if awaits_result:
                self.size_bytes = int(event.numbers.get("bytes", self.size_bytes))
                # With too few updates for the job's aggregation rule, the op takes their median.
                if event.numbers.get("median"):
                    self.intake.last_underfilled_round = self.call_state.round_number
                self._finish_round(event.refs.get("weights") or self.consensus.slices[0])
            case self.consensus.error_op_tag if self.phase == "judging":
                self.consensus.error = event.numbers["error"]
                self.consensus.error_metrics = event.numbers
                return self._on_error_measured()
        return []

    def on_op_failed(self, event: OpFailed, now: float) -> list[Command]:
        """Refuse the update that made an op fail, or fail the round if no member is at fault.

        The first element of the tag says what the op did. "added" checked a member's update, and "mean" merged the
        updates. In d2d mode, "spread" measured the consensus error, "joined" assembled the result, and "part" checked
        the result of one connected component of the members.
        """
        match event.tag:
            case ("added", _, self.open_count, str() as name):
                return self._refuse_update(name, event.why, now)
            # Every update was refused.
            case ("mean", _, self.open_count) if not self.answers:
                self.phase = "gathering"
                return self._close_if_ready(now)
            case ("part", str() as name, *epoch) if tuple(epoch) == self.consensus.epoch and self.phase == "joining":
                self.phase = "agreeing"
                self.open_count += 1
                return self._refuse_update(name, event.why, now)
            case ("joined", round_number, self.open_count) if self.phase == "joining":
                # Ask one member for the full result, so that a wrong result can be traced to its sender.
                if len(self.consensus.slice_senders) > 1 and not self.consensus.component_by_member:
                    self.phase = "pulling"
                    return self.consensus.request_result(int(round_number), from_one_member=True)
                self.phase = "agreeing"
                return self._refuse_update(self.consensus.slice_senders[0], event.why, now)
            case ("mean", _, self.open_count):
                self._fail_round(f"averaging failed in round {self.call_state.round_number}: {event.why}")
            case ("spread", _, *epoch) if tuple(epoch) == self.consensus.epoch:
                self._fail_round(
                    f"measuring the consensus error failed in round {self.call_state.round_number}: {event.why}"
                )
        return []

    def _fail_round(self, reason: str) -> None:
        self.phase = "idle"
        self.failure_reason = reason

    def _finish_round(self, weights: Ref) -> None:
        d2d = self.call_state.d2d
        counted_inputs = [self.answers[name] for name in (self.consensus.members if d2d else sorted(self.answers))]
        if d2d:
            result = ClusterResult.from_inputs(
                weights, counted_inputs, self.consensus.error, self.consensus.error_bound()
            )
        else:
            result = ClusterResult.from_inputs(weights, counted_inputs, None)
        # The number of values that were clipped for masking adds up over clusters, whereas other metrics are means.
        clipped_counts = (answer.metrics.get(CLIPPED_COUNT_METRIC, 0.0) for answer in self.answers.values())
        if self.secure_sum and (total := sum(count for count in clipped_counts if is_number_in_range(count, 0.0))):
            result.metrics[CLIPPED_COUNT_METRIC] = total
        self.result = result
        if self.intake.member_models:
            # The aggregation rule has kept each member's model. Pass the (model, input) pairs on in the order of slots.
            member_models = sorted(
                ((model, self.answers[name]) for name, (model, _) in self.intake.member_models.items()),
                key=lambda pair: pair[1].slots.members,
            )
            self.result = replace(self.result, member_models=tuple(member_models))
        self.phase = "idle"
        self.call_state.weights = None
        self.intake.open_round()
        self.consensus.clear()

    def evaluation_sums(self) -> EvaluationSums | UnsetType:
        """Add up the members' evaluations of the last round's initial weights. Return UNSET if it asked for none."""
        if self.call_state.evaluate is UNSET:
            return UNSET
        return EvaluationSums.add_up(
            ((answer.slots, answer.evaluation) for _, answer in sorted(self.answers.items())), self.job_metrics
        )

    # -- masked updates: the channel collects their sum ------------------------------------

    @property
    def is_collecting(self) -> bool:
        return self.secure_sum is not UNSET and self.secure_sum.busy

    def is_channel_event(self, event: Event) -> bool:
        """Whether the event is a message or an op result that belongs to the masked sum."""
        return self.secure_sum is not UNSET and self.secure_sum.can_handle(event)

    def _masks_member(self, name: str) -> bool:
        """Whether this member only reports that its update is ready, and later adds it to the masked sum."""
        return self.secure_sum is not UNSET and name in self.children and not self.children[name].is_head

    def _is_masked(self, slots: Slots) -> bool:
        """Whether an answer for these slots stands for a masked update. That of a head has MIN_GROUP_SIZE or more."""
        return self.secure_sum is not UNSET and len(slots) <= 1

    def handle_channel_event(self, event: Event, now: float) -> list[Command]:
        """Pass an event to the channel, and continue the round if the event has ended the masked sum."""
        if not (channel := self.secure_sum):
            return []
        match event:
            # Once the set of members in the sum is final, a trainer that has moved to another cluster matters too,
            # because it may still hold shares of their secret keys.
            case Joined(peer) if peer.task in self.children or channel.is_set_final:
                commands = channel.on_joined(peer.task)
            case Left(peer):
                commands = channel.on_left(peer.task, now)
            case TimerFired():
                commands = channel.on_timer(now)
            case _:
                template = None if self.call_state.evaluate == "only" else self.call_state.weights
                commands = channel.handle(event, template, now)
        match channel.take_outcome():
            case SumUnmasked() as outcome:
                commands += self._on_secure_sum(outcome, now)
            case AttemptAbandoned(dropped):
                commands += self._gather_again(dropped, now)
            case AggregationFailed(reason):
                self._fail_round(f"secure aggregation failed: {reason}")
        return commands

    def _masked_answers(self) -> dict[str, MemberInput]:
        return {name: answer for name, answer in self.answers.items() if self._is_masked(answer.slots)}

    def _drop_masked_answer(self, name: str) -> None:
        """Forget a member's masked answer. The update stays on its node, so it is lost with the member's instance."""
        if self.phase == "gathering" and name in self.answers and self._is_masked(self.answers[name].slots):
            del self.answers[name]

    def _gather_again(self, dropped: dict[str, str], now: float) -> list[Command]:
        """Gather again after too many members dropped out of the sum, and call all trainers that are not ready.

        `dropped` maps each of those members to its error, which may be empty.
        """
        self.phase = "gathering"
        for name in [name for name in self.answers if name in dropped or name not in self.children]:
            self._drop_masked_answer(name)
        self.errors_by_member |= {name: reason for name, reason in dropped.items() if reason}
        trainers = [name for name, child in self.children.items() if not child.is_head and name not in self.backed_off]
        self.called_members = tuple(sorted({*self.called_members, *trainers}))
        return [
            *self._resend_call(name for name in self.missing_members() if name in self.children),
            *self._close_if_ready(now),
        ]

    def _on_secure_sum(self, unmasked: SumUnmasked, now: float) -> list[Command]:
        """Count the unmasked sum as one input, under the name of its first member."""
        masked = self._masked_answers()
        first_member = unmasked.members[0]
        slots = Slots.of(*(masked[name].slots.members[0] for name in unmasked.members))
        examples = sum(masked[name].examples for name in unmasked.members)
        evaluation = EvaluationSums((unmasked.metrics.evaluation,)) if unmasked.metrics.evaluation else UNSET
        head_answers = {name: answer for name, answer in self.answers.items() if name not in masked}
        self.errors_by_member |= unmasked.declined
        self._record_attendance({*head_answers, *unmasked.members}, now)
        self.answers = head_answers | {
            first_member: MemberInput(slots, examples, unmasked.metrics.training, evaluation=evaluation)
        }
        if head_answers and unmasked.weights is not None:
            mean = MemberUpdate(
                self.call_state.round_number, self.call_state.lineage, unmasked.weights, examples, slots
            )
            return [self._add_update_op(first_member, mean), *self._start_averaging(now)]
        self._finish_round(unmasked.weights or self.call_state.template)
        assert self.result is not None
        self.result = replace(self.result, member_count=len(unmasked.members))
        return []

    # -- d2d: the members agree ------------------------------------------------------------

    def _start_consensus(self, now: float) -> list[Command]:
        """Start a new epoch from the inputs of all ready members. If there are none, return to gathering."""
        examples = {name: self.answers[name].examples for name in sorted(self.answers) if name in self.children}
        if not examples:
            # Members that answered too late are called again.
            self.call_state.holders = ()
            return self._gather_live_members(now)
        self.phase = "agreeing"
        neighbour_transfer_s = (
            self.mode_chooser.costs.d2d_latency_s + self._model_bytes / self.mode_chooser.costs.d2d_bytes_s
        )
        return self.consensus.begin_epoch(
            examples,
            # After a restore the Call's lineage may be the earlier instance's, so the current one is appended.
            (*self.call_state.lineage, *self.own_lineage),
            self.call_state.round_number,
            now,
            neighbour_transfer_s,
        )

    def _restart_consensus_without(self, name: str, now: float) -> list[Command]:
        """Restart the consensus after losing a member. If it heads a cluster, first wait for its replacement."""
        if name not in self.awaited_heads.deadlines:
            return self._start_consensus(now)
        return self._gather_live_members(now)

    def _gather_live_members(self, now: float) -> list[Command]:
        """Return from a consensus to gathering, without the answers of lost members."""
        self.phase = "gathering"
        self.answers = {name: answer for name, answer in self.answers.items() if name in self.children}
        return [*self._call_unreached(), *self._close_if_ready(now)]

    def _on_error_measured(self) -> list[Command]:
        if extend_commands := self.consensus.add_iterations_if_needed():
            self.phase = "agreeing"
            return extend_commands
        self.phase = "pulling"
        return [
            ReportMetric("consensus_error", self.consensus.error),
            *self.consensus.request_result(self.call_state.round_number),
        ]

    def status_note(self) -> str:
        """Return a note for the user on the averaging mode and its reason, refused updates and stragglers."""
        mode = "d2d" if self.call_state.d2d else "vertical"
        mode_note = f"{mode}: {self.mode_chooser.reason}" if self.mode_chooser.reason else ""
        backoff_note = self.backoff.status_note(
            self.children, self.intake.strikes.node_by_task, self.closing_policy.stragglers, may_accept_late=False
        )
        return join_notes(
            mode_note, self.intake.status_note(), backoff_note, self.secure_sum.status_note() if self.secure_sum else ""
        )

    def waiting(self) -> Waiting | None:
        """Describe what the round is waiting for, for the job's status."""
        since = self.closing_policy.opened_at
        if self.secure_sum and self.is_stalled() and (self.answers or self.empty_members):
            what = f"a cluster with enough {TOO_FEW_SUBJECT}"
            return Waiting(what, len(self.answers), MIN_GROUP_SIZE, self.empty_members, since)
        if self.secure_sum and (waiting := self.secure_sum.waiting()):
            return waiting
        if self.phase in ("agreeing", "pulling"):
            return self.consensus.waiting(self.phase == "pulling", since)
        if self.phase != "gathering":
            return None
        missing = self.missing_members()
        if not missing and not self.answers:
            return Waiting("members", 0, 1, (), since)
        what = "ready members" if self.call_state.d2d else "updates"
        return self.closing_policy.waiting(what, len(self.answers), missing, len(self.answers) + len(missing))
