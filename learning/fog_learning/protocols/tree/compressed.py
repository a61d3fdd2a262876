"""The compressed forms of a cluster's channels (ADR 41), which let head and members go on with ordinary Calls. Pure.

Only the root codes models. A head sends each Call as a LeanCall with the root's changes as they are, decodes the updates, and passes stamps up
and receipts down. A member follows the root's reference model, and turns each LeanCall back into a Call.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from msgspec import field

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Handle, Joined, Left, Numbers, Ran, Ref, Rewound, Run, Send, Tag
from fog_learning.compression.change_log import ChangeLog, HeldModel
from fog_learning.compression.channel import CompressedClientChannel, decode, merge_decoded
from fog_learning.compression.error_feedback import SentUpdate
from fog_learning.compression.messages import Delivery, Receipt, Stamp
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.compression_scheme import Scheme
from fog_learning.protocols.tree.channel import HeadChannel, MemberChannel, Received
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import Call, Child, Contribution, Lagging, LeanCall, ModelWay, NoContribution
from fog_learning.protocols.tree.subtrees import Places


class Downlink(NamedTuple):
    """The reference model that a member is to follow, the changes that have led to it, and with `up: auto` the codec of its update."""

    model: HeldModel
    log: ChangeLog
    up: Scheme | None = None


class ModelSource(Protocol):
    """Where a head's channel gets its models: the root codes them, and an aggregator receives them from its parent."""

    def downlink(self, member: str) -> Downlink: ...

    def sent(self, member: str, model: Delivery | None) -> None:
        """Note a message to the member. model: that of a call; None for the answer to its Lagging."""


def sender_key(slot: int, task: str) -> str:
    """The name of a sender in stamps and receipts: its slot, or the task of a head."""
    return task if slot < 0 else str(slot)


class CompressedHeadChannel(HeadChannel, dict=True):
    """Passes the root's coded changes on, and decodes the members' updates. Each step of its machine must begin with `receive`."""

    allowed: list[Scheme]
    """The codecs of the members' updates."""
    base: HeldModel | None = None
    """The reference model of the newest round."""
    receipts: dict[str, Receipt] = field(default_factory=dict)
    """For the senders below this head, by `sender_key`."""
    told: dict[str, int] = field(default_factory=dict)
    """Member -> digest of the last model that it was sent."""
    stamps: dict[str, dict[str, Stamp]] = field(default_factory=dict)
    """Member -> the stamps of its update in this round."""
    held_back: dict[str, int] | None = None
    """Member -> its Lagging, while an op makes `base`; None at all other times."""

    def receive(self, event: Event, source: ModelSource, children: Mapping[str, Child]) -> list[Command]:
        """Take any event before the head does. A Lagging before the first round has no answer: the next call says `again`."""
        self._source = source  # not a field, so that the checkpoint holds the models only once
        match event:
            case Rewound():
                self.told = {}
            case Joined(peer) | Left(peer):
                self.told.pop(peer.task, None)
            case Delivered(sender, Lagging(holds)) if sender in children and self.base is not None:
                if self.held_back is None:
                    return [self._catch_up(sender, holds)]
                self.held_back[sender] = holds
            case Ran(("rebuilt",)):
                requests, self.held_back = self.held_back or {}, None
                return [self._catch_up(name, holds) for name, holds in requests.items()]
        return []

    def open(self, base: HeldModel, receipts: Mapping[str, Receipt]) -> None:
        """Begin a round."""
        self.base, self.receipts, self.stamps = base, dict(receipts), {}

    def note(self) -> str:
        return "compressed"

    # -- down ------------------------------------------------------------------------------

    def calls(self, calls: Mapping[str, Call], children: Mapping[str, Child], places: Places, latest: bool = True) -> list[Command]:
        """No member passes a LeanCall on, so each one may replace an earlier one."""
        shares = self._shares(children, places) if calls else {}
        return [Send(name, self._call(name, call, shares.get(name, {})), latest=True) for name, call in calls.items()]

    def _shares(self, children: Mapping[str, Child], places: Places) -> dict[str, dict[str, Receipt]]:
        """Member -> its receipt and those of the senders below it."""
        own = {sender_key(child.slot, name): name for name, child in children.items()}
        shares: dict[str, dict[str, Receipt]] = {}
        for key, receipt in self.receipts.items():
            member = own.get(key) or (places.member(int(key)) if key.isascii() and key.isdigit() else places.top(key))
            shares.setdefault(member, {})[key] = receipt
        return shares

    def _call(self, name: str, call: Call, receipts: dict[str, Receipt]) -> LeanCall:
        """A member whose model is unknown gets the last change, and asks if that is not enough."""
        link, again = self._source.downlink(name), name not in self.told
        last = link.log.changes.get(link.model.digest)
        model = self._since(name, self.told.get(name, link.model.digest if last is None else last.base), link)
        self._source.sent(name, model)
        return LeanCall(call.number, call.line, model, receipts, call.chosen, call.gains, again, call.evaluate, link.up, call.steps)

    def _catch_up(self, name: str, holds: int) -> Send:
        self._source.sent(name, None)
        return Send(name, ModelWay(self._since(name, holds, self._source.downlink(name))), latest=True)

    def _since(self, name: str, holds: int, link: Downlink) -> Delivery:
        self.told[name] = link.model.digest
        return link.log.since(holds, link.model)

    # -- up --------------------------------------------------------------------------------

    def take(
        self, rules: Aggregation, name: str, update: Contribution, places: Places, like: Ref, total: Handle, tag: Tag, without: str
    ) -> tuple[Run, Ref | None]:
        """Also keep the stamps of those senders for which the member may speak."""
        slots = {str(slot) for slot in update.slots}
        self.stamps[name] = {
            key: stamp for key, stamp in (update.stamps or {}).items() if key in slots or (key in places.above and name in places.above)
        }
        into = total if rules.streams else Handle(f"{total.name}-{name}")
        return decode(rules, (update.weights, float(update.examples)), like, into, tag, self.base, self.allowed)

    def merge(self, rules: Aggregation, models: Sequence[tuple[Ref, float]], like: Ref, total: Handle | None, tag: Tag, without: str) -> Run:
        return merge_decoded(rules, models, like, total, tag)

    def counted(self, members: Iterable[str]) -> dict[str, Stamp]:
        """Return the stamps of all senders in the updates of these members."""
        return {key: stamp for name in sorted(members) for key, stamp in self.stamps[name].items()}


class CompressedMemberChannel(MemberChannel):
    """Follows the root's reference model, and encodes a trainer's updates.

    It also takes plain calls, because a job may leave its lowest clusters plain, and a trainer may move between the two kinds.
    """

    client: CompressedClientChannel = field(name="channel")
    head: str = ""
    call: LeanCall | None = None
    """The newest call of `head`."""
    due: bool = False
    """The owner has not got that call yet."""
    running: bool = False
    """An op of `client` is making the model."""
    asked: bool = False
    """A Lagging is not answered yet."""

    @property
    def receipts(self) -> dict[str, Receipt]:
        """Those of the newest call."""
        return {} if self.call is None else self.call.receipts

    @property
    def stateless(self) -> bool:
        return False

    def receive(self, event: Event, member: ClusterMember, now: float) -> Received:
        match event:
            case Rewound():  # ops and requests are lost, and the head calls the new instance
                self.running = self.asked = self.due = False
                return None
            case Delivered(sender, LeanCall() as call) if member.obeys(sender, call):
                self.client.hear(call.model, None, now)
                if self.call is None or sender != self.head or (call.line, call.number) >= (self.call.line, self.call.number):
                    self.asked = self.asked and sender == self.head and not call.again
                    self.head, self.call, self.due = sender, call, True
            case Delivered(sender, ModelWay() as answer) if member.obeys(sender, answer):
                self.client.hear(answer.model, None)
                self.asked = False
            case Ran(("followed",)):
                self.client.fetched(event)
                self.running = False
            case Failed(("followed",), reason) if (failed := self.call) is not None:
                self.running = False
                if not self.client.failed(failed.model):
                    self.due = False
                    return [Send(self.head, NoContribution(failed.number, failed.line, f"it cannot rebuild the model: {reason}"), latest=True)]
            case _:
                return super().receive(event, member, now)
        return self._follow()

    def _follow(self) -> Call | list[Command]:
        """Return the newest call once its model is here, and until then the next op or request that leads to the model."""
        call = self.call
        if call is None or not self.due or self.running:
            return []
        if (held := self.client.follower.holds(call.model.digest)) is not None:
            return self._as_call(call, held)
        if isinstance(run := self.client.fetch(call.model, ("followed",)), Run):
            self.running = True
            return [run]
        if self.asked:
            return []
        self.asked = True
        return [Send(self.head, Lagging(self.client.follower.digest), latest=True)]

    def _as_call(self, call: LeanCall, held: HeldModel) -> Call:
        self.due, self.client.up = False, call.up or self.client.up
        # A trainer that has just changed its cluster gets no receipt, and its updates wait for the next.
        if (receipt := call.receipts.get(str(self.client.slot))) is not None:
            self.client.residual.settle(receipt)
        return Call(
            call.number,
            call.number,
            held.weights,
            self.head,
            call.line,
            chosen=call.chosen,
            gains=call.gains,
            model=held.whole,
            evaluate=call.evaluate,
            steps=call.steps,
        )

    def repeat(self, call: Call) -> SentUpdate | None:
        return self.client.repeat(call.number, call.model) if call.model else None

    def skip(self, call: Call, tag: Tag) -> Run | None:
        return self.client.skip(call.number, call.model, tag) if call.model else None

    def encode(self, call: Call, trained: Ref, tag: Tag, examples: int, numbers: Numbers) -> Run | None:
        return self.client.encode(call.number, call.model, trained, tag, examples, numbers) if call.model else None

    def encoded(self, call: Call, event: Ran, now: float) -> SentUpdate:
        return self.client.encoded(call.number, event, now)
