"""The sending half of the protocol that delivers messages and tensors reliably over MQTT QoS 0.

A window limits the frames that await an Ack.

A *flow* is one blob on its way to one peer, and a *pass* is the broadcast of one blob to all members of a group.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable, Sequence

from fog_common.errors import WireError
from fog_common.transfer import ack_handling, frames
from fog_common.transfer.broadcast import LOSS_GATHER_FRACTION, BroadcastPass, OutgoingBroadcast
from fog_common.transfer.frame_sizes import WINDOW_S, window_frames
from fog_common.transfer.frames import CHUNK_HEADER_BYTES, MAX_STATES, Ack, ManifestEntry, Offer, StateProbe
from fog_common.transfer.messages import Address, MessageContent, PublishFrame
from fog_common.transfer.outbox import Outbox
from fog_common.transfer.outgoing import OutgoingBlob, OutgoingMessage, PeerConnection

MAX_PROBED_MESSAGES = 512
SLOW_LINK_STALL_FACTOR = 3
"""Extends `stall_s`, the silence before a probe, on a slow link, where Acks are seconds apart."""
_PROBE_BYTES_PER_BLOB = 16
"""A probe asks about at most one blob for this many bytes of a frame."""


class Sender:
    """Turns the host's messages into frames, and keeps each message until its receiver has decided on it.

    All state is in the `Outbox`. A message's id is (stream, sequence number), where the stream is "" for messages to
    one peer and has a name for broadcasts. A message to one peer goes through these phases:

    1. Queued. It waits in the connection's `pending_offers`, or for its broadcast, until the window allows its offer.
    2. Offered. It is in `unanswered_offers`, and its chunks follow at once unless the peer is asked first what it has.
       If an Ack shows that the offer was lost, the message is queued again.
    3. Known to the peer. The remaining chunks are sent, and the sender waits for the decision of the peer's host.
    4. Finished. It was accepted, refused or cancelled, and leaves the outbox. A message that was refused for a stale
       view stays, and is queued again when `set_header` brings a newer one.

    Only an Ack frees space in a window. Silence alone never causes a retransmission. It causes a probe, with
    exponential backoff, and the answer shows what was lost. Chunks in flight never block a connection's next offer for
    good, because one unanswered offer is always allowed.

    Nothing is stored on disk, so a crash loses the outstanding messages. Each restart of a process raises its
    incarnation number. If a peer's rises, all its outstanding messages and blobs are sent again.
    """

    def __init__(self, outbox: Outbox) -> None:
        self.outbox = outbox
        self.online = True

    # -- calls from the host ---------------------------------------------------------------

    def send(self, now: float, to: Address, content: MessageContent, key: Hashable, defer_s: float) -> None:
        """Queue a message as `Endpoint.send` describes. A blob whose name is no hash is never held back, since it is
        sent only once and no other node has it.
        """
        outbox = self.outbox
        blobs, has_overflow = outbox.pack(content)
        connection = outbox.connection_to(to)
        message_id = ("", connection.stream.next_seq())
        inline = defer_s <= 0.0 and outbox.fits_inline(
            content, blobs, has_overflow, connection.peer_info.down_bytes_per_s
        )
        message = OutgoingMessage(connection, connection.stream, message_id, key, content, blobs, has_overflow, inline)
        outbox.add(message)
        # A flow's `ref_count` is the number of messages that need it, so 1 means that it is new.
        for flow in message.flows:
            if defer_s <= 0.0:
                flow.deferred_until = 0.0
                if not flow.ask_first:
                    flow.ask_first = flow.ref_count == 1 and self._should_ask_first(connection, flow.blob)
            elif flow.ref_count == 1 and frames.is_hash(flow.blob.digest):
                # A blob that an earlier message is already sending is not held back.
                flow.defer(now, defer_s)
        connection.pending_offers[message.id] = message
        outbox.ready_connections[connection.peer] = connection

    def _should_ask_first(self, connection: PeerConnection, blob: OutgoingBlob) -> bool:
        """Whether it is worth a round trip to learn if the peer has the blob from a broadcast or another node."""
        bytes_per_s = self.outbox.rate_to(connection)
        # Ask if the peer has been away, or if the link needs more than `WINDOW_S` seconds for the blob.
        return frames.is_hash(blob.digest) and (
            connection.peer_info.has_returned or 0 < bytes_per_s * WINDOW_S < blob.size
        )

    def broadcast(
        self, topic: str, stream_name: str, members: Sequence[Address], content: MessageContent, key: Hashable
    ) -> None:
        """Queue a message that is published once on `topic`, and that each member acknowledges separately."""
        if not members:
            return
        outbox = self.outbox
        blobs, has_overflow = outbox.pack(content)
        stream = outbox.stream(stream_name)
        message_id = (stream_name, stream.next_seq())
        member_rates = (outbox.connection_to(to).peer_info.down_bytes_per_s for to in members)
        slowest_rate = min(filter(None, member_rates), default=0)  # a rate of 0 stands for a fast link
        inline = outbox.fits_inline(content, blobs, has_overflow, slowest_rate)
        broadcast = OutgoingBroadcast(message_id, topic, content.use, len(members), inline)
        passes = {blob.digest: BroadcastPass(broadcast, blob) for blob in blobs if blob.size and not inline}
        for to in members:
            connection = outbox.connection_to(to)
            message = OutgoingMessage(connection, stream, message_id, key, content, blobs, has_overflow, inline)
            message.broadcast = broadcast
            outbox.add(message)
            broadcast.members[connection.peer] = message
            for flow in message.flows:
                if flow.ref_count == 1:  # otherwise an earlier message is already sending it
                    passes[flow.blob.digest].join(flow)
        for broadcast_pass in passes.values():
            if broadcast_pass.flows:
                broadcast.passes.append(broadcast_pass)
                if all(flow.ask_first for flow in broadcast_pass.flows.values()):
                    # All members probably have the blob, so skip its chunks and wait for their answers.
                    broadcast_pass.next_index = broadcast_pass.blob.chunk_count
                else:
                    for flow in broadcast_pass.flows.values():
                        flow.ask_first = False
        outbox.broadcasts[broadcast.id] = outbox.ready_broadcasts[broadcast.id] = broadcast

    def forget_peer(self, node: str) -> None:
        if (connection := self.outbox.connections.get(node)) is not None:
            for message in list(connection.messages.values()):
                self.outbox.forget(message)
            del self.outbox.connections[node]
            self.outbox.ready_connections.pop(node, None)

    def set_header(self, view: int, root_safe_label: int, rollbacks: int) -> None:
        """Set what every offer says about the job's state, and retry the messages that needed a newer view."""
        outbox = self.outbox
        is_newer_view = view > outbox.view
        outbox.view = view
        outbox.root_safe_label = root_safe_label
        outbox.rollbacks = rollbacks
        for connection in outbox.connections.values():
            for message in list(connection.messages.values()):
                if message.refused_view is not None and message.refused_view < outbox.view:
                    outbox.requeue(message)
            # A peer ignores nodes that its placement lacks, but it may have received the newer placement by now.
            if is_newer_view and self.online and connection.unanswered_offers:
                unanswered = [connection.messages[message_id] for message_id in connection.unanswered_offers]
                self._send_probe(connection, unanswered)

    def connected(self, now: float) -> None:
        """Probe the receivers of all offered messages, because frames may have been lost in the outage."""
        self.online = True
        for connection in self.outbox.connections.values():
            self._probe_now(now, connection)

    def _probe_now(self, now: float, connection: PeerConnection) -> None:
        offered = [message for message in connection.messages.values() if message.probe_at < math.inf]
        for message in offered:
            message.backoff_s = self.outbox.limits.stall_s
            self.outbox.set_deadline(connection, message, now + message.backoff_s)
        if offered:
            self._send_probe(connection, offered)

    # -- frames and time -------------------------------------------------------------------

    def record_incarnation(self, node: str, incarnation: int) -> PeerConnection | None:
        """Record the incarnation number in a peer's frame, and return its connection, or None if there is none.

        A newer incarnation restarts the connection. An older one raises WireError.
        """
        connection = self.outbox.connections.get(node)
        if connection is None:
            return None
        if connection.incarnation is None:
            connection.incarnation = incarnation
        elif incarnation < connection.incarnation:
            raise WireError(
                f"frame of {node}'s incarnation {incarnation}, {connection.incarnation} is known", "dead_incarnation"
            )
        elif incarnation > connection.incarnation:
            connection.incarnation = incarnation
            self.outbox.restart_connection(connection)
        return connection

    def on_ack(self, now: float, node: str, ack: Ack) -> None:
        """Handle an Ack. Raises WireError if it is meant for another incarnation or contradicts the outbox."""
        # A peer that has not heard from us yet announces its reconnection with 0 in place of our incarnation.
        is_reconnect_notice = ack.sender_incarnation == 0 and ack.reconnected
        if ack.sender_incarnation != self.outbox.incarnation and not is_reconnect_notice:
            raise WireError(
                f"{node} answers our incarnation {ack.sender_incarnation}, this is {self.outbox.incarnation}",
                "dead_incarnation",
            )
        connection = self.record_incarnation(node, ack.incarnation)
        if connection is not None:
            if ack.reconnected:
                for flow in connection.flows.values():
                    flow.defer_again(now)
            if not is_reconnect_notice:
                ack_handling.apply_ack(self.outbox, now, connection, ack)
            connection.peer_info.has_returned |= ack.reconnected
            if ack.reconnected and self.online:
                self._probe_now(now, connection)

    def next_timer(self) -> float:
        return self.outbox.next_deadline if self.online else math.inf

    def on_timer(self, now: float) -> None:
        """Probe the peers whose Acks are overdue, and plan the repairs of broadcasts that have become due."""
        outbox = self.outbox
        if not self.online or now < outbox.next_deadline:
            return
        for connection in outbox.take_overdue(now):
            stall_factor = SLOW_LINK_STALL_FACTOR if outbox.rate_to(connection) else 1  # a fast link has the rate 0
            stall_s = min(outbox.limits.stall_max_s, outbox.limits.stall_s * stall_factor)
            if stalled := list(connection.take_stalled(now, stall_s, outbox.limits.stall_max_s)):
                self._send_probe(connection, stalled)
            outbox.push_deadline(connection)
        for broadcast in outbox.broadcasts.values():
            if broadcast.repair_at is not None and broadcast.repair_at <= now:
                self._plan_repairs(broadcast)
            if broadcast.repair_at is not None:
                outbox.next_deadline = min(outbox.next_deadline, broadcast.repair_at)

    def _send_probe(self, connection: PeerConnection, messages: list[OutgoingMessage]) -> None:
        """Ask for the state of these messages, or of as many of them as fit into a frame."""
        outbox = self.outbox
        messages = messages[:MAX_PROBED_MESSAGES]
        connection.begin_probe()
        frame = self._encode_probe(connection, messages)
        while len(frame) > outbox.limits.chunk_bytes and len(messages) > 1:
            messages = messages[: len(messages) // 2]
            frame = self._encode_probe(connection, messages)
        outbox.outputs.append(PublishFrame(connection.topic, frame, connection.plane))
        outbox.counters["probes"] += 1
        for broadcast in outbox.broadcasts.values():
            # `recheck` works out again whether a broadcast has to wait for these members.
            broadcast.recheck((connection.peer,))
        for message in messages:
            if message.broadcast is not None:
                # The other members no longer wait for this silent one.
                outbox.ready_broadcasts[message.broadcast.id] = outbox.broadcasts[message.broadcast.id]

    def _encode_probe(self, connection: PeerConnection, messages: list[OutgoingMessage]) -> bytearray:
        limits = self.outbox.limits
        flows = {flow.blob.number: flow for message in messages for flow in message.flows}
        blob_numbers = tuple(flows)[: min(MAX_STATES, limits.chunk_bytes // _PROBE_BYTES_PER_BLOB)]
        # Note how far each broadcast has got, so that the answer does not make unsent chunks count as lost.
        connection.probe_positions = {
            number: flow.broadcast_pass.next_index
            for number in blob_numbers
            if (flow := flows[number]).broadcast_pass is not None
        }
        # The lowest outstanding sequence number of each stream, by the stream's name.
        bases = tuple({message.id[0]: message.stream.base for message in messages}.items())
        message_ids = tuple(message.id for message in messages)
        probe = StateProbe(
            self.outbox.incarnation,
            self.outbox.view,
            connection.last_probe,
            bases,
            message_ids,
            blob_numbers,
            limits.window_chunks,
        )
        return frames.encode(probe, limits.sealed)  # a frame that will be sealed needs no CRC

    # -- sending frames --------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether there may be frames to send now."""
        return self.online and bool(self.outbox.ready_connections or self.outbox.ready_broadcasts)

    def send_frames(self, now: float) -> None:
        """Send as much as the windows allow. Offers go first, and then the chunks of all flows in turn.

        Each frame has two labels for the traffic statistics: its direction (`plane`, which is "cast" for a broadcast)
        and its purpose (`use`).
        """
        while self.busy:
            self._send_ready(now)

    def _send_ready(self, now: float) -> None:
        outbox = self.outbox
        window = outbox.limits.window_chunks
        for broadcast in outbox.broadcasts.values():
            broadcast.recheck(outbox.ready_connections)
        ready_broadcasts, outbox.ready_broadcasts = outbox.ready_broadcasts, {}
        for broadcast in ready_broadcasts.values():
            self._schedule_repairs(now, broadcast)
            if broadcast.offer_due and broadcast.may_offer(window):
                self._broadcast_offer(now, broadcast)
        round_robin: deque[PeerConnection | BroadcastPass] = deque()
        ready_connections, outbox.ready_connections = outbox.ready_connections, {}
        for connection in ready_connections.values():
            # One offer may always be in flight, so that chunks never block messages.
            while connection.pending_offers and (
                connection.in_flight < min(window, connection.granted_window) or not connection.unanswered_offers
            ):
                self._send_offer(now, connection, next(iter(connection.pending_offers.values())))
            if connection.ready_flows:
                round_robin.append(connection)
        for broadcast in ready_broadcasts.values():
            if not broadcast.offer_due:
                round_robin.extend(broadcast.passes)
        # Connections and broadcast passes take turns to send one chunk each, until none of them can send any more.
        while round_robin:
            item = round_robin.popleft()
            if isinstance(item, PeerConnection):
                sent = self._send_unicast_chunk(item)
            else:
                sent = self._send_broadcast_chunk(item)
            if sent:
                round_robin.append(item)
        for connection in ready_connections.values():
            if connection.resent_chunks:
                outbox.counters["repaired_chunks"] += connection.resent_chunks
                connection.resent_chunks = 0
        for broadcast in ready_broadcasts.values():
            self._schedule_repairs(now, broadcast)  # a pass may have just ended with losses

    def _send_unicast_chunk(self, connection: PeerConnection) -> bool:
        limits = self.outbox.limits
        window = connection.chunk_window(self.outbox.up_bytes_per_s, limits.window_chunks)
        if connection.in_flight >= min(limits.window_chunks, connection.granted_window):
            return False
        if connection.chunks_in_flight >= window:
            return False
        next_chunk = connection.next_chunk()
        if next_chunk is None:
            return False
        flow, index = next_chunk
        flow.record_sent(index)
        frame = flow.blob.frame(index, limits, self.outbox.incarnation, window)
        self.outbox.outputs.append(
            PublishFrame(connection.topic, frame, connection.plane, flow.use, len(frame) - CHUNK_HEADER_BYTES)
        )
        return True

    def _send_broadcast_chunk(self, broadcast_pass: BroadcastPass) -> bool:
        limits, blob, broadcast = self.outbox.limits, broadcast_pass.blob, broadcast_pass.broadcast
        window = window_frames(self.outbox.up_bytes_per_s, blob.chunk_bytes, limits.window_chunks)
        index = broadcast_pass.next_chunk(window)
        if index is None:
            return False
        frame = blob.frame(index, limits, self.outbox.incarnation, window)
        self.outbox.outputs.append(
            PublishFrame(broadcast.topic, frame, "cast", broadcast.use, len(frame) - CHUNK_HEADER_BYTES)
        )
        return True

    def _schedule_repairs(self, now: float, broadcast: OutgoingBroadcast) -> None:
        """Plan how to resend the chunks that members of a broadcast have reported as lost.

        If enough members remain for another broadcast, first wait for their reports.
        """
        if broadcast.has_losses and broadcast.repair_at is None:
            if len(broadcast.members) < broadcast.rebroadcast_threshold:
                self._plan_repairs(broadcast)
            else:
                broadcast.repair_at = now + LOSS_GATHER_FRACTION * self.outbox.limits.stall_s
                self.outbox.next_deadline = min(self.outbox.next_deadline, broadcast.repair_at)

    def _plan_repairs(self, broadcast: OutgoingBroadcast) -> None:
        if rebroadcast_count := broadcast.plan_repairs():
            self.outbox.counters["rebroadcast_frames"] += rebroadcast_count
        self.outbox.ready_broadcasts[broadcast.id] = broadcast
        for message in broadcast.members.values():
            self.outbox.ready_connections[message.connection.peer] = message.connection

    def _send_offer(self, now: float, connection: PeerConnection, message: OutgoingMessage) -> None:
        del connection.pending_offers[message.id]
        self.outbox.fit_inline(message)
        self._record_offer(now, message)
        frame = self._encode_offer(
            message, message.inline, any(flow.ask_first for flow in message.flows), connection.peer
        )
        self.outbox.outputs.append(
            PublishFrame(connection.topic, frame, connection.plane, message.content.use, _inline_tensor_bytes(message))
        )

    def _record_offer(self, now: float, message: OutgoingMessage) -> None:
        """Mark a message as offered. The connection's `serial` numbers its frames in the order of sending."""
        connection = message.connection
        connection.serial += 1
        connection.unanswered_offers.pop(message.id, None)
        connection.unanswered_offers[message.id] = connection.serial
        message.refused_view = None
        message.offered_view = self.outbox.view
        message.offered_serial = connection.serial
        message.offer_count += 1
        message.backoff_s = max(message.backoff_s, self.outbox.limits.stall_s)
        self.outbox.set_deadline(connection, message, now + message.backoff_s)
        for flow in message.flows:
            connection.schedule(flow)

    def _broadcast_offer(self, now: float, broadcast: OutgoingBroadcast) -> None:
        broadcast.offer_due = False
        broadcast.peers_missing_offer.clear()
        for message in broadcast.members.values():
            if not message.offer_received and message.refused_view is None:
                self._record_offer(now, message)
                self.outbox.ready_connections[message.connection.peer] = message.connection
        first_message = next(iter(broadcast.members.values()))
        ask_first = any(flow.ask_first for message in broadcast.members.values() for flow in message.flows)
        frame = self._encode_offer(first_message, broadcast.inline, ask_first)
        self.outbox.outputs.append(
            PublishFrame(broadcast.topic, frame, "cast", broadcast.use, _inline_tensor_bytes(first_message))
        )

    def _encode_offer(self, message: OutgoingMessage, inline: bool, ask_first: bool, node: str = "") -> bytearray:
        """Encode an offer for `node`, or for a broadcast if that is empty."""
        outbox = self.outbox
        stream_name, seq = message.id
        content, blobs = message.content, message.blobs
        inline_flags = [inline or not blob.size for blob in blobs]
        offer = Offer(
            incarnation=self.outbox.incarnation,
            view=outbox.view,
            root_safe_label=outbox.root_safe_label,
            stream=stream_name,
            seq=seq,
            base=message.stream.base,
            sender=content.sender,
            to=content.to,
            body=b"" if message.has_overflow else content.body,
            manifest=tuple(
                ManifestEntry(blob.digest, blob.size) if is_inline else blob.manifest_entry()
                for blob, is_inline in zip(blobs, inline_flags, strict=True)
            ),
            inline=tuple(blob.content for blob, is_inline in zip(blobs, inline_flags, strict=True) if is_inline),
            has_overflow=message.has_overflow,
            ask_first=ask_first,
            window=outbox.limits.window_chunks,
            rollbacks=outbox.rollbacks,
            view_lag=outbox.lag_of(node),  # by how many views the receiver may be behind
        )
        return frames.encode(offer, outbox.limits.sealed)


def _inline_tensor_bytes(message: OutgoingMessage) -> int:
    """Return the bytes of the tensors that travel inside the offer. A body that overflows travels in chunks instead."""
    blob_bytes = sum(blob.size for blob in message.blobs) if message.inline else 0
    body_bytes = 0 if message.has_overflow else message.content.tensor_bytes
    return blob_bytes + body_bytes
