"""How models and aggregates travel through an aggregator: plain, or compressed with a residual of its own (ADR 41). Pure."""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import Delivered, Event, OpNumbers, Ran, Ref, Run, Tag
from fog_learning.compression.change_log import HeldModel
from fog_learning.compression.descriptor import seed_of
from fog_learning.compression.follower import Follower
from fog_learning.compression.messages import Delivery, Receipt, Stamp
from fog_learning.protocols.tree.channel import PLAIN_MEMBER, Received
from fog_learning.protocols.tree.compressed import CompressedMemberChannel, Downlink
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import Agreed, Call, Lagging

KEPT: Final = 2
"""Residuals that a head keeps of aggregates that have counted, and as many of others; a root that falls back needs the older ones."""


class KeptResidual(Struct, frozen=True):
    """The residual behind one aggregate."""

    round: int
    stamp: Stamp
    rest: Ref
    examples: int


class HeadResidual(Struct):
    """Error feedback at a head (ADR 41), which goes on from the residual behind its last aggregate that has counted.

    Any later one is undone as a whole, because the members take their own updates back. The residual stands for as many examples as its aggregate.
    """

    learner: bool
    """The job has a Learner, which does not run here: the first model comes whole from the parent."""
    carried: list[KeptResidual] = field(default_factory=list)
    start: KeptResidual | None = None
    """Of the open round; None: zeros."""
    aggregate: Agreed | None = None
    """The cluster's result, while it is being encoded."""

    def open(self, receipt: Receipt | None) -> None:
        counted = receipt.counted[-KEPT:] if receipt is not None else ()
        marks = {(each.round, each.stamp.mark): each for each in self.carried}
        self.start = marks.get(counted[-1]) if counted else None
        others = [each for mark, each in marks.items() if mark not in counted]
        self.carried = [
            *(marks[mark] for mark in counted if mark in marks),
            *[each for each in others if not counted or each.round > counted[-1][0]][-KEPT:],
        ]


class AggregatorChannel(Struct):
    """Takes whole models from the parent, and sends the cluster's mean as it is. Its docstrings describe the interface."""

    def receive(self, event: Event, member: ClusterMember, now: float) -> Received:
        """Take any event before the aggregator does."""
        return PLAIN_MEMBER.receive(event, member, now)

    def open(self, call: Call) -> None:
        """Begin to work on a call of the parent."""

    def encode(self, call: Call, aggregate: Agreed, tag: Tag) -> Run | None:
        """Return the op that makes an update of the cluster's result; None if that travels as it is."""
        return None

    def encoded(self, call: Call, event: Ran, now: float) -> tuple[Agreed, dict[str, Stamp]]:
        """Take the end of that op. Returns the result with the update in place of its weights, and the stamps of all senders in it."""
        raise TypeError("a plain channel encodes nothing")

    def copied(self) -> tuple[CompressedMemberChannel, HeadResidual] | None:
        """Return the channel's state for the replica of a checkpoint; None if a replica holds the whole aggregator."""
        return None


class CompressedAggregatorChannel(AggregatorChannel):
    """Follows the root's reference model, and is the ModelSource of the links below it. Those of the lowest layers may be plain."""

    above: CompressedMemberChannel
    residual: HeadResidual
    head: ClusterHead

    def receive(self, event: Event, member: ClusterMember, now: float) -> Received:
        below = self.head.intake.compressed
        answers = below.receive(event, self, self.head.children) if below else []
        match event:
            case Delivered(_, Lagging()):
                return answers
            case Delivered(_, Call()) if below:  # its members could not follow a model that is not the root's
                return None
        return self.above.receive(event, member, now)

    def open(self, call: Call) -> None:
        if (base := _base_of(call)) is not None:
            self.residual.open(self.above.receipts.get(self.head.me))
            if below := self.head.intake.compressed:
                below.open(base, self.above.receipts)

    def downlink(self, member: str) -> Downlink:
        below, call = self.head.intake.compressed, self.above.call
        assert below and below.base is not None
        return Downlink(below.base, self.above.client.follower.log, call.up if call else None)

    def sent(self, member: str, model: Delivery | None) -> None:
        """Only the root measures links."""

    def encode(self, call: Call, aggregate: Agreed, tag: Tag) -> Run | None:
        if (base := _base_of(call)) is None:
            return None
        self.residual.aggregate, start, client = aggregate, self.residual.start, self.above.client
        refs, seed = {"weights": aggregate.weights, **base.inputs}, seed_of(client.seed, client.slot, call.number)
        numbers: OpNumbers = {"scheme": str(client.up), "seed": seed, "feedback": int(client.residual.feedback), "base": base.digest}
        if start is None:
            return Run("code_update", refs, tag, numbers)
        return Run("code_update", {**refs, "rest": start.rest}, tag, {**numbers, "scale": start.examples / aggregate.examples})

    def encoded(self, call: Call, event: Ran, now: float) -> tuple[Agreed, dict[str, Stamp]]:
        residual, start = self.residual, self.residual.start
        assert residual.aggregate is not None
        aggregate, residual.aggregate = replace(residual.aggregate, weights=event.refs["coded"]), None
        stamp = Stamp(int(event.numbers["mark"]), call.number if start is None else start.stamp.life, event.numbers["left"])
        if "rest" in event.refs:
            residual.carried.append(KeptResidual(call.number, stamp, event.refs["rest"], aggregate.examples))
        if (called_at := self.above.client.called_at) is not None:
            aggregate = replace(aggregate, numbers={**aggregate.numbers, "busy_s": now - called_at})
        below = self.head.intake.compressed
        stamps = below.counted(self.head.answers) if below else {}
        return aggregate, stamps | {self.head.me: stamp}

    def copied(self) -> tuple[CompressedMemberChannel, HeadResidual]:
        """Without models and residuals. The parent sends the model again, and the root names the loss."""
        client, learner = self.above.client, self.residual.learner
        client = replace(client, follower=Follower(client.follower.remembers, client.follower.relays), started=learner)
        return CompressedMemberChannel(client), HeadResidual(learner)


PLAIN_AGGREGATOR: Final = AggregatorChannel()


def _base_of(call: Call) -> HeldModel | None:
    """Return the reference model of a Call that stands for a LeanCall; None for any other."""
    return HeldModel(call.model.digest, call.weights, call.model.known) if call.model else None
