"""Secure aggregation (Bonawitz et al. 2017) inside one cluster of hierarchical federated learning.

With the channels here, a trainer answers the head's Call, which opens a round, only with Ready, and keeps its update.
The head then collects the sum of the trainers' masked updates, which counts as one input (one member's contribution) to
the round. Members that head clusters of their own send their means as usual, through the plain or compressed channel
that the secure one wraps.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec import Struct

from fog_common.runtime.machine import Command, Delivered, Event, Joined, Left, Metrics, Ref, Send, TimerFired, Waiting
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range
from fog_learning.job.privacy import MIN_GROUP_SIZE
from fog_learning.protocols.consensus.member import ConsensusShare
from fog_learning.protocols.secure.channel import (
    CLIPPED_COUNT_METRIC,
    TOO_FEW_SUBJECT,
    AggregationFailed,
    AttemptAbandoned,
    SecureClientChannel,
    SecureServerChannel,
    SumUnmasked,
)
from fog_learning.protocols.secure.messages import KeyRequest, LocalUpdate, SummedMetrics
from fog_learning.protocols.tree.channel import HeadChannel, MemberChannel, ReceiveResult
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import (
    Call,
    Child,
    ExtendConsensus,
    MemberInput,
    Ready,
    ResultRequest,
    StartConsensus,
)


class SecureHeadChannel(Struct):
    """A HeadChannel that collects the masked sum of a cluster's trainers, and delegates everything else to `inner`."""

    inner: HeadChannel
    secure_sum: SecureServerChannel

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def masks_member(self, child: Child) -> bool:
        return not child.is_head

    def is_masked(self, slots: Slots) -> bool:
        """Whether an answer that covers these slots is a trainer's.

        A trainer has one slot, whereas the input of a head covers at least MIN_GROUP_SIZE.
        """
        return len(slots) <= 1

    def reset(self) -> None:
        self.secure_sum.reset()

    def begin_masked_sum(
        self,
        round_number: int,
        instance: tuple[int, int],
        checkpoint_label: int,
        ready_members: Mapping[str, MemberInput],
        now: float,
    ) -> list[Command]:
        """Start to collect the masked sum of the members that have answered with Ready.

        `instance` identifies the head's current process, and `checkpoint_label` numbers the checkpoint that will hold
        the sum.
        """
        slot_and_examples = {name: (ready.slots.members[0], ready.examples) for name, ready in ready_members.items()}
        return self.secure_sum.begin_attempt(round_number, instance, checkpoint_label, slot_and_examples, now)

    @property
    def is_collecting(self) -> bool:
        return self.secure_sum.busy

    def can_handle(self, event: Event) -> bool:
        return self.secure_sum.can_handle(event)

    def handle(
        self, event: Event, children: Mapping[str, Child], template: Ref | None, now: float
    ) -> tuple[list[Command], SumUnmasked | AttemptAbandoned | AggregationFailed | None]:
        """Process an event. Return the commands, and the outcome of the masked sum if it has ended.

        `children` are the live members. `template` refers to a model with the shapes that the updates must have, and is
        None in a round that only evaluates.
        """
        match event:
            # Once the set of members in the sum is final, a trainer that has moved to another cluster matters too,
            # because it may still hold shares of their secret keys.
            case Joined(peer) if peer.task in children or self.secure_sum.is_set_final:
                commands = self.secure_sum.on_joined(peer.task)
            case Left(peer):
                commands = self.secure_sum.on_left(peer.task, now)
            case TimerFired():
                commands = self.secure_sum.on_timer(now)
            case _:
                commands = self.secure_sum.handle(event, template, now)
        return commands, self.secure_sum.take_outcome()

    def round_metrics(self, inputs: Iterable[MemberInput]) -> Metrics:
        """Return how many values of the updates were clipped to the range that can be masked.

        This count adds up over clusters, whereas all other metrics are means.
        """
        clipped_counts = [member_input.metrics.get(CLIPPED_COUNT_METRIC, 0.0) for member_input in inputs]
        total = sum(count for count in clipped_counts if is_number_in_range(count, 0.0))  # neither negative nor huge
        return {CLIPPED_COUNT_METRIC: total} if total else {}

    def wake_time(self) -> float | None:
        return self.secure_sum.wake_time()

    def waiting(
        self, is_stalled: bool, answer_count: int, empty_members: tuple[str, ...], since: float
    ) -> Waiting | None:
        """Describe what the round is waiting for, for the job's status.

        `is_stalled` says that too few members have answered and nobody else will. `empty_members` have reported that
        they have nothing to contribute.
        """
        if is_stalled and (answer_count or empty_members):
            return Waiting(
                # This reads "a cluster with enough nodes with an update", followed by the number that is needed.
                f"a cluster with enough {TOO_FEW_SUBJECT}",
                answer_count,
                MIN_GROUP_SIZE,
                empty_members,
                since,
            )
        return self.secure_sum.waiting()

    def problem_note(self) -> str | None:
        return self.secure_sum.status_note() or None


class SecureMemberChannel(Struct):
    """A MemberChannel that lets a trainer's update leave the node only masked, and delegates the rest to `inner`."""

    inner: MemberChannel
    secure_sum: SecureClientChannel

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def receive(self, event: Event, member: ClusterMember, now: float) -> ReceiveResult:
        """Handle the events of secure aggregation, drop unsafe messages, and pass everything else to `inner`."""
        match event:
            case Delivered(sender, KeyRequest() as request) if not member.accepts_from(sender, request):
                return []
            case Delivered(
                sender, StartConsensus() | ExtendConsensus() | ResultRequest() | ConsensusShare() as message
            ) if member.accepts_from(sender, message):
                return []  # averaging with its neighbours would show them the update
        commands = self.secure_sum.handle(event)
        return self.inner.receive(event, member, now) if commands is None else commands

    def send_input(self, call: Call, member: ClusterMember) -> list[Command]:
        """Answer the call with Ready, and hold the update and its metrics back until the head asks for them masked."""
        # `d2d` (device to device) asks the members to average among themselves, whereas in a "vertical" cluster the
        # head does the averaging. `model` is set in a compressed cluster.
        if call.d2d or call.model:
            reason = "secure aggregation needs a cluster that is vertical and not compressed"
            return [call.decline(reason, is_empty=True)]
        # `subtotals` pools the evaluation metrics by groups of nodes. A trainer has only its own.
        metrics = SummedMetrics(member.metrics, member.evaluation.subtotals[0] if member.evaluation else {})
        trained_weights = None if call.evaluate == "only" else member.weights
        # `base_digest` identifies the weights from which the training started.
        update = LocalUpdate(call.round_number, member.base_digest, member.examples, metrics)
        self.secure_sum.hold(update, trained_weights, call.weights)
        ready = Ready(call.round_number, call.lineage, member.examples, member.slots)
        # The message is kept for resending until the root of the tree has safely checkpointed this round.
        return [Send(call.head, ready, keep=call.root_round)]

    def metric_commands(self, metrics: Metrics) -> list[Command]:
        """Report nothing, because the node's heartbeats would reveal its training loss."""
        return []
