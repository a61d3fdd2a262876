"""The secure forms of a cluster's channels (ADR 66). Trainers only report that they are Ready, and their masked sum then counts as one input.

Members that head clusters themselves send their means as usual, through the plain or compressed channel inside the secure one.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from fog_common.runtime.machine import Command, Delivered, Event, Handle, Joined, Left, Numbers, Ran, Ref, Run, Send, Tag, Waiting, Woke
from fog_common.wire.control.slots import Slots
from fog_learning.compression.error_feedback import SentUpdate
from fog_learning.core.evaluation_sums import credible
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.privacy import SMALLEST_GROUP
from fog_learning.protocols.secure.channel import CUT, TOO_FEW, Abandoned, Broken, Opened, SecureClientChannel, SecureServerChannel
from fog_learning.protocols.secure.messages import KeyRequest, Metrics, OwnUpdate
from fog_learning.protocols.tree.channel import HeadChannel, MemberChannel, Received
from fog_learning.protocols.tree.consensus_member import Share
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import Call, Child, Contribution, Input, More, Neighbours, NoContribution, Pull, Ready
from fog_learning.protocols.tree.subtrees import Places


class SecureHeadChannel(HeadChannel):
    """Collects the masked sum of a cluster's trainers."""

    inner: HeadChannel
    secure: SecureServerChannel

    def calls(self, calls: Mapping[str, Call], children: Mapping[str, Child], places: Places, latest: bool = True) -> list[Command]:
        return self.inner.calls(calls, children, places, latest)

    def take(
        self, rules: Aggregation, name: str, update: Contribution, places: Places, like: Ref, total: Handle, tag: Tag, without: str
    ) -> tuple[Run, Ref | None]:
        return self.inner.take(rules, name, update, places, like, total, tag, without)

    def merge(self, rules: Aggregation, models: Sequence[tuple[Ref, float]], like: Ref, total: Handle | None, tag: Tag, without: str) -> Run:
        return self.inner.merge(rules, models, like, total, tag, without)

    def note(self) -> str:
        return self.inner.note()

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

    def problems(self) -> str:
        return self.secure.note()


class SecureMemberChannel(MemberChannel):
    """Holds a trainer's update back, so that it leaves the node only masked."""

    inner: MemberChannel
    secure: SecureClientChannel

    @property
    def stateless(self) -> bool:
        return self.inner.stateless

    def receive(self, event: Event, member: ClusterMember, now: float) -> Received:
        match event:
            case Delivered(sender, KeyRequest() as request) if not member.obeys(sender, request):
                return []
            case Delivered(sender, Neighbours() | More() | Pull() | Share() as message) if member.obeys(sender, message):
                return []  # averaging with its neighbours would show them the update
        commands = self.secure.handle(event)
        return self.inner.receive(event, member, now) if commands is None else commands

    def repeat(self, call: Call) -> SentUpdate | None:
        return self.inner.repeat(call)

    def skip(self, call: Call, tag: Tag) -> Run | None:
        return self.inner.skip(call, tag)

    def encode(self, call: Call, trained: Ref, tag: Tag, examples: int, numbers: Numbers) -> Run | None:
        return self.inner.encode(call, trained, tag, examples, numbers)

    def encoded(self, call: Call, event: Ran, now: float) -> SentUpdate:
        return self.inner.encoded(call, event, now)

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
