"""The channels of a cluster with secure aggregation (ADR 66).

Trainers answer a call only with Ready. The head then collects the sum of their masked updates, which counts as one
input. Members that head clusters send their means as usual, through the plain or compressed channel that the secure one
wraps.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec import Struct

from fog_common.runtime.machine import Command, Delivered, Event, Joined, Left, Metrics, Ref, Send, TimerFired, Waiting
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation_sums import is_plausible
from fog_learning.job.privacy import MIN_GROUP_SIZE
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
from fog_learning.protocols.tree.consensus_member import ConsensusShare
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import (
    Call,
    Child,
    ExtendConsensus,
    MemberInput,
    NoUpdate,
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
        """Whether the answer is a trainer's. The input of a head covers at least MIN_GROUP_SIZE slots."""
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
        return self.secure_sum.begin_attempt(
            round_number,
            instance,
            checkpoint_label,
            {name: (each.slots.members[0], each.examples) for name, each in ready_members.items()},
            now,
        )

    @property
    def is_collecting(self) -> bool:
        return self.secure_sum.busy

    def can_handle(self, event: Event) -> bool:
        return self.secure_sum.can_handle(event)

    def handle(
        self, event: Event, children: Mapping[str, Child], template: Ref | None, now: float
    ) -> tuple[list[Command], SumUnmasked | AttemptAbandoned | AggregationFailed | None]:
        match event:
            # A trainer that has moved to another cluster may still hold key shares.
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
        """Return the total count of clipped values. It adds up over clusters, whereas all other metrics are means."""
        clipped_counts = [each.metrics.get(CLIPPED_COUNT_METRIC, 0.0) for each in inputs]
        total = sum(count for count in clipped_counts if is_plausible(count, 0.0))
        return {CLIPPED_COUNT_METRIC: total} if total else {}

    def wake_time(self) -> float | None:
        return self.secure_sum.wake_time()

    def waiting(
        self, is_stalled: bool, answer_count: int, empty_members: tuple[str, ...], since: float
    ) -> Waiting | None:
        if is_stalled and (answer_count or empty_members):
            return Waiting(
                f"a cluster with enough {TOO_FEW_SUBJECT}", answer_count, MIN_GROUP_SIZE, empty_members, since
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
        if call.d2d or call.model:
            reason = "secure aggregation needs a cluster that is vertical and not compressed"
            return [Send(call.head, NoUpdate(call.round_number, call.lineage, reason, is_empty=True), latest=True)]
        metrics = SummedMetrics(member.metrics, member.evaluation.subtotals[0] if member.evaluation else {})
        trained_weights = None if call.evaluate == "only" else member.weights
        self.secure_sum.hold(
            LocalUpdate(call.round_number, member.base_digest, member.examples, metrics), trained_weights, call.weights
        )
        return [
            Send(call.head, Ready(call.round_number, call.lineage, member.examples, member.slots), keep=call.root_round)
        ]

    def metric_commands(self, metrics: Metrics) -> list[Command]:
        """Report nothing, because the node's heartbeats would reveal its loss."""
        return []
