"""Sends one message reliably to many peers, by publishing each of its frames (MQTT payloads) once for all of them.

Each peer has a `BlobFlow` for each blob, which tracks the received and the lost chunks as bit masks. A *window* is the
number of frames that may be unacknowledged.

The sender goes at the pace of a quorum of the peers, so that a few slow ones do not hold up the rest. A silent peer,
which has yet to answer a request for its state (`probing`), does not count. Lost frames are *repaired* afterwards. A
frame that many peers lack is broadcast again, and any other is sent only to the peers that lack it.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable
from typing import Final

from msgspec import Struct, field

from fog_common.transfer.frame_sizes import window_frames
from fog_common.transfer.number_sets import set_bits
from fog_common.transfer.outgoing import BlobFlow, MessageId, OutgoingBlob, OutgoingMessage
from fog_common.wire.byte_counters import ByteUse

QUORUM_FRACTION: Final = 0.75
"""The fraction of the peers that must keep up with a broadcast. The quorum is at least one peer."""

FAR_BEHIND_FRAMES: Final = 1 << 16
"""More frames than any window has. It is the lag of a peer that must not count as caught up."""

LagFunction = Callable[[str], int | None]
"""Returns the number of frames by which a peer is behind, or None if the peer does not count towards the quorum."""


class QuorumPacer(Struct, eq=False):
    """Holds back the next frame of a broadcast until a quorum of the peers has caught up.

    While a frame waits, only the peers whose state has changed are examined again (`recheck`), so an Ack costs the same
    in a group of any size.
    """

    _counted: set[str] = set()
    """The peers that count towards the quorum. It is empty unless a frame is waiting."""
    _caught_up: set[str] = set()
    _window: int = 0

    def is_blocked(self, window: int) -> bool:
        """Whether the last call of `allows` held a frame back, and the quorum is still behind."""
        return (
            window == self._window
            and bool(self._counted)
            and len(self._caught_up) < max(1, int(QUORUM_FRACTION * len(self._counted)))
        )

    def allows(self, peers: Iterable[str], lag: LagFunction, window: int) -> bool:
        """Whether a quorum of the peers is fewer than `window` frames behind. It is False if no peer counts."""
        if self.is_blocked(window):
            return False
        self._counted = set()
        self._caught_up = set()
        self._window = window
        self._update_peers(peers, lag)
        if not self._counted or self.is_blocked(window):
            return False
        self._counted = set()
        self._caught_up = set()
        return True

    def recheck(self, peers: Iterable[str], lag: LagFunction) -> None:
        """Examine these peers again, because they may have caught up or may no longer count."""
        if self._counted:
            self._update_peers(peers, lag)

    def _update_peers(self, peers: Iterable[str], lag: LagFunction) -> None:
        for peer in peers:
            self._counted.discard(peer)
            self._caught_up.discard(peer)
            if (frames_behind := lag(peer)) is not None:
                self._counted.add(peer)
                if frames_behind < self._window:
                    self._caught_up.add(peer)


LOSS_GATHER_FRACTION: Final = 0.125
"""How long loss reports are collected before repairs are planned, as a fraction of the timeout for a silent peer."""


class BroadcastPass(Struct, eq=False):
    """The broadcast of one blob.

    First every chunk is published once, in order. Then the chunks that many peers have lost are published again from
    `repair_queue`. `flows` holds the transfer state of each peer that this pass serves.
    """

    broadcast: OutgoingBroadcast
    blob: OutgoingBlob
    flows: dict[str, BlobFlow] = {}
    next_index: int = 0
    repair_queue: deque[int] = field(default_factory=deque)
    _pacer: QuorumPacer = field(default_factory=QuorumPacer)

    @property
    def all_sent(self) -> bool:
        """Whether every chunk has been published once. From then on, each flow tracks its own losses."""
        return self.next_index >= self.blob.chunk_count

    def join(self, flow: BlobFlow) -> None:
        flow.broadcast_pass = self
        flow.next_index = self.blob.chunk_count  # leaves the flow nothing to send by unicast
        self.flows[flow.connection.peer] = flow

    def leave(self, flow: BlobFlow) -> None:
        """Take the flow out of the broadcast. Its peer gets the remaining chunks by unicast."""
        if self.flows.pop(flow.connection.peer, None) is not None:
            self.recheck((flow.connection.peer,))
            flow.broadcast_pass = None
            lost_mask = flow.lost_mask
            flow.lost_mask = 0
            if not self.all_sent:
                flow.next_index = self.next_index
                # The flow takes over the tracking of the chunks that were broadcast and are still in flight.
                sent_mask = (1 << self.next_index) - 1
                for index in set_bits(sent_mask & ~(flow.received_mask | lost_mask)):
                    flow.record_sent(index)
            flow.schedule_resend(lost_mask)
            flow.connection.schedule(flow)

    def on_loss(self) -> None:
        self.broadcast.has_losses = True

    def on_report(self, flow: BlobFlow, lost_below: int) -> None:
        """Record the losses shown by an Ack that came before all chunks were sent.

        A chunk that the peer lacks is lost if its index is below `lost_below`, or below that of a received chunk.
        """
        lost_below = max(lost_below, flow.received_mask.bit_length() - 1)
        overdue_count = max(0, min(lost_below, self.next_index))
        flow.lost_mask |= ((1 << overdue_count) - 1) & ~flow.received_mask

    def next_chunk(self, window: int) -> int | None:
        """Return the index of the chunk to broadcast now, or None if none may be sent."""
        if self.all_sent:
            return self._next_repair_chunk(window) if self.repair_queue else None
        if not self._pacer.allows(self.flows, self._lag, window):
            return None
        index = self.next_index
        self.next_index += 1
        if self.all_sent:
            for flow in self.flows.values():
                # That was the last chunk, so the flow now tracks the unacknowledged ones as being in flight.
                for unacked_index in set_bits(self.blob.full_mask & ~(flow.received_mask | flow.lost_mask)):
                    flow.record_sent(unacked_index)
            if any(flow.lost_mask for flow in self.flows.values()):
                self.broadcast.has_losses = True
        return index

    def recheck(self, peers: Collection[str]) -> None:
        self._pacer.recheck(peers, self._lag)

    def _lag(self, peer: str) -> int | None:
        """Return how many frames a peer is behind, or None if it is silent or does not need the next chunk."""
        flow = self.flows.get(peer)
        if flow is None or flow.done or flow.connection.probing:
            return None
        if not self.all_sent:
            frames_behind = self.next_index - (flow.received_mask | flow.lost_mask).bit_count()
        elif self.repair_queue and not (flow.received_mask >> self.repair_queue[0]) & 1:
            frames_behind = flow.connection.in_flight
        else:
            return None
        # A peer with a slow downlink has a smaller window of its own. The last argument is the upper limit.
        peer_window = window_frames(
            flow.connection.peer_info.down_bytes_per_s, self.blob.chunk_bytes, FAR_BEHIND_FRAMES
        )
        return frames_behind if frames_behind < peer_window else FAR_BEHIND_FRAMES

    def _next_repair_chunk(self, window: int) -> int | None:
        while self.repair_queue and not self._pacer.is_blocked(window):
            index = self.repair_queue[0]
            lacking_flows = [flow for flow in self.flows.values() if not (flow.received_mask >> index) & 1]
            if lacking_flows and not self._pacer.allows(self.flows, self._lag, window):
                return None
            self.repair_queue.popleft()
            if lacking_flows:
                for flow in lacking_flows:
                    flow.resend_queue.pop(index, None)
                    flow.record_sent(index)
                return index
        return None

    def plan_repairs(self, threshold: int) -> int:
        """Schedule the lost chunks, and return how many of them will be broadcast again.

        A chunk that at least `threshold` peers lack is broadcast again. The others are sent by unicast.
        """
        lacking_peers_by_index = Counter(index for flow in self.flows.values() for index in set_bits(flow.lost_mask))
        rebroadcast_mask = 0
        for index, count in sorted(lacking_peers_by_index.items()):
            if count >= threshold:
                rebroadcast_mask |= 1 << index
                if index not in self.repair_queue:
                    self.repair_queue.append(index)
        for flow in self.flows.values():
            unicast_mask = flow.lost_mask & ~rebroadcast_mask
            flow.lost_mask = 0
            for index in set_bits(unicast_mask):
                flow.resend_queue[index] = None
            if unicast_mask:
                flow.connection.schedule(flow)
        return rebroadcast_mask.bit_count()


class OutgoingBroadcast(Struct, eq=False):
    """A message on its way to a group of peers.

    The connection to each member holds an `OutgoingMessage` with the same id. A member leaves when its message is
    acknowledged, refused or cancelled, and the broadcast ends with its last member.
    """

    id: MessageId
    topic: str
    use: ByteUse
    """The category under which the bytes are counted."""
    initial_member_count: int
    """It decides whether a lost frame is worth broadcasting again, because members that have left still receive it."""
    inline: bool
    """Whether the blobs are small enough to travel inside the offer."""
    members: dict[str, OutgoingMessage] = {}
    peers_missing_offer: dict[str, None] = {}
    """The peers that need the message's offer again."""
    passes: list[BroadcastPass] = []
    offer_due: bool = True
    has_losses: bool = False
    """Whether a loss has been reported, so that the sender soon calls `plan_repairs`."""
    repair_at: float | None = None
    """The time at which the sender will call `plan_repairs`."""
    _pacer: QuorumPacer = field(default_factory=QuorumPacer)

    def record_missing_offer(self, peer: str) -> None:
        self.peers_missing_offer[peer] = None
        self.has_losses = True

    @property
    def rebroadcast_threshold(self) -> int:
        """How many peers must lack a frame for it to be broadcast again: half of the group, and at least two."""
        return max(2, (self.initial_member_count + 1) // 2)

    def may_offer(self, window: int) -> bool:
        """Whether the offer may be sent, which needs a quorum with fewer than `window` unanswered offers each."""
        if self._pacer.allows(self.members, self._lag, window):
            return True
        if self._pacer.is_blocked(window):
            return False
        # Every member is silent, so none has counted towards the quorum. In that case all of them count.
        return QuorumPacer().allows(self.members, self._unanswered_offer_count, window)

    def _unanswered_offer_count(self, peer: str) -> int:
        return len(self.members[peer].connection.unanswered_offers)

    def recheck(self, peers: Collection[str]) -> None:
        """Examine these peers again, because the state of their connections has changed."""
        self._pacer.recheck(peers, self._lag)
        for broadcast_pass in self.passes:
            broadcast_pass.recheck(peers)

    def _lag(self, peer: str) -> int | None:
        message = self.members.get(peer)
        if message is None or message.connection.probing:
            return None
        return len(message.connection.unanswered_offers)

    def leave(self, peer: str) -> None:
        self.members.pop(peer, None)
        self.peers_missing_offer.pop(peer, None)
        self.recheck((peer,))
        if not self.members:
            self.passes = []  # break the reference cycle, which would keep the blobs until a garbage collection

    def plan_repairs(self) -> int:
        """Choose between broadcast and unicast for each lost frame, and return how many are broadcast again."""
        self.has_losses = False
        self.repair_at = None
        rebroadcast_count = 0
        if len(self.peers_missing_offer) >= self.rebroadcast_threshold:
            self.offer_due = True
            rebroadcast_count += 1
        else:
            for peer in self.peers_missing_offer:
                message = self.members[peer]
                message.connection.pending_offers[message.id] = message
        self.peers_missing_offer.clear()
        for broadcast_pass in self.passes:
            if broadcast_pass.all_sent:  # an unfinished pass is repaired when it ends
                rebroadcast_count += broadcast_pass.plan_repairs(self.rebroadcast_threshold)
        return rebroadcast_count
