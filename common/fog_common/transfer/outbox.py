"""The sender's tables of all outgoing messages, broadcasts and blobs, in a reliable protocol over MQTT.

Small blobs travel *inline* in the offer. The others follow in chunks, one for each frame, and a *flow* tracks one such
blob on its way to one peer. A flow that has a `broadcast_pass` gets its chunks from a broadcast to many peers. One with
`ask_first` sends nothing until the peer has reported what it has.

The modules `sender` and `ack_handling` work on these tables.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Final

from fog_common.buffers import is_large
from fog_common.errors import FogError, TooLarge
from fog_common.transfer import frames
from fog_common.transfer.blobs import Blobs
from fog_common.transfer.broadcast import OutgoingBroadcast
from fog_common.transfer.frame_sizes import RECHUNK_FACTOR, WINDOW_S, frame_bytes, slower_rate
from fog_common.transfer.messages import OVERFLOW_PREFIX, Address, EndpointOutput, MessageContent, TransferLimits
from fog_common.transfer.outgoing import BlobFlow, OutgoingBlob, OutgoingMessage, PeerConnection, PeerInfo, Stream

OFFER_HEADER_BYTES: Final = 1024
"""The space that is reserved in an offer for the fields other than the body and the manifest."""
MANIFEST_ENTRY_BYTES: Final = 192
"""The space that is reserved in an offer for each manifest entry. A blob's name may have 128 characters."""
MIN_MANIFEST_ENTRIES: Final = 4
"""The number of manifest entries that fit into even the smallest frame."""


class Outbox:
    """Holds every message that is not yet acknowledged, refused or cancelled, together with its blobs.

    A message enters through `pack` and `add`, and leaves through `forget`. Messages that name the same blob share one
    `OutgoingBlob`, and one `BlobFlow` for each peer. Both are reference-counted.

    A message whose body and manifest do not fit into one frame gets an extra blob, its *overflow* (`frames.Overflow`).
    """

    def __init__(
        self,
        blob_table: Blobs,
        limits: TransferLimits,
        counters: Counter[str],
        incarnation: int,
        route_to: Callable[[Address], tuple[str, str]],
    ) -> None:
        self._blob_table = blob_table
        self.limits = limits
        self.counters = counters
        self.incarnation = incarnation
        self._route_to = route_to
        self.outputs: list[EndpointOutput] = []
        self.view = 0
        """The version number of the job's placement of tasks. It and the next three go into every offer's header."""
        self.lag_of: Callable[[str], int] = lambda node: 0
        """Returns by how many views a receiving node may be behind."""
        self.root_safe_label = -1
        """The round or step of the newest safely stored checkpoint of the root, the task that leads the job."""
        self.rollbacks = 0
        """How often the root has gone back to an older checkpoint."""
        self.up_bytes_per_s = 0
        """This node's uplink rate, or 0 if it is fast."""
        self.connections: dict[str, PeerConnection] = {}
        self.broadcasts: dict[tuple[str, int], OutgoingBroadcast] = {}
        self.messages_by_key: dict[Hashable, dict[tuple[str, tuple[str, int]], OutgoingMessage]] = {}
        """The messages by the key that their caller has chosen, and then by (peer, message id)."""
        self.blobs: dict[str, OutgoingBlob] = {}
        self.ready_connections: dict[str, PeerConnection] = {}
        """The connections that may have frames to send."""
        self.ready_broadcasts: dict[tuple[str, int], OutgoingBroadcast] = {}
        """The broadcasts that may have frames to send."""
        self.next_deadline = math.inf
        """No timer is due before this time."""
        self._deadlines: list[tuple[float, str]] = []
        """A heap of (deadline, peer). An entry is valid only while the peer's connection still has that deadline."""
        self._streams: dict[str, Stream] = {}
        self._peers: dict[str, PeerInfo] = {}
        self._last_number = 0
        self._overflow_count = 0
        self.freed_large_blob = False
        """Whether a large blob has been released. The endpoint resets this when it reads it."""

    # -- adding messages -------------------------------------------------------------------

    def connection_to(self, to: Address) -> PeerConnection:
        connection = self.connections.get(to.node)
        if connection is None:
            connection = PeerConnection(to.node, to, *self._route_to(to), self.stream(to.node), self.peer_info(to.node))
            self.connections[to.node] = connection
        elif connection.to != to:  # the peer moved to another site: the next frames go there
            connection.topic, connection.plane = self._route_to(to)
            connection.to = to
        return connection

    def peer_info(self, node: str) -> PeerInfo:
        return self._peers.setdefault(node, PeerInfo())

    def stream(self, name: str) -> Stream:
        """Return the stream, which issues sequence numbers, for the messages to a node or to a broadcast group.

        A stream outlives its connection, so that this endpoint never uses a sequence number twice.
        """
        return self._streams.setdefault(name, Stream())

    def drop_stream(self, name: str) -> None:
        self._streams.pop(name, None)
        self._peers.pop(name, None)

    def pack(self, content: MessageContent) -> tuple[tuple[OutgoingBlob, ...], bool]:
        """Take a reference to each blob of a message, and return the blobs and whether the last one is an overflow.

        Raises FogError if a blob is missing from the blob table, and TooLarge if the message exceeds a limit.
        """
        limits = self.limits
        if len(content.body) > limits.max_body_bytes:
            raise TooLarge(len(content.body), limits.max_body_bytes, "message body")
        if len(content.blobs) > frames.MAX_BLOBS:
            raise TooLarge(len(content.blobs), frames.MAX_BLOBS, "number of blobs of a message", unit="")
        contents: dict[str, memoryview] = {}
        max_blob_bytes = min(
            limits.max_blob_bytes, frames.MAX_CHUNKS * (limits.chunk_bytes - frames.CHUNK_HEADER_BYTES)
        )
        for meta in content.blobs:
            if meta.size > max_blob_bytes:
                raise TooLarge(meta.size, max_blob_bytes, "blob")
            existing = self.blobs.get(meta.digest)
            blob_content = existing.content if existing is not None else self._blob_table.get(meta.digest)
            if blob_content is None or len(blob_content) != meta.size:
                raise FogError(
                    f"blob {meta.digest[:12]} of {meta.size} B is not here: it cannot be sent to {content.to}"
                )
            contents[meta.digest] = blob_content
        overflow_digests = self._overflow_digests(content)
        overflow_bytes = sum(len(contents[digest]) for digest in overflow_digests or ())
        if overflow_bytes > max_blob_bytes:
            raise TooLarge(overflow_bytes, max_blob_bytes, f"sum of the {len(overflow_digests or ())} smallest blobs")
        blobs = [
            self._acquire_blob(digest, blob_bytes)
            for digest, blob_bytes in contents.items()
            if overflow_digests is None or digest not in overflow_digests
        ]
        if overflow_digests is not None:
            blobs.append(self._build_overflow(content, overflow_digests, contents))
        return tuple(blobs), overflow_digests is not None

    def _acquire_blob(self, digest: str, content: memoryview) -> OutgoingBlob:
        blob = self.blobs.get(digest)
        if blob is None:
            chunk_bytes = frame_bytes(self.up_bytes_per_s, self.limits.chunk_bytes, content.nbytes)
            if content.format != "B":
                content = content.cast("B")
            blob = OutgoingBlob(digest, content, self._next_blob_number(), chunk_bytes)
            self.blobs[digest] = blob
        blob.ref_count += 1
        return blob

    def _next_blob_number(self) -> int:
        """Return the number by which chunk headers refer to a new blob. It wraps around, and is never 0."""
        self._last_number = self._last_number % ((1 << 32) - 1) + 1
        return self._last_number

    def release(self, blobs: Iterable[OutgoingBlob]) -> None:
        for blob in blobs:
            blob.ref_count -= 1
            if blob.ref_count == 0:
                self.blobs.pop(blob.digest, None)
                self.freed_large_blob |= is_large(blob.size)

    def fits_inline(
        self, content: MessageContent, blobs: tuple[OutgoingBlob, ...], has_overflow: bool, down_bytes_per_s: int = 0
    ) -> bool:
        """Whether the blobs can travel inside the message's offer.

        `down_bytes_per_s` is the receiver's downlink rate.
        """
        blob_bytes = sum(blob.size for blob in blobs)
        free_bytes = (
            self.limits.chunk_bytes - OFFER_HEADER_BYTES - len(content.body) - MANIFEST_ENTRY_BYTES * len(blobs)
        )
        return (
            not has_overflow
            and blob_bytes <= frame_bytes(slower_rate(self.up_bytes_per_s, down_bytes_per_s), self.limits.inline_bytes)
            and blob_bytes <= free_bytes
        )

    def add(self, message: OutgoingMessage) -> None:
        """Add a message to its connection, with a flow for each blob unless they travel inline."""
        connection = message.connection
        connection.messages[message.id] = message
        self.messages_by_key.setdefault(message.key, {})[connection.peer, message.id] = message
        if not message.inline:
            for blob in message.blobs:
                self._attach_flow(message, blob)

    # -- removing messages -----------------------------------------------------------------

    def forget(self, message: OutgoingMessage, delivered: bool = False) -> None:
        """Remove a message that is finished or obsolete. `delivered` means that the peer has its blobs."""
        connection = message.connection
        message_id = message.id
        connection.messages.pop(message_id, None)
        connection.pending_offers.pop(message_id, None)
        connection.unanswered_offers.pop(message_id, None)
        for flow in message.flows:
            flow.ref_count -= 1
            if delivered:
                connection.peer_info.remember_blob(flow.blob.digest)
            if flow.ref_count == 0:
                connection.drop_flow(flow)
            elif flow.broadcast_pass is not None and flow.broadcast_pass.broadcast is message.broadcast:
                flow.broadcast_pass.leave(flow)  # other messages still need the flow, so it continues by unicast
        message.flows = []
        if (same_key := self.messages_by_key.get(message.key)) is not None:
            same_key.pop((connection.peer, message_id), None)
            if not same_key:
                del self.messages_by_key[message.key]
        self.ready_connections[connection.peer] = connection
        if message.broadcast is not None:
            broadcast = self.broadcasts[message.broadcast.id]
            broadcast.leave(connection.peer)
            self.ready_broadcasts[broadcast.id] = broadcast
            if broadcast.members:
                return
            self.broadcasts.pop(broadcast.id, None)
            self.ready_broadcasts.pop(broadcast.id, None)
        _, seq = message_id
        message.stream.open_seqs.pop(seq, None)  # the sequence numbers of the unfinished messages
        self.release(message.blobs)

    # -- retransmission --------------------------------------------------------------------

    def requeue(self, message: OutgoingMessage) -> None:
        """Schedule a message's offer again.

        A broadcast only notes that the peer lacks the offer, unless it is about to be sent anyway (`offer_due`). It
        decides later whether to repeat the offer to that peer or to all.
        """
        connection = message.connection
        connection.unanswered_offers.pop(message.id, None)
        message.offer_received = False
        message.refused_view = None
        message.probe_at = math.inf
        self.counters["resent_offers"] += 1
        if message.broadcast is not None:
            if not message.broadcast.offer_due:
                message.broadcast.record_missing_offer(connection.peer)
            self.ready_broadcasts[message.broadcast.id] = self.broadcasts[message.broadcast.id]
        else:
            connection.pending_offers[message.id] = message
        self.ready_connections[connection.peer] = connection

    def restart_flow(self, flow: BlobFlow) -> None:
        """Send a blob again, because the peer does not know its number. It is asked first, as it may have the bytes."""
        if flow.broadcast_pass is not None and not flow.received_mask:  # the mask has a bit for each received chunk
            flow.mark_nothing_received()
            return
        flow.leave_broadcast()
        flow.restart(ask_first=True)

    def restart_connection(self, connection: PeerConnection) -> None:
        """Send all messages and blobs of a connection again, because the peer has restarted."""
        for flow in connection.flows.values():
            flow.leave_broadcast()
            flow.restart(ask_first=False)
        connection.peer_info.known_blobs.clear()
        connection.unanswered_offers.clear()
        connection.granted_window = 1 << 16  # no limit on the frames in flight until the peer sets one
        connection.last_ack = 0
        connection.probing = False
        for message in connection.messages.values():
            # A message that the peer has refused for its outdated view (`refused_view`) keeps waiting for a newer one.
            if message.refused_view is None and (message.broadcast is None or not message.broadcast.offer_due):
                message.offer_received = False
                message.probe_at = math.inf
                connection.pending_offers[message.id] = message
        self.ready_connections[connection.peer] = connection

    def set_deadline(self, connection: PeerConnection, message: OutgoingMessage, due: float) -> None:
        """Set the time at which the peer is probed about this message."""
        message.probe_at = due
        if due < connection.deadline:
            connection.deadline = due
            self.push_deadline(connection)

    def push_deadline(self, connection: PeerConnection) -> None:
        """Register the connection's new deadline."""
        if connection.deadline < math.inf:
            heapq.heappush(self._deadlines, (connection.deadline, connection.peer))
            self.next_deadline = min(self.next_deadline, connection.deadline)

    def take_overdue(self, now: float) -> list[PeerConnection]:
        """Return the connections whose deadline has passed, and set `next_deadline` from the others.

        The caller must call `push_deadline` for each of them again.
        """
        connections = {}
        while self._deadlines and self._deadlines[0][0] <= now:
            deadline, peer = heapq.heappop(self._deadlines)
            if (connection := self.connections.get(peer)) is not None and connection.deadline == deadline:
                connections[peer] = connection
        self.next_deadline = self._deadlines[0][0] if self._deadlines else math.inf
        return list(connections.values())

    # -- changing chunk sizes --------------------------------------------------------------

    def rate_to(self, connection: PeerConnection) -> int:
        """Return the slower of this node's uplink and the peer's downlink, or 0 if both are fast."""
        return slower_rate(self.up_bytes_per_s, connection.peer_info.down_bytes_per_s)

    def fit_chunks_to_link(self, connection: PeerConnection) -> None:
        """Rechunk the connection's blobs if their chunk size is far from the one that suits its link."""
        bytes_per_s = self.rate_to(connection)
        for flow in list(connection.flows.values()):
            blob = flow.blob
            fitting_bytes = frame_bytes(bytes_per_s, self.limits.chunk_bytes, blob.size)
            too_large = min(blob.chunk_bytes, blob.size) > RECHUNK_FACTOR * fitting_bytes and not flow.done
            too_small = (
                RECHUNK_FACTOR * blob.chunk_bytes < fitting_bytes
                and flow.bytes_left > 8 * fitting_bytes  # enough is left to make the change worthwhile
                and self._is_last_receiver(flow)
            )
            if too_large and self._has_faster_receivers(flow):
                # Pause this flow. When a later probe is answered, the faster peers will have finished.
                flow.ask_first = flow.ask_first or flow.broadcast_pass is None
            elif (too_large or too_small) and not self._should_stay_broadcast(flow):
                self._rechunk(blob, fitting_bytes)

    def fit_inline(self, message: OutgoingMessage) -> None:
        """Send a message's inline blobs in chunks instead, if the link is too slow for so large an offer."""
        down_bytes_per_s = message.connection.peer_info.down_bytes_per_s
        if (
            self.rate_to(message.connection)  # a fast link has the rate 0
            and message.inline
            and not self.fits_inline(message.content, message.blobs, message.has_overflow, down_bytes_per_s)
        ):
            message.inline = False
            for blob in message.blobs:
                self._attach_flow(message, blob)

    def _is_last_receiver(self, flow: BlobFlow) -> bool:
        """Whether no other peer, which may need the small chunks, is still receiving the blob."""
        return all(other.done for other in self._flows_of(flow.blob) if other.connection is not flow.connection)

    def _flows_of(self, blob: OutgoingBlob) -> Iterator[BlobFlow]:
        return filter(None, (connection.flows.get(blob.digest) for connection in self.connections.values()))

    def _has_faster_receivers(self, flow: BlobFlow) -> bool:
        """Whether the blob is on its way to peers for which the current chunk size is fine.

        They will finish soon, and should not each be sent small chunks.
        """
        for other in self._flows_of(flow.blob):
            # Skip a peer that has yet to answer a probe, or that has no chunks in flight (`outstanding`) and is in no
            # broadcast.
            if other.done or other.connection.probing or not (other.outstanding or other.broadcast_pass):
                continue
            fitting_bytes = frame_bytes(self.rate_to(other.connection), self.limits.chunk_bytes, flow.blob.size)
            if flow.blob.chunk_bytes <= RECHUNK_FACTOR * fitting_bytes:
                return True
        return False

    def _should_stay_broadcast(self, flow: BlobFlow) -> bool:
        """Whether a broadcast blob should keep its chunk size.

        A rechunked blob goes to each receiver separately. On a slow uplink that is worse than large chunks, unless a
        single chunk takes longer than WINDOW_S, the time allowed for all frames in flight.
        """
        shared = flow.broadcast_pass is not None and len(flow.broadcast_pass.flows) > 1
        if not (shared and self.up_bytes_per_s):
            return False
        return flow.blob.chunk_bytes <= WINDOW_S * self.rate_to(flow.connection)

    def _rechunk(self, blob: OutgoingBlob, chunk_bytes: int) -> None:
        """Change a blob's chunk size for all its receivers, and offer their messages again.

        The chunks that are in flight arrive before the new offers.
        """
        flows_and_done = [(flow, flow.done) for flow in self._flows_of(blob)]
        for flow, _ in flows_and_done:
            flow.leave_broadcast()
            del flow.connection.flows_by_number[blob.number]
        for broadcast in self.broadcasts.values():
            broadcast.passes = [
                broadcast_pass for broadcast_pass in broadcast.passes if broadcast_pass.blob is not blob
            ]
        old_chunk_bytes = blob.chunk_bytes
        blob.set_chunking(self._next_blob_number(), chunk_bytes)
        for flow, was_done in flows_and_done:
            flow.connection.flows_by_number[blob.number] = flow
            flow.rechunk(old_chunk_bytes, was_done)
            for message in flow.connection.messages.values():
                if not was_done and flow in message.flows:
                    self._offer_again(message)

    def _offer_again(self, message: OutgoingMessage) -> None:
        """Offer a message again because its manifest has changed.

        A message that has not been offered yet, or that waits for a newer view, will get the new manifest anyway.
        """
        if message.probe_at < math.inf and message.refused_view is None:
            message.offer_received = False
            message.probe_at = math.inf
            message.connection.unanswered_offers.pop(message.id, None)
            message.connection.pending_offers[message.id] = message
        self.ready_connections[message.connection.peer] = message.connection

    def set_limits(self, limits: TransferLimits) -> None:
        """Apply new limits. If the frame size has shrunk, all blobs are rechunked and get new numbers."""
        frames_shrink = limits.chunk_bytes < self.limits.chunk_bytes
        self.limits = limits
        if not frames_shrink:
            return
        for broadcast in self.broadcasts.values():
            for broadcast_pass in broadcast.passes:
                for flow in list(broadcast_pass.flows.values()):
                    broadcast_pass.leave(flow)
            broadcast.passes = []
        for blob in self.blobs.values():
            blob.set_chunking(self._next_blob_number(), limits.chunk_bytes)
        for connection in self.connections.values():
            connection.flows_by_number = {flow.blob.number: flow for flow in connection.flows.values()}
            for flow in connection.flows.values():
                flow.restart(ask_first=True)
        groups = [
            [message]
            for connection in self.connections.values()
            for message in connection.messages.values()
            if message.broadcast is None
        ]
        groups += [list(broadcast.members.values()) for broadcast in self.broadcasts.values()]
        for group in groups:
            self._refit(group)

    def _refit(self, group: list[OutgoingMessage]) -> None:
        """Repack one message for smaller limits. `group` holds its `OutgoingMessage` for each receiver."""
        first = group[0]
        content, has_overflow = first.content, first.has_overflow
        blobs = old_blobs = first.blobs
        new_overflow: tuple[OutgoingBlob, ...] = ()
        overflow_digests = self._overflow_digests(content)
        # A new overflow is needed if the message had none, or if more of its blobs must move into it.
        if overflow_digests is not None and (
            not has_overflow or any(blob.digest in overflow_digests for blob in old_blobs)
        ):
            contents = {blob.digest: blob.content for blob in old_blobs}
            if has_overflow:
                contents |= dict(frames.decode_overflow(old_blobs[-1].content, self.limits.max_body_bytes).blobs)
            new_overflow = (self._build_overflow(content, overflow_digests, contents),)
            named_blobs = old_blobs[:-1] if has_overflow else old_blobs
            blobs = tuple(blob for blob in named_blobs if blob.digest not in overflow_digests) + new_overflow
            has_overflow = True
        inline = first.inline and self.fits_inline(content, blobs, has_overflow)
        for message in group:
            blobs_needing_flows = blobs if message.inline and not inline else new_overflow
            message.blobs = blobs
            message.has_overflow = has_overflow
            message.inline = inline
            for blob in blobs_needing_flows:
                self._attach_flow(message, blob)
            for flow in [flow for flow in message.flows if flow.blob not in blobs]:
                message.flows.remove(flow)
                flow.ref_count -= 1
                if flow.ref_count == 0:
                    flow.connection.drop_flow(flow)
            self._offer_again(message)
            if message.broadcast is not None:
                message.broadcast.inline = inline
        self.release(blob for blob in old_blobs if blob not in blobs)

    def _overflow_digests(self, content: MessageContent) -> set[str] | None:
        """Return the digests of the blobs that go into the overflow, or None if the message needs no overflow.

        These are the smallest blobs, as many as the manifest has no space for. The set is empty if only the body is too
        long.
        """
        sizes = {meta.digest: meta.size for meta in content.blobs}
        free_bytes = self.limits.chunk_bytes - OFFER_HEADER_BYTES
        max_entries = min(frames.MAX_MANIFEST_ENTRIES, max(MIN_MANIFEST_ENTRIES, free_bytes // MANIFEST_ENTRY_BYTES))
        if len(sizes) <= max_entries and len(content.body) + MANIFEST_ENTRY_BYTES * len(sizes) <= free_bytes:
            return None
        excess_count = max(0, len(sizes) + 1 - max_entries)  # the overflow takes a manifest entry itself
        smallest_first = sorted(sizes, key=sizes.__getitem__)
        return set(smallest_first[:excess_count])

    def _build_overflow(
        self, content: MessageContent, overflow_digests: set[str], contents: dict[str, memoryview]
    ) -> OutgoingBlob:
        self._overflow_count += 1
        overflow_blobs = [
            (digest, blob_content) for digest, blob_content in contents.items() if digest in overflow_digests
        ]
        return self._acquire_blob(
            f"{OVERFLOW_PREFIX}{self.incarnation}-{self._overflow_count}",
            frames.encode_overflow(content.body, overflow_blobs),
        )

    def _attach_flow(self, message: OutgoingMessage, blob: OutgoingBlob) -> None:
        if blob.size:
            flow = message.connection.flow_for(blob)
            if not flow.ref_count:
                flow.use = message.content.use  # the category under which its bytes are counted
            flow.ref_count += 1
            message.flows.append(flow)
