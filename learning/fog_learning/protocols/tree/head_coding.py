"""The part of a head whose cluster is compressed: it codes the calls, decodes the updates, and passes stamps up and receipts down. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Delivered, Event, Handle, Joined, Left, OpNumbers, Ref, Rewound, Run, Send, Tag
from fog_learning.compression.held import ChangeLog, HeldModel
from fog_learning.compression.messages import CHANGES, Delivery, Receipt, Stamp
from fog_learning.job.scheme import Scheme
from fog_learning.protocols.tree.coded_messages import Lagging, LeanCall, ModelWay, sender_key, slot_of
from fog_learning.protocols.tree.messages import Call, Child, Contribution
from fog_learning.protocols.tree.places import Places


class HeadCoding(Struct):
    up: Scheme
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

    def open(self, base: HeldModel, receipts: Mapping[str, Receipt]) -> None:
        """Begin a round."""
        self.base, self.receipts, self.stamps = base, dict(receipts), {}

    # -- down ------------------------------------------------------------------------------

    def coded(self, commands: list[Command], log: ChangeLog, children: Mapping[str, Child], places: Places) -> list[Command]:
        """The commands with a LeanCall for each Call. log: the changes that have led to `base`."""
        if not any(isinstance(command, Send) and isinstance(command.message, Call) for command in commands):
            return commands
        shares = self._shares(children, places)
        return [
            Send(each.to, self._call(each.to, each.message, log, shares.get(each.to, {})), latest=True)
            if isinstance(each, Send) and isinstance(each.message, Call)
            else each
            for each in commands
        ]

    def _shares(self, children: Mapping[str, Child], places: Places) -> dict[str, dict[str, Receipt]]:
        """Member -> its receipt and those of the senders below it."""
        own = {sender_key(child.slot, name): name for name, child in children.items()}
        shares: dict[str, dict[str, Receipt]] = {}
        for key, receipt in self.receipts.items():
            member = own.get(key) or (places.top(key) if slot_of(key) < 0 else places.member(slot_of(key)))
            shares.setdefault(member, {})[key] = receipt
        return shares

    def _call(self, name: str, call: Call, log: ChangeLog, receipts: dict[str, Receipt]) -> LeanCall:
        """A member whose model is unknown gets the last change, and asks if that is not enough."""
        assert self.base is not None
        again, last = name not in self.told, log.changes.get(self.base.digest)
        holds = self.told.get(name, self.base.digest if last is None else last.base)
        return LeanCall(call.number, call.line, self._since(name, holds, log), receipts, call.chosen, call.gains, again, call.evaluate)

    def hear(self, event: Event, log: ChangeLog, children: Mapping[str, Child]) -> list[Command]:
        """Take any event before the head does. A Lagging before the first round has no answer: the next call says `again`."""
        match event:
            case Rewound():
                self.told = {}
            case Joined(peer) | Left(peer):
                self.told.pop(peer.task, None)
            case Delivered(sender, Lagging(holds)) if sender in children and self.base is not None:
                if self.held_back is None:
                    return [self._answer(sender, holds, log)]
                self.held_back[sender] = holds
        return []

    def release(self, log: ChangeLog) -> list[Command]:
        """`base` has its values."""
        questions, self.held_back = self.held_back or {}, None
        return [self._answer(name, holds, log) for name, holds in questions.items()]

    def _answer(self, name: str, holds: int, log: ChangeLog) -> Send:
        return Send(name, ModelWay(self._since(name, holds, log)), latest=True)

    def _since(self, name: str, holds: int, log: ChangeLog) -> Delivery:
        assert self.base is not None
        self.told[name] = self.base.digest
        way = log.way(holds, self.base.digest)
        return self.base.whole if way is None or len(way.steps) > CHANGES else way

    # -- up --------------------------------------------------------------------------------

    def take(self, name: str, update: Contribution, places: Places, like: Ref, into: Handle, streams: bool, tag: Tag) -> Run:
        """Decode and check an update. streams: add it to the sum `into`; otherwise `into` becomes `like` + the update."""
        assert self.base is not None
        slots = {str(slot) for slot in update.slots}
        self.stamps[name] = {
            key: stamp for key, stamp in (update.stamps or {}).items() if key in slots or (key in places.above and name in places.above)
        }
        refs = {"add": update.weights, "like": like, **self.base.context}
        numbers: OpNumbers = {"allowed": str(self.up)}
        if not streams:
            return Run("expand_update", refs, tag, numbers, {"weights": into})
        return Run("accumulate_coded", {**refs, "sum": into}, tag, {**numbers, "n": update.examples}, {"sum": into})

    def counted(self, members: Iterable[str]) -> dict[str, Stamp]:
        """The stamps of all senders in the updates of these members."""
        return {key: stamp for name in sorted(members) for key, stamp in self.stamps[name].items()}
