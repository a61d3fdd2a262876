"""The two ends of a cluster's compressed links (ADR 41), which let head and members go on with ordinary Calls. Pure.

Only the root codes models. A head turns each Call into a LeanCall with the root's changes as they are, decodes the updates, and passes stamps up
and receipts down. A member follows the root's reference model with its channel, and turns each LeanCall back into a Call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Joined, Left, Ran, Rewound, Run, Send
from fog_learning.compression.channel import CompressedClientChannel
from fog_learning.compression.held import ChangeLog, HeldModel
from fog_learning.compression.messages import Delivery, Receipt, Stamp
from fog_learning.job.compression_scheme import Scheme
from fog_learning.protocols.tree.messages import Call, Child, Contribution, Lagging, LeanCall, ModelWay, NoContribution
from fog_learning.protocols.tree.places import Places


class Downlink(NamedTuple):
    """The reference model that a member is to follow, the changes that have led to it, and with `up: auto` the codec of its update."""

    model: HeldModel
    log: ChangeLog
    up: Scheme | None = None


Downlinks = Callable[[str], Downlink]
"""By member."""


def sender_key(slot: int, task: str) -> str:
    """The name of a sender in stamps and receipts: its slot, or the task of a head."""
    return task if slot < 0 else str(slot)


def base_of(call: Call) -> HeldModel | None:
    """The reference model of a Call that stands for a LeanCall; None for any other."""
    return HeldModel(call.model.digest, call.weights, call.model.known) if call.model else None


class CompressedHead(Struct):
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

    def open(self, base: HeldModel, receipts: Mapping[str, Receipt]) -> None:
        """Begin a round."""
        self.base, self.receipts, self.stamps = base, dict(receipts), {}

    # -- down ------------------------------------------------------------------------------

    def coded(self, commands: list[Command], links: Downlinks, children: Mapping[str, Child], places: Places) -> list[Command]:
        """Return the commands with a LeanCall for each Call."""
        if not any(isinstance(command, Send) and isinstance(command.message, Call) for command in commands):
            return commands
        shares = self._shares(children, places)
        return [
            Send(each.to, self._call(each.to, each.message, links(each.to), shares.get(each.to, {})), latest=True)
            if isinstance(each, Send) and isinstance(each.message, Call)
            else each
            for each in commands
        ]

    def _shares(self, children: Mapping[str, Child], places: Places) -> dict[str, dict[str, Receipt]]:
        """Member -> its receipt and those of the senders below it."""
        own = {sender_key(child.slot, name): name for name, child in children.items()}
        shares: dict[str, dict[str, Receipt]] = {}
        for key, receipt in self.receipts.items():
            member = own.get(key) or (places.member(int(key)) if key.isascii() and key.isdigit() else places.top(key))
            shares.setdefault(member, {})[key] = receipt
        return shares

    def _call(self, name: str, call: Call, link: Downlink, receipts: dict[str, Receipt]) -> LeanCall:
        """A member whose model is unknown gets the last change, and asks if that is not enough."""
        again, last = name not in self.told, link.log.changes.get(link.model.digest)
        holds = self.told.get(name, link.model.digest if last is None else last.base)
        return LeanCall(
            call.number, call.line, self._since(name, holds, link), receipts, call.chosen, call.gains, again, call.evaluate, link.up, call.steps
        )

    def hear(self, event: Event, links: Downlinks, children: Mapping[str, Child]) -> list[Command]:
        """Take any event before the head does. A Lagging before the first round has no answer: the next call says `again`."""
        match event:
            case Rewound():
                self.told = {}
            case Joined(peer) | Left(peer):
                self.told.pop(peer.task, None)
            case Delivered(sender, Lagging(holds)) if sender in children and self.base is not None:
                if self.held_back is None:
                    return [self._answer(sender, holds, links)]
                self.held_back[sender] = holds
            case Ran(("rebuilt",)):
                questions, self.held_back = self.held_back or {}, None
                return [self._answer(name, holds, links) for name, holds in questions.items()]
        return []

    def _answer(self, name: str, holds: int, links: Downlinks) -> Send:
        return Send(name, ModelWay(self._since(name, holds, links(name))), latest=True)

    def _since(self, name: str, holds: int, link: Downlink) -> Delivery:
        self.told[name] = link.model.digest
        return link.log.since(holds, link.model)

    # -- up --------------------------------------------------------------------------------

    def note_stamps(self, name: str, update: Contribution, places: Places) -> None:
        """Keep the stamps of those senders for which the member may speak."""
        slots = {str(slot) for slot in update.slots}
        self.stamps[name] = {
            key: stamp for key, stamp in (update.stamps or {}).items() if key in slots or (key in places.above and name in places.above)
        }

    def counted(self, members: Iterable[str]) -> dict[str, Stamp]:
        """Return the stamps of all senders in the updates of these members."""
        return {key: stamp for name in sorted(members) for key, stamp in self.stamps[name].items()}


class CompressedMember(Struct):
    channel: CompressedClientChannel
    head: str = ""
    call: LeanCall | None = None
    """The newest call of `head`."""
    due: bool = False
    """The owner has not got that call yet."""
    running: bool = False
    """An op of the channel is making the model."""
    asked: bool = False
    """A Lagging is not answered yet."""

    @property
    def receipts(self) -> dict[str, Receipt]:
        """Those of the newest call."""
        return {} if self.call is None else self.call.receipts

    @staticmethod
    def concerns(event: Event) -> bool:
        match event:
            case Delivered(_, LeanCall() | ModelWay()) | Ran(("followed",)) | Failed(("followed",)):
                return True
        return False

    def renew(self) -> None:
        """Ops and questions are lost; the head calls the new instance."""
        self.running = self.asked = self.due = False

    def step(self, event: Event, now: float) -> tuple[list[Command], Call | None]:
        """Take an event that `concerns` this part; returns commands, and the newest call once its model is here."""
        match event:
            case Delivered(sender, LeanCall() as call):
                self.channel.hear(call.model, None, now)
                if self.call is None or sender != self.head or (call.line, call.number) >= (self.call.line, self.call.number):
                    self.asked = self.asked and sender == self.head and not call.again
                    self.head, self.call, self.due = sender, call, True
            case Delivered(_, ModelWay(model)):
                self.channel.hear(model, None)
                self.asked = False
            case Ran():
                self.channel.fetched(event)
                self.running = False
            case Failed(_, why) if (failed := self.call) is not None:
                self.running = False
                if not self.channel.failed(failed.model):
                    self.due = False
                    return [Send(self.head, NoContribution(failed.number, failed.line, f"it cannot rebuild the model: {why}"), latest=True)], None
        return self._go_on()

    def _go_on(self) -> tuple[list[Command], Call | None]:
        call = self.call
        if call is None or not self.due or self.running:
            return [], None
        if (held := self.channel.follower.holds(call.model.digest)) is not None:
            self.due, number, self.channel.up = False, call.number, call.up or self.channel.up
            return [], Call(
                number,
                number,
                held.weights,
                self.head,
                call.line,
                chosen=call.chosen,
                gains=call.gains,
                model=held.whole,
                evaluate=call.evaluate,
                steps=call.steps,
            )
        if isinstance(run := self.channel.fetch(call.model, ("followed",)), Run):
            self.running = True
            return [run], None
        asks, self.asked = not self.asked, True
        return [Send(self.head, Lagging(self.channel.follower.digest), latest=True)] if asks else [], None
