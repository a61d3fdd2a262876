"""The aggregator of fog: an inner node of the tree (protocol and ops: fog_learning.methods.fog.method)."""

from __future__ import annotations

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Failed,
    Joined,
    Left,
    Measure,
    Nearby,
    Numbers,
    Peer,
    Ran,
    Ref,
    Regrouped,
    Rewound,
    Save,
    Send,
    Started,
    Waiting,
    Woke,
)
from fog_common.wire.control.slots import Slots
from fog_learning.compression.messages import Stamp
from fog_learning.methods.fog.aggregator_channel import PLAIN_AGGREGATOR, AggregatorChannel, CompressedAggregatorChannel, HeadResidual
from fog_learning.methods.fog.plan import Blocks, Plan
from fog_learning.protocols.rounds.local_steps import TRAINING_S
from fog_learning.protocols.rounds.timers import Alarm
from fog_learning.protocols.tree.compressed import CompressedMemberChannel
from fog_learning.protocols.tree.evaluation import EvaluationSums
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import BOUND, Agreed, Call, Lacking, NoContribution, Said
from fog_learning.protocols.tree.round_call import Cohort


class Aggregator(Alarm, kw_only=True):
    """The head of one cluster and a member of its parent's. For each call it runs `period` rounds with its members, and answers with their mean."""

    plan: Plan
    blocks: Blocks
    me: str
    head: ClusterHead
    member: ClusterMember
    newest: int = 0
    doing: Call | None = None
    base: Ref | None = None
    """deep: the newest whole model from the root."""
    basis: int = -1
    """The root's round of `base`; -1: members that lack blocks cannot use it."""
    lacks: bool = False
    """This node waits for a whole model that it asked for."""
    block: int = 0
    """Finished in-block rounds of the parent's round."""
    period: int = 1
    """In-block rounds of a parent's round."""
    counts: dict[int, int] = field(default_factory=dict)
    """Examples by slot of all in-block rounds so far: a slot may be in one of them and miss another."""
    deserted: bool = False
    """The parent knows that the cluster is empty."""
    saved: int = 0
    since: float = 0.0
    compressed: CompressedMemberChannel | UnsetType = field(default=UNSET, name="coding")
    """With `residual`, the state of `channel`."""
    evaluation: EvaluationSums | UnsetType = UNSET
    """Of the parent's weights, which only the first in-block round evaluates."""
    residual: HeadResidual | UnsetType = UNSET
    sums: Numbers | UnsetType = UNSET
    """The numbers that add up over the in-block rounds."""

    @property
    def channel(self) -> AggregatorChannel:
        return CompressedAggregatorChannel(self.compressed, self.residual, self.head) if self.compressed and self.residual else PLAIN_AGGREGATOR

    def react(self, event: Event, now: float) -> list[Command]:
        self.head.saves_as(self.saved + 1)
        match self.channel.receive(event, self.member, now):
            case Call() as call:
                return [*self.member.called(call), *self._called(call, now)]
            case list() as commands:
                return commands
        commands = self._react(event, now)
        self.saved = max([self.saved, *(command.label for command in commands if isinstance(command, Save))])  # the head may have saved
        return commands

    def _react(self, event: Event, now: float) -> list[Command]:
        if self.head.channel.concerns(event):
            return self._after(self.head.handle(event, now), now)
        if isinstance(event, Joined):
            self.head.intake.places.meet(event.peer, event.peer.parent == self.me)
        match event:
            case Started(roster):
                self.since = now
                self.head.meet(roster, self._mine(roster))
            case Rewound(_, roster):
                self.member.meet(peer for peer in roster if peer.task == self.me)
                return self._after(self.head.renew(roster, self._mine(roster), now), now)
            case Regrouped(tree, tasks) if self.member.regroup(tree, (peer for peer in tasks if peer.task == self.me)):
                self.doing, self.member.weights, self.since = None, None, now
                self.head.regroup(tasks, [peer for peer in tasks if peer.parent == self.me], now)
            case Nearby(seconds):
                self.member.contacts = seconds
                self.head.on_the_move()
            case Joined(peer) if peer.parent == self.me:
                return self._after(self.head.joined(peer, now), now)
            case Joined() if self.head.secure and self.head.secure.named:  # a trainer that has moved away may still hold shares
                return self.head.handle(event, now)
            case Left(peer, False) if peer.parent == self.me:  # in order: Joined comes with its new instance
                return self._after(self.head.left(peer, now), now)
            case Delivered(sender, said) if isinstance(said, Said):
                return self._after(self.head.hear(sender, said, now), now)
            case Delivered(sender, said) if not self.member.obeys(sender, said):
                return [Measure("updates", 1, "bad")]
            case Delivered(sender, said):
                return self.member.hear(sender, said, now)
            case Ran(("encoded", opening)) if opening == self.head.opening and self.doing:
                return self._give(self.doing, *self.channel.encoded(self.doing, event, now), now)
            case Failed(("encoded", opening), why) if opening == self.head.opening:
                self.head.failed = f"compressing its aggregate failed: {why}"
                return self._after([], now)
            case Ran():
                return self._after([*self.head.ran(event), *self.member.ran(event, now)], now)
            case Failed():
                return self._after([*self.head.op_failed(event, now), *self.member.op_failed(event)], now)
            case Woke():
                return self._after([*self.member.woke(now), *self.head.woke(now)], now)
        return []

    def copied(self) -> Self | None:
        """Leave the models out after an encoded update, unless the head needs the round's weights for a masked sum."""
        if not self.member.stamps or self.head.channel.collecting or (lean := self.channel.copied()) is None:
            return None
        above, residual = lean
        return replace(self, head=self.head.copied(), member=replace(self.member, call=None), compressed=above, residual=residual)

    def times(self) -> tuple[float | None, ...]:
        return (self.member.stuck_at, self.head.wakes_at())

    def note(self) -> str:
        return self.head.note()

    def waiting(self, now: float) -> Waiting | None:
        round_ = Waiting("the initial full model" if self.lacks else "the next round", since=self.since)
        return self.head.waiting() or self.member.waiting(now) or round_

    def progress(self) -> int:
        return self.newest

    def _mine(self, roster: tuple[Peer, ...]) -> tuple[str, ...]:
        return tuple(peer.task for peer in roster if peer.parent == self.me)

    def _called(self, call: Call, now: float) -> list[Command]:
        """Take a call of the parent; an older round that is still open here was closed there without this cluster."""
        if call.line > self.member.line and call.chosen != self.head.calling.cohort.chosen:  # work with other slots does not serve this call
            self.doing, self.member.weights = None, None
        match self.member.verdict(call, self.doing, self.newest):
            case "elsewhere":
                return self.member.elsewhere(call)
            case "again":
                self.newest, self.doing = call.number, None
                return self.member.answer(call)
            case "adopt":
                self.doing, self.deserted = call, False
                return self._after(self.head.called_anew(call.line), now)
            case "begin":
                self.lacks = not self._has_base(call)
                if self.lacks:
                    self.newest = min(self.newest, call.number - 1)  # the answer is the same call
                    return [Send(call.head, Lacking(call.number, call.line), keep=call.root)]
                self.doing, self.newest, self.block, self.counts, self.deserted = call, call.number, 0, {}, False
                self.channel.open(call)
                return self._after(self._open(call.weights, now), now)
        return []

    def _has_base(self, call: Call) -> bool:
        """Keep the call's whole model; returns whether there is one for members that lack their blocks in this round."""
        if not self.blocks.deep:
            return True
        newest = self.blocks.newest_whole(call.root)
        if call.whole:  # in a whole round no member lacks blocks, and the weights may be those of the parent's block
            self.base, self.basis = call.weights, -1 if self.blocks.is_whole(call.root) else newest
        elif call.base is not None:
            self.base, self.basis = call.base, newest
        return call.whole or self.basis == newest

    def _open(self, weights: Ref, now: float) -> list[Command]:
        assert self.doing is not None
        call, root = self.doing, self.doing.root
        number = (call.number - 1) * self.period + self.block + 1
        whole = self.blocks.is_whole(root) if self.block else call.whole
        fraction = 1.0 if call.evaluate == "only" else self.plan.clusters
        cohort = Cohort.of(fraction, call.chosen, self.head.intake.places).weighed(call.gains, self.head.children)
        evaluate = UNSET if self.block else call.evaluate
        self.head.calling.steps = call.steps
        return self.head.open(number, root, call.line, weights, now, cohort, whole, self.base, self.blocks.without(root), evaluate)

    def _after(self, commands: list[Command], now: float) -> list[Command]:
        """Answer the parent if the cluster's round has failed or ended, or the cluster is empty."""
        call, agreed = self.doing, self.head.agreed
        if call is None:
            return commands
        if self.head.failed:
            why, self.doing, self.newest, self.since = self.head.failed, None, call.number - 1, now
            return [*commands, Send(call.head, NoContribution(call.number, call.line, why), latest=True)]
        if self.head.deserted() != self.deserted:
            self.deserted = not self.deserted
            if self.deserted:
                return [*commands, Send(call.head, NoContribution(call.number, call.line, "its cluster is empty", empty=True), latest=True)]
        if agreed is None:
            return commands
        self.head.agreed = None
        if not self.block:
            self.evaluation, self.sums = self.head.evaluation(), UNSET
        if call.evaluate == "only":  # no checkpoint: a new instance is called again
            self.doing, self.since, self.member.showings, self.member.evaluation = None, now, UNSET, self.evaluation
            self.member.hold(call, call.weights, agreed.examples, agreed.slots, {})
            return [*commands, *self.member.answer(call)]
        self.block += 1
        self.counts = dict(sorted({**self.counts, **agreed.counts}.items()))
        numbers = agreed.numbers | {name: value + agreed.numbers.get(name, 0.0) for name, value in (self.sums or {}).items()}
        agreed, self.sums = replace(agreed, numbers=numbers), UNSET
        if self.block < self.period:
            self.sums = {name: numbers[name] for name in (BOUND, TRAINING_S) if name in numbers} or UNSET
            return [*commands, *self._after(self._open(agreed.weights, now), now)]
        if self.plan.has_blocks:  # the weight counts all in-block rounds, not the last alone
            agreed = replace(agreed, examples=sum(self.counts.values()), slots=Slots.of(*self.counts))
        if encoding := self.channel.encode(call, agreed, ("encoded", self.head.opening)):
            return [*commands, encoding]
        return [*commands, *self._give(call, agreed, UNSET, now)]

    def _give(self, call: Call, agreed: Agreed, stamps: dict[str, Stamp] | UnsetType, now: float) -> list[Command]:
        self.doing, self.since = None, now
        self.saved = max(self.saved + 1, call.number)
        counts = tuple(self.counts.values()) if self.plan.has_blocks else ()
        self.member.showings, self.member.stamps = self.head.intake.shown(agreed.slots), stamps
        self.member.evaluation = self.evaluation
        self.member.hold(call, agreed.weights, agreed.examples, agreed.slots, agreed.numbers, counts)
        return [Save(self.saved), *self.member.answer(call)]
