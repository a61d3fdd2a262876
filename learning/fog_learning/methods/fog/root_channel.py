"""How the root's models reach its cluster: whole, or as coded changes (ADR 41). Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Event, Peer, Ref
from fog_common.wire.control.slots import Slots
from fog_learning.compression.channel import PLAIN_SERVER, CompressedServerChannel, ServerChannel
from fog_learning.compression.messages import Delivery, Receipt
from fog_learning.compression.receipts import Receipts
from fog_learning.protocols.tree.compressed import CompressedHeadChannel, Downlink, sender_key
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.messages import Contribution
from fog_learning.protocols.tree.subtrees import Places


class Senders(Struct):
    """The trainers and heads that send compressed updates, as clients of the root's channel. The root alone says which updates count (ADR 41)."""

    plain_layers: int
    """The clusters of so many layers, counted from the data, are not compressed."""
    numbers: dict[str, int] = field(default_factory=dict)
    """`sender_key` -> its number as a client."""
    plain: dict[str, bool] = field(default_factory=dict)
    """Head -> whether its members send plain updates."""

    def number(self, key: str) -> int:
        return self.numbers.setdefault(key, len(self.numbers))

    def receipts(self, receipts: Receipts, places: Places, chosen: Slots | None) -> dict[str, Receipt]:
        """Return those of all senders that may take part in a round. chosen: its slots; None: all."""
        slots = places.slots if chosen is None else {slot: places.slots[slot] for slot in chosen if slot in places.slots}
        above = {str(slot): head for slot, head in slots.items()} | {name: head for name, head in places.above.items() if name in self.plain}
        return {key: receipts.of(self.numbers.get(key, -1)) for key, head in above.items() if not self.plain.get(head)}


class RootChannel(Struct):
    """Has nothing to prepare, because the head's calls carry the weights as they are. Its docstrings describe the interface."""

    server: ServerChannel
    """Makes the first model, takes the ends of SERVER_OPS, and knows which model the members hold."""

    def receive(self, event: Event, now: float) -> list[Command]:
        """Take any event before the root does."""
        return []

    def meet(self, peers: Iterable[Peer], members: Iterable[Peer]) -> None:
        """Note live tasks of the whole tree, and those of them that are the root's own members."""

    def open(self, chosen: Slots | None) -> None:
        """Prepare the calls of a round. chosen: its slots; None: all."""

    def arrived(self, member: str, update: Contribution, now: float) -> None:
        """Note an update that counts in the open round."""

    def publish(self, weights: Ref, number: int, loss: float) -> list[Command]:
        """Prepare a round's new weights for sending. If this returns ops, the round closes when `server.ran` returns weights."""
        return []

    def close(self, number: int) -> None:
        """Note that the round has counted the head's answers."""

    def copied(self) -> CompressedServerChannel | None:
        """Return the channel's state for the replica of a checkpoint; None if a replica holds the whole root."""
        return None

    def rebuild(self, weights: Ref | None) -> tuple[Ref | None, list[Command]]:
        """Go on from a checkpoint or its replica: return the root's weights, and the op that makes the models which a replica lacks."""
        return weights, []

    def note(self) -> str:
        """Return a remark for the user, or ''."""
        return ""


class CompressedRootChannel(RootChannel):
    """Codes the changes of the model, and is the ModelSource of the root's links. With `up: auto`, it chooses a codec for each of them."""

    server: CompressedServerChannel
    senders: Senders
    links: CompressedHeadChannel
    head: ClusterHead
    now: float = 0.0
    """Of the event that `receive` has taken."""

    def receive(self, event: Event, now: float) -> list[Command]:
        self.now = now
        return self.links.receive(event, self, self.head.children)

    def meet(self, peers: Iterable[Peer], members: Iterable[Peer]) -> None:
        self.senders.plain |= {peer.task: max(1, peer.layer) <= self.senders.plain_layers for peer in peers if peer.role == "aggregator"}
        if self.server.chooser is None:
            return
        places = self.head.intake.places
        for peer in filter(self.head.intake.conduct.meet, members):
            examples = sum(rows for slot, rows in places.rows.items() if places.member(slot) == peer.task)
            self.server.meet(replace(peer, slot=self.senders.number(sender_key(peer.slot, peer.task)), examples=examples))
        if not self.server.running:  # a reference model that began now would miss this round's change
            self.server.place()

    def open(self, chosen: Slots | None) -> None:
        self.server.place()
        self.links.open(self.server.main.held, self.senders.receipts(self.server.receipts, self.head.intake.places, chosen))

    def downlink(self, member: str) -> Downlink:
        client = next(iter(self._clients([member])), -1)
        reference, schemes = self.server.reference(client), self.server.schemes.get(client)
        return Downlink(reference.held, reference.log, schemes[0] if schemes else None)

    def sent(self, member: str, model: Delivery | None) -> None:
        """Answers are timed from the opening of the round, so only a call at that moment measures the link."""
        self.server.calling(self._clients([member]), model if self.now == self.head.closing.opened_at else None)

    def arrived(self, member: str, update: Contribution, now: float) -> None:
        for client in self._clients([member]):
            self.server.arrived(client, now - self.head.closing.opened_at, update.weights, update.numbers)

    def publish(self, weights: Ref, number: int, loss: float) -> list[Command]:
        measures = self.server.adapt(number, loss, self._clients(self.head.children), self._clients(self.head.missing()))
        return [*self.server.publish(weights, number), *measures]

    def close(self, number: int) -> None:
        stamps = {self.senders.number(key): stamp for key, stamp in self.links.counted(self.head.answers).items()}
        for client, stamp in stamps.items():
            self.server.hear(client, stamp)
        self.server.close(number, [(client, number, stamp) for client, stamp in stamps.items()])

    def copied(self) -> CompressedServerChannel:
        return self.server.copied()

    def rebuild(self, weights: Ref | None) -> tuple[Ref | None, list[Command]]:
        weights, ops = self.server.rebuild(weights)
        if ops:
            self.server.place()
            self.links.base, self.links.held_back = self.server.main.held, {}
        return weights, ops

    def note(self) -> str:
        return self.server.note(self._clients(self.head.children))

    def _clients(self, members: Iterable[str]) -> list[int]:
        """Return the chooser's numbers of those members that are live; none without a chooser."""
        children = self.head.children if self.server.chooser else {}
        return [self.senders.number(sender_key(children[name].slot, name)) for name in members if name in children]


PLAIN_ROOT: Final = RootChannel(PLAIN_SERVER)
