"""How the root of a fog learning tree sends its models down: in full, or as compressed changes (ADR 41)."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Event, Peer, Ref
from fog_common.wire.control.slots import Slots
from fog_common.wire.facts import NodeLink
from fog_learning.compression.channel import PLAIN_SERVER, CompressedServerChannel, ServerChannel
from fog_learning.compression.messages import ModelDelivery, Receipt
from fog_learning.compression.receipts import ReceiptTracker
from fog_learning.protocols.tree.compressed import CompressedHeadChannel, Downlink, sender_key
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.messages import MemberUpdate
from fog_learning.protocols.tree.subtrees import SubtreeIndex


class SenderTable(Struct):
    """Registers the trainers and heads that send compressed updates as clients of the root's channel.

    Only the root decides which updates count, so it keeps receipts for senders in every layer (ADR 41).
    """

    uncompressed_layers: int = field(name="plain_layers")
    """The number of layers, counted from the trainers upwards, whose clusters are not compressed."""
    client_ids: dict[str, int] = field(default_factory=dict, name="numbers")
    """The client id of each sender, by `sender_key`."""
    is_uncompressed: dict[str, bool] = field(default_factory=dict, name="plain")
    """For each head, whether its members send uncompressed updates."""

    def client_id(self, key: str) -> int:
        return self.client_ids.setdefault(key, len(self.client_ids))

    def receipts_for_round(
        self, receipts: ReceiptTracker, subtrees: SubtreeIndex, chosen_slots: Slots | None
    ) -> dict[str, Receipt]:
        """Return the receipts of all senders that may take part in a round with `chosen_slots` (None for all)."""
        head_by_slot = subtrees.parent_by_slot
        if chosen_slots is not None:
            head_by_slot = {slot: head_by_slot[slot] for slot in chosen_slots if slot in head_by_slot}
        # A trainer's key is its slot, and a head's key is its task id.
        head_by_sender = {str(slot): head for slot, head in head_by_slot.items()}
        head_by_sender |= {name: head for name, head in subtrees.parent_by_head.items() if name in self.is_uncompressed}
        return {
            key: receipts.receipt_for(self.client_ids.get(key, -1))  # -1: a new sender, with nothing counted yet
            for key, head in head_by_sender.items()
            if not self.is_uncompressed.get(head)
        }


class RootChannel(Struct):
    """The root's channel without compression, which has nothing to prepare. Its docstrings describe the interface."""

    server: ServerChannel
    """Creates the initial model, handles the ops in SERVER_OP_DESCRIPTIONS, and knows which model the members hold."""

    def receive(self, event: Event, now: float) -> list[Command]:
        """Inspect an event before the root handles it."""
        return []

    def add_peers(self, peers: Iterable[Peer], members: Iterable[Peer]) -> None:
        """Record live tasks anywhere in the tree. `members` are those of `peers` that are in the root's own cluster."""

    def open_round(self, chosen_slots: Slots | None) -> None:
        """Prepare the calls of a round in which `chosen_slots` take part, where None means all."""

    def record_arrival(self, member: str, update: MemberUpdate, now: float) -> None:
        """Record an update that counts in the open round."""

    def publish(self, weights: Ref, round_number: int, loss: float) -> list[Command]:
        """Prepare a round's new weights for sending.

        If this returns ops, the round closes when `server.on_op_completed` returns weights.
        """
        return []

    def close_round(self, round_number: int) -> None:
        """Record that the round has counted the updates that the head accepted."""

    def rebuild(self, weights: Ref | None) -> tuple[Ref | None, list[Command]]:
        """Return the root's weights after a restore, and the op that rebuilds the models if a replica lacked them."""
        return weights, []

    def status_note(self) -> str:
        """Return a note for the user, or an empty string."""
        return ""


class CompressedRootChannel(RootChannel):
    """Encodes the changes of the model, and supplies them to `member_links`, the links to the root's members.

    With the job setting `compression.up: auto`, `server.chooser` also chooses a codec for each of those links.
    """

    server: CompressedServerChannel
    senders: SenderTable
    member_links: CompressedHeadChannel
    head: ClusterHead
    now: float = 0.0
    """The time, on the job's own clock, of the event that was last passed to `receive`."""

    def receive(self, event: Event, now: float) -> list[Command]:
        self.now = now
        return self.member_links.receive(event, self, self.head.children)

    def add_peers(self, peers: Iterable[Peer], members: Iterable[Peer]) -> None:
        # An aggregator is a head. Layer 1 is directly above the trainers, and a head without a layer (0) counts as 1.
        self.senders.is_uncompressed |= {
            peer.task: max(1, peer.layer) <= self.senders.uncompressed_layers
            for peer in peers
            if peer.role == "aggregator"
        }
        if self.server.chooser is None:
            return
        subtrees = self.head.intake.subtrees
        # A member's codec also serves the compressed links below it, so the thinnest of them stands for its own.
        thinnest: dict[str, NodeLink] = {}
        for peer in sorted(peers, key=lambda peer: peer.link.bandwidth_bytes_s or inf):
            if self.member_links.counts_as_link and not self.senders.is_uncompressed.get(peer.parent):
                member = subtrees.member_of_slot(peer.slot) if peer.slot >= 0 else subtrees.member_of_task(peer.task)
                thinnest.setdefault(member, peer.link)
        # `intake` checks the members' updates. Its `add_peer` is false for a node excluded for too many refused ones.
        for peer in filter(self.head.intake.strikes.add_peer, members):
            examples = sum(
                rows for slot, rows in subtrees.rows_by_slot.items() if subtrees.member_of_slot(slot) == peer.task
            )
            # The server's channel identifies its clients by `slot`.
            client_id = self.senders.client_id(sender_key(peer.slot, peer.task))
            self.server.add_peer(
                replace(peer, slot=client_id, examples=examples, link=thinnest.get(peer.task, peer.link))
            )
        # A reference model that was created during an encoding would miss this round's change.
        if not self.server.running_encodings:
            self.server.assign_new_clients()

    def open_round(self, chosen_slots: Slots | None) -> None:
        self.server.assign_new_clients()
        self.member_links.open_round(
            self.server.main_reference.current,
            self.senders.receipts_for_round(self.server.receipts, self.head.intake.subtrees, chosen_slots),
        )

    def downlink(self, member: str) -> Downlink:
        """Return the member's reference model, the log of its changes, and the codec chosen for its updates, if any."""
        client_id = next(iter(self._client_ids([member])), -1)  # -1 selects the main reference model
        reference = self.server.reference_for(client_id)
        codecs = self.server.schemes.get(client_id)  # the codecs for (up, down)
        return Downlink(reference.current, reference.log, codecs[0] if codecs else None)

    def record_sent(self, member: str, model: ModelDelivery | None) -> None:
        """Record the size of a call, from which the speed of the link is estimated.

        Answers are timed from the start of the round, so the size counts only if the call was sent at that moment.
        """
        is_sent_at_round_start = self.now == self.head.closing_policy.opened_at
        self.server.record_call_size(self._client_ids([member]), model if is_sent_at_round_start else None)

    def record_arrival(self, member: str, update: MemberUpdate, now: float) -> None:
        for client_id in self._client_ids([member]):
            self.server.record_arrival(
                client_id, now - self.head.closing_policy.opened_at, update.weights, update.metrics
            )

    def publish(self, weights: Ref, round_number: int, loss: float) -> list[Command]:
        metric_commands = self.server.adapt_codecs(
            round_number, loss, self._client_ids(self.head.children), self._client_ids(self.head.missing_members())
        )
        return [*self.server.publish(weights, round_number), *metric_commands]

    def close_round(self, round_number: int) -> None:
        update_ids = {
            self.senders.client_id(key): update_id
            for key, update_id in self.member_links.update_ids_of(self.head.answers).items()
        }
        for client_id, update_id in update_ids.items():
            self.server.record_update_id(client_id, update_id)
        self.server.close_round(
            round_number, [(client_id, round_number, update_id) for client_id, update_id in update_ids.items()]
        )

    def rebuild(self, weights: Ref | None) -> tuple[Ref | None, list[Command]]:
        weights, ops = self.server.rebuild(weights)
        if ops:
            self.server.assign_new_clients()
            self.member_links.base = self.server.main_reference.current
            # Members that ask for the changes that they have missed must wait until the op has rebuilt the model.
            self.member_links.deferred_catch_ups = {}
        return weights, ops

    def status_note(self) -> str:
        return self.server.status_note(self._client_ids(self.head.children))

    def _client_ids(self, members: Iterable[str]) -> list[int]:
        """Return the client ids of those `members` that are live. Without a codec chooser, return none."""
        children = self.head.children if self.server.chooser else {}
        return [self.senders.client_id(sender_key(children[name].slot, name)) for name in members if name in children]


PLAIN_ROOT_CHANNEL: Final = RootChannel(PLAIN_SERVER)
