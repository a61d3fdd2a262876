"""The secure forms of a cluster's channels (ADR 66). Trainers only report that they are Ready, and their masked sum then counts as one input.

Members that head clusters themselves send their means as usual, through the plain or compressed channel inside the secure one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec import Struct

from fog_common.runtime.machine import Command, Delivered, Event, Joined, Left, Numbers, Ref, Send, Waiting, Woke
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation_sums import credible
from fog_learning.job.privacy import SMALLEST_GROUP
from fog_learning.protocols.secure.channel import CUT, TOO_FEW, Abandoned, Broken, Opened, SecureClientChannel, SecureServerChannel
from fog_learning.protocols.secure.messages import KeyRequest, Metrics, OwnUpdate
from fog_learning.protocols.tree.channel import HeadChannel, MemberChannel, Received
from fog_learning.protocols.tree.consensus_member import Share
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import Call, Child, Input, More, Neighbours, NoContribution, Pull, Ready


class SecureHeadChannel(Struct):
    """A HeadChannel that collects the masked sum of a cluster's trainers, and leaves the rest to `inner`."""

    inner: HeadChannel
    secure: SecureServerChannel

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def masks(self, child: Child) -> bool:
        return not child.heads

    def is_masked(self, slots: Slots) -> bool:
        """The input of a head has at least SMALLEST_GROUP slots."""
        return len(slots) <= 1

    def reset(self) -> None:
        self.secure.reset()

    def collect(self, number: int, instance: tuple[int, int], label: int, ready: Mapping[str, Input], now: float) -> list[Command]:
        return self.secure.close(number, instance, label, {name: (each.slots.members[0], each.examples) for name, each in ready.items()}, now)

    @property
    def collecting(self) -> bool:
        return self.secure.busy

    def concerns(self, event: Event) -> bool:
        return self.secure.concerns(event)

    def handle(
        self, event: Event, children: Mapping[str, Child], like: Ref | None, now: float
    ) -> tuple[list[Command], Opened | Abandoned | Broken | None]:
        match event:
            case Joined(peer) if peer.task in children or self.secure.named:  # one that has moved away may still hold shares
                commands = self.secure.joined(peer.task)
            case Left(peer):
                commands = self.secure.left(peer.task, now)
            case Woke():
                commands = self.secure.woke(now)
            case _:
                commands = self.secure.handle(event, like, now)
        return commands, self.secure.take_outcome()

    def totals(self, inputs: Iterable[Input]) -> Numbers:
        """The cut values of the clusters add up, while all other metrics are means."""
        counts = [each.numbers.get(CUT, 0.0) for each in inputs]
        total = sum(count for count in counts if credible(count, 0.0))
        return {CUT: total} if total else {}

    def wakes_at(self) -> float | None:
        return self.secure.wakes_at()

    def waiting(self, deserted: bool, answers: int, empty: tuple[str, ...], since: float) -> Waiting | None:
        if deserted and (answers or empty):
            return Waiting(f"a cluster with enough {TOO_FEW}", answers, SMALLEST_GROUP, empty, since)
        return self.secure.waiting()

    def problems(self) -> str | None:
        return self.secure.note() or None


class SecureMemberChannel(Struct):
    """A MemberChannel that lets a trainer's update leave the node only masked, and leaves the rest to `inner`."""

    inner: MemberChannel
    secure: SecureClientChannel

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def receive(self, event: Event, member: ClusterMember, now: float) -> Received:
        match event:
            case Delivered(sender, KeyRequest() as request) if not member.obeys(sender, request):
                return []
            case Delivered(sender, Neighbours() | More() | Pull() | Share() as message) if member.obeys(sender, message):
                return []  # averaging with its neighbours would show them the update
        commands = self.secure.handle(event)
        return self.inner.receive(event, member, now) if commands is None else commands

    def answer(self, call: Call, member: ClusterMember) -> list[Command]:
        if call.d2d or call.model:
            reason = "secure aggregation needs a cluster that is vertical and not compressed"
            return [Send(call.head, NoContribution(call.number, call.line, reason, empty=True), latest=True)]
        metrics = Metrics(member.numbers, member.evaluation.parts[0] if member.evaluation else {})
        trained = None if call.evaluate == "only" else member.weights
        self.secure.hold(OwnUpdate(call.number, member.base, member.examples, metrics), trained, call.weights)
        return [Send(call.head, Ready(call.number, call.line, member.examples, member.slots), keep=call.root)]

    def measure(self, numbers: Numbers) -> list[Command]:
        """The node's heartbeats would carry its loss."""
        return []
