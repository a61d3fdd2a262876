"""Reliable delivery of messages and their blobs between nodes, over a bus (an MQTT broker) that may lose frames.

A *message* has a body and may name blobs. A host's endpoint does no I/O, so the simulator can drive it too:

    endpoint.send(now, to, content, key)        # the message's blobs must be in the blob table
    endpoint.on_frame(now, route, payload)      # any received payload; `route` is its parsed topic
    for output in endpoint.take(): ...          # PublishFrame, MessageArrived, MessageAcked, MessageRefused

If a blob is sent again, even in a new message, its transfer resumes where it stopped. The sender asks first, and the
receiver has kept what arrived (see `resumable_blobs`). Chunk sizes and windows follow the rate of the slower of the two
links (see `frame_sizes`). All times are seconds on one monotonic clock.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.ids import TIERS
from fog_common.sealing.sealer import OLD_KEY, SEAL_OVERHEAD_BYTES, UNKNOWN_KEY, Sealer, view_from_header
from fog_common.transfer import frames
from fog_common.transfer.blobs import BlobPurpose, Blobs, LargeBlobSpace
from fog_common.transfer.frame_sizes import LinkRates
from fog_common.transfer.frames import Ack, Offer, Payload
from fog_common.transfer.messages import (
    MIN_CHUNK_BYTES,
    STALE_VIEW,
    Address,
    EndpointOutput,
    MessageContent,
    PublishFrame,
    ReceivedMessage,
    TransferLimits,
    TransferProgress,
)
from fog_common.transfer.outbox import Outbox
from fog_common.transfer.outgoing import BlobFlow
from fog_common.transfer.receiver import Receiver
from fog_common.transfer.sender import Sender
from fog_common.transfer.unknown_senders import UnknownSenderBuffer
from fog_common.wire import topics
from fog_common.wire.topics import Route

MAX_KEY_WAIT_S: Final = 30.0
"""The longest time that a sealed frame waits for its key. It is then dropped, and its sender will probe."""
REPORT_FAILURES_AFTER_S: Final = 10.0
"""How long all frames of a node must have failed to decrypt before this is reported as a problem."""
FORGET_FAILURES_AFTER_S: Final = 90.0
"""The silence after which a node's failures are forgotten.

A sender with a pending message probes more often than this.
"""
MAX_FAILING_NODES: Final = 16
UNSEAL_FAILURE_TEXTS: Final = {
    UNKNOWN_KEY: "they are sealed with a key that this node lacks; check that both nodes reach the coordinator",
    OLD_KEY: "they are sealed with an old key of the job; check that it reaches the coordinator",
    "unsealed": "they are not sealed; check its version of foglearn, and the broker's access rules",
    "wrong_seal": "they were altered on their way; check the brokers between the two",
}


class UnopenedFrames:
    """Tracks the sealed (encrypted) frames that an endpoint cannot open.

    It holds the frames that wait for their key, and remembers the nodes whose frames keep failing.
    """

    def __init__(self) -> None:
        self._waiting = UnknownSenderBuffer()
        self.drop_at = math.inf
        self._failing: dict[str, tuple[float, float, str]] = {}
        """For each node, the time of the first of its consecutive failures, and the time and reason of the last."""

    def keep(self, now: float, route: Route, payload: Payload, max_bytes: int) -> bool:
        """Keep a frame whose key may come with the coordinator's next update. Return False if there is no space."""
        # View 0 is a placeholder. With None, the buffer would take the frame for a chunk, and might refuse it.
        kept = self._waiting.keep(route, payload, 0, max_bytes)
        if kept:
            self.drop_at = min(self.drop_at, now + MAX_KEY_WAIT_S)
        return kept

    def take(self) -> list[tuple[Route, Payload]]:
        """Remove and return the waiting frames, keeping the order of each node's frames."""
        self.drop_at = math.inf
        return [frame for node in self._waiting for frame in self._waiting.take(node)]

    def record_failure(self, now: float, node: str, reason: str) -> None:
        first_at, last_at, _ = self._failing.pop(node, (now, now, ""))
        if now > last_at + FORGET_FAILURES_AFTER_S:
            first_at = now
        self._failing[node] = (first_at, now, reason)
        if len(self._failing) > MAX_FAILING_NODES:
            # Unless the oldest entry has expired, drop the newest, so that the others last long enough to be reported.
            oldest = next(iter(self._failing))
            _, oldest_last_at, _ = self._failing[oldest]
            oldest_has_expired = now > oldest_last_at + FORGET_FAILURES_AFTER_S
            del self._failing[oldest if oldest_has_expired else node]

    def record_success(self, node: str) -> None:
        self._failing.pop(node, None)

    def problems(self, now: float) -> dict[str, str]:
        """Return a sentence for the user about each node whose frames keep failing."""
        return {
            node: f"cannot open the frames of {node}: {UNSEAL_FAILURE_TEXTS[reason]}"
            for node, (first_at, last_at, reason) in sorted(self._failing.items())
            if first_at + REPORT_FAILURES_AFTER_S <= last_at and now <= last_at + FORGET_FAILURES_AFTER_S
        }


OFFER_OVERHEAD_BYTES = 256 * 1024
"""The space that an incoming offer may take in addition to its body and the small blobs inside it."""
MAX_COUNTED_NODES: Final = 256
"""The number of nodes whose dropped frames are counted separately."""
BENIGN_DROP_REASONS: Final = frozenset({"dead_incarnation", "full", "overtaken", "unknown_blob", OLD_KEY, UNKNOWN_KEY})
"""Reasons that say nothing against the sender.

An example is a frame that was in flight while a process or the job table was replaced, or that a later frame has
overtaken.
"""


class Endpoint:
    """Sends and receives the messages of one host.

    It combines a `Sender` and a `Receiver`, and encrypts their frames if the job is sealed. A message goes through
    these phases:

    1. Offered. The sender publishes an `Offer` with the body and a manifest of the blobs. The chunks follow at once, as
       far as the receiver's window allows.
    2. In transfer. The receiver sends an `Ack` every half window, at a gap and at the end, and only an Ack moves the
       window. After `stall_s` of silence, the sender probes the receiver, which means that it asks for an Ack.
    3. Parked. All blobs are in the receiver's blob table, and its host gets `MessageArrived`. The message stays parked
       until that host calls `accept`, `refuse` or `postpone`.
    4. Finished. The sending host gets `MessageAcked` or `MessageRefused`. A message that was postponed, or refused for
       a stale view, is offered again instead.

    These invariants hold:

    - An accepted message does not arrive again at the same incarnation of the receiver.
    - A message arrives at least once if its sender keeps it. The sender never gives up after a timeout, only when its
      host calls `cancel`, `forget_peer` or `reset_peer`.
    - Only *known senders* are heard. These are the nodes in the host's job table.
    - No frame is published between `disconnected` and `connected`. A new endpoint counts as connected.

    Nothing here survives a crash. When a peer shows a higher incarnation, the endpoint drops what it had from that peer
    and sends all outstanding messages to it again.
    """

    def __init__(
        self,
        me: Address,
        fleet: str,
        job: str,
        incarnation: int,
        blobs: Blobs,
        limits: TransferLimits = TransferLimits(),
        address_of: Callable[[str], Address | None] = lambda node: None,
        sealer: Sealer | None = None,
        space: LargeBlobSpace | None = None,
    ) -> None:
        """Create an endpoint.

        Args:
            fleet: The name of the fleet, which is part of every topic.
            job: The job, which is part of the broadcast topics.
            incarnation: Must be higher than that of any earlier endpoint at this address.
            blobs: The blob table, which is shared with the host.
            address_of: Returns the reply address of a node that may send messages here, and None for any other node. By
                default no node may. The receivers of this endpoint's messages can always acknowledge them. Call
                `on_table_changed` when its answers change.
            sealer: Encrypts the frames of a sealed job. Call `on_table_changed` after each new key. Until it has a key,
                outgoing frames are dropped as if they were lost.
            space: Storage for large incoming blobs.
        """
        if sealer is not None:
            limits = replace(limits, seal_bytes=SEAL_OVERHEAD_BYTES).for_max_payload(limits.chunk_bytes)
        self._sealer = sealer
        self._unopened = UnopenedFrames()
        self.me = me
        self.fleet = fleet
        self.job = job
        self.address_of = address_of
        self.purpose_of: Callable[[str, Offer], BlobPurpose] = lambda node, offer: "store"
        """Given the sending node and its offer, says what the large blobs are for, so that `space` can place them."""
        self._space = space
        self.limits = limits
        self.counters = Counter[str]()
        """Counts of events.

        The keys are repaired_chunks, resent_offers, rebroadcast_frames, probes, repeated_offers (offers received
        again), duplicate_chunks and idle_dropped (incoming messages that stopped making progress).
        """
        self.rejected: dict[str, int] = {}
        """The number of dropped frames for each reason."""
        self.rejected_by_node: dict[str, int] = {}
        """The number of dropped frames for each of the first MAX_COUNTED_NODES senders, without BENIGN_DROP_REASONS."""
        self._outbox = Outbox(blobs, limits, self.counters, incarnation, self._route_to)
        self._sender = Sender(self._outbox)
        self._receiver = Receiver(
            incarnation, blobs, limits, self.counters, self._reject, self._route_to, self._address, space, self._purpose
        )
        self._unknown_senders = UnknownSenderBuffer()
        self._now = 0.0

    # -- sending ---------------------------------------------------------------------------

    def set_header(
        self,
        now: float,
        view: int,
        root_safe_label: int,
        rollbacks: int = 0,
        lag_of: Callable[[str], int] = lambda _: 0,
    ) -> None:
        """Set the header fields of all future offers, which the receiving hosts interpret.

        Args:
            view: The view of this host's job table. If it is newer, messages that were refused as stale are offered
                again.
            root_safe_label: The round or step of the newest checkpoint of the root that
                is known to be safely stored.
            rollbacks: How often the root has gone back to an older checkpoint.
            lag_of: Returns by how many views a receiving node's table may be behind, because those views changed
                nothing for it. It is called with an empty string for a broadcast.
        """
        self._now = now
        self._outbox.lag_of = lag_of
        self._sender.set_header(view, root_safe_label, rollbacks)

    def send(self, now: float, to: Address, content: MessageContent, key: Hashable, defer_s: float = 0.0) -> None:
        """Send a message to one host.

        Args:
            content: The message. Its blobs must be in the blob table.
            key: Identifies the message in `MessageAcked`, `MessageRefused` and `cancel`.
            defer_s: Seconds for which the blobs are held back, because another host may deliver them. The message
                arrives as soon as the receiver has them.

        Raises:
            FogError: A blob is not in the table.
            TooLarge: The message exceeds a limit.
        """
        self._now = now
        self._sender.send(now, to, content, key, defer_s)

    def broadcast(
        self, now: float, scope: str, role: str, members: Sequence[Address], content: MessageContent, key: Hashable
    ) -> None:
        """Publish a message once for all hosts that run a task of one role, such as all trainers.

        `scope` is the site of the members, or "all". `MessageAcked` comes once for each member. The errors are those of
        `send`.
        """
        self._now = now
        topic = topics.BROADCAST.format(
            fleet=self.fleet,
            scope=scope,
            group=topics.broadcast_group(self.job, role),
            sender=self.me.node,
            kind=self.me.kind,  # the topic's last level, which tells a node's inboxes apart
        )
        self._sender.broadcast(topic, f"{scope}/{role}", members, content, key)

    def cancel(self, key: Hashable) -> None:
        """Stop sending an obsolete message. Neither `MessageAcked` nor `MessageRefused` will come for it."""
        for message in list(self._outbox.messages_by_key.get(key, {}).values()):
            self._outbox.forget(message)

    def forget_peer(self, node: str) -> None:
        """Drop all outstanding messages to a node whose process is gone."""
        self._sender.forget_peer(node)

    def peer_returned(self, node: str) -> None:
        """Record that a node has been away. From now on it is asked what it has before a blob is sent to it."""
        self._outbox.peer_info(node).has_returned = True

    def reset_peer(self, node: str, permanently: bool) -> None:
        """Drop all messages to and from a peer. With `permanently`, also forget its sequence numbers and statistics."""
        self._sender.forget_peer(node)
        self._receiver.forget(node)
        if permanently:
            self._outbox.drop_stream(node)
            self.rejected_by_node.pop(node, None)

    def set_limits(self, limits: TransferLimits) -> None:
        """Apply new limits, for example once the broker's largest payload is known.

        The limits must be derived from `self.limits`. Outgoing blobs are cut into smaller chunks if necessary.
        """
        self.limits = self._receiver.limits = limits
        self._outbox.set_limits(limits)

    def set_link(self, rates: LinkRates) -> None:
        """Fit frames and windows to this node's link. Senders learn its downlink rate from the next Ack."""
        self._outbox.up_bytes_per_s = rates.up
        self._receiver.acks.down_bytes_per_s = rates.down

    @property
    def link_is_slow(self) -> bool:
        """Whether this node's own link is slow in either direction. A rate of 0 means fast or unknown."""
        return bool(self._outbox.up_bytes_per_s or self._receiver.acks.down_bytes_per_s)

    def transfers(self) -> list[TransferProgress]:
        """Return the progress for each peer and direction.

        It covers chunked blobs, and long offers that keep getting lost.
        """
        outgoing = []
        for connection in self._outbox.connections.values():
            chunked_bytes = sum(flow.blob.size for flow in connection.flows.values())
            done_bytes = chunked_bytes - sum(flow.bytes_left for flow in connection.flows.values())
            lost_frame_sizes = [
                message.frame_bytes
                for message in connection.messages.values()
                if message.offer_count > 1 and not message.offer_received
            ]
            size_bytes = chunked_bytes + sum(size for size in lost_frame_sizes if size > MIN_CHUNK_BYTES)
            if size_bytes:
                outgoing.append(TransferProgress(connection.peer, True, done_bytes, size_bytes))
        return [*outgoing, *self._receiver.transfers()]

    def is_pending(self, key: Hashable) -> bool:
        """Whether some receiver has yet to accept or refuse a message with this key."""
        return key in self._outbox.messages_by_key

    def unacked_bytes(self, node: str, digests: Collection[str]) -> int:
        """Return how many bytes of these blobs are still to be acknowledged by the node."""
        return sum(flow.bytes_left for flow in self._flows(node, digests))

    def acked_bytes(self, node: str, digests: Collection[str]) -> int:
        """Return how many bytes the node has acknowledged of these blobs.

        Only blobs that are still being sent to it count.
        """
        return sum(flow.blob.size - flow.bytes_left for flow in self._flows(node, digests))

    def _flows(self, node: str, digests: Collection[str]) -> list[BlobFlow]:
        connection = self._outbox.connections.get(node)
        return [flow for digest, flow in connection.flows.items() if digest in digests] if connection else []

    def received_bytes(self, node: str) -> int:
        """Return the bytes of the chunks that have come from the node's current process."""
        return self._receiver.received_bytes(node)

    def digests(self) -> set[str]:
        """Return the digests of the blobs of unfinished messages. The host should keep these in the blob table."""
        return set(self._outbox.blobs) | self._receiver.digests()

    def take_freed(self) -> bool:
        """Whether a large blob has left `digests` since the last call, because it has arrived or is obsolete."""
        freed, self._outbox.freed_large_blob = self._outbox.freed_large_blob, False
        return freed

    # -- the bus ---------------------------------------------------------------------------

    def connected(self, now: float, senders: Iterable[Address] = ()) -> None:
        """Resume after an outage of the bus, in which frames may have been lost.

        This probes the receivers of outstanding messages, and notifies the nodes that have sent something here.
        `senders` names further hosts to notify, whose very first message may have been lost.
        """
        self._now = now
        if self._sealer is not None:
            # Each connection gets a new salt, and so a new derived key.
            self._sealer.renew_salt()
        self._sender.connected(now)
        self._receiver.reconnected(senders)

    def disconnected(self, now: float) -> None:
        """Stop publishing frames until `connected` is called."""
        self._now = now
        self._sender.online = False

    def on_frame(self, now: float, route: Route, payload: Payload) -> str | None:
        """Handle any payload from the bus. This never raises.

        Returns:
            None, or the reason why the frame was dropped. Dropped frames are counted in `rejected` and
                `rejected_by_node`.
        """
        self._now = now
        return self._receive_or_reject(now, route, payload, self._sealer)

    def on_table_changed(self, now: float) -> None:
        """Adapt to a new job table, and handle the buffered frames whose sender or key has now become known."""
        self._receiver.on_table_changed()
        for node in self._unknown_senders:
            if self._receiver.is_known_sender(node):
                for route, payload in self._unknown_senders.take(node):
                    self._receive_or_reject(now, route, payload, None)
                self._receiver.ack_now(node)
        self._unknown_senders.drop_up_to_view(self._outbox.view)
        for route, payload in self._unopened.take():
            self._receive_or_reject(now, route, payload, self._sealer)

    @property
    def problems(self) -> list[str]:
        """Sentences for the user about a lack of space, and about senders whose frames keep failing to decrypt."""
        space_problems = [self._space.problem] if self._space is not None and self._space.problem else []
        return space_problems + [
            text for node, text in self._unopened.problems(self._now).items() if self._receiver.is_known_sender(node)
        ]

    # -- receiving -------------------------------------------------------------------------

    def accept(self, message: ReceivedMessage, ack_at_once: bool = True) -> None:
        """Accept a message that has arrived. The sender is notified, and the message will not arrive again.

        If `ack_at_once` is False, the Ack may wait for half a window of frames, or for a twentieth of `stall_s`.
        """
        ack_deadline = None if ack_at_once else self._now + self.limits.stall_s / 20
        self._receiver.accept(message, ack_deadline)
        if self.link_is_slow:
            # Remember that the sender has these blobs, so that it is asked before one of them is sent back to it. On a
            # slow link, that round trip costs less than the blob.
            for blob in message.content.blobs:
                if frames.is_hash(blob.digest):
                    self._outbox.peer_info(message.node).remember_blob(blob.digest)

    def refuse(self, message: ReceivedMessage, reason: str, keep_blobs: bool = False) -> None:
        """Refuse a message that has arrived. The sender gets the reason, and it will not arrive again in the same view.

        Set `keep_blobs` if the sender will send the same blobs again. They are always kept after `STALE_VIEW`.
        """
        self._receiver.refuse(message, reason, keep_blobs or reason == STALE_VIEW)

    def postpone(self, message: ReceivedMessage) -> None:
        """Drop a message for which the host has no capacity now. Its sender will offer it again later."""
        self._receiver.postpone(message)

    # -- time and output -------------------------------------------------------------------

    def on_timer(self, now: float) -> None:
        self._now = now
        self._sender.on_timer(now)
        self._receiver.on_timer(now)
        if now >= self._unopened.drop_at:
            for route, _ in self._unopened.take():
                self._reject(route.sender, UNKNOWN_KEY)

    def next_timer(self) -> float | None:
        """Return the time by which `on_timer` must be called, or None.

        It is the current time if `take` has work to do.
        """
        if self._sender.busy or (self._sender.online and self._receiver.acks.due):
            return self._now
        earliest = min(self._sender.next_timer(), self._receiver.next_timer(), self._unopened.drop_at)
        return earliest if earliest < math.inf else None

    def take_arrivals(self) -> list[EndpointOutput]:
        """Remove and return only the messages that have arrived.

        If the host accepts or refuses them before it calls `take`, one Ack reports both the chunks and the decision.
        """
        outputs, self._receiver.outputs = self._receiver.outputs, []
        return outputs

    def take(self) -> list[EndpointOutput]:
        """Return the outputs since the last call, in order."""
        if self._sender.online:
            self._receiver.acknowledge()
            self._sender.send_frames(self._now)
        outputs = self.take_arrivals()
        if self._outbox.outputs:
            outputs += self._outbox.outputs
            self._outbox.outputs = []
        if self._sealer is not None:
            if not self._sealer.has_key:
                return [output for output in outputs if not isinstance(output, PublishFrame)]
            for index, output in enumerate(outputs):
                if isinstance(output, PublishFrame):
                    sealed_payload = self._sealer.seal(output.topic, output.payload, self._outbox.view)
                    outputs[index] = replace(output, payload=sealed_payload)
        return outputs

    # -- internals -------------------------------------------------------------------------

    def _receive_or_reject(self, now: float, route: Route, payload: Payload, sealer: Sealer | None) -> str | None:
        """Handle a frame as `on_frame` does. `sealer` is None if the frame has no seal or has already been opened."""
        if route.plane == "cast" and route.sender == self.me.node and route.sender not in self._outbox.connections:
            return None  # the broker has returned our own broadcast ("cast")
        try:
            frame = payload if sealer is None else self._unseal(now, route, payload, sealer)
            if frame is not None:
                self._dispatch_frame(now, route, frame)
            return None
        except WireError as error:
            reason = error.reason
        except Exception:
            # A bug may have left this sender's state half updated. Drop it, and the sender will offer everything again.
            self._receiver.forget(route.sender)
            reason = "internal"
        self._reject(route.sender, reason)
        return reason

    def _unseal(self, now: float, route: Route, payload: Payload, sealer: Sealer) -> bytes | None:
        """Return the decrypted frame, or None if it now waits for its key. Raises WireError if it must be dropped."""
        try:
            frame = sealer.open(now, route, payload)
        except WireError as error:
            is_known_sender = self._receiver.is_known_sender(route.sender)
            # A name with this separator is a session of an inference client. Only the failures of nodes are reported.
            if is_known_sender and topics.SESSION_SEPARATOR not in route.sender:
                self._unopened.record_failure(now, route.sender, error.reason)
            key_may_follow = error.reason == UNKNOWN_KEY and (
                is_known_sender or view_from_header(payload) > self._outbox.view
            )
            if key_may_follow and self._unopened.keep(now, route, payload, self.limits.unknown_sender_bytes):
                return None
            raise
        self._unopened.record_success(route.sender)
        return frame

    def _dispatch_frame(self, now: float, route: Route, payload: Payload) -> None:
        """Pass a frame to the sender or the receiver. Raises WireError if it must be dropped."""
        node = route.sender
        if len(payload) > 0 and payload[0] == frames.CHUNK_MAGIC:
            if self._receiver.is_known_sender(node):
                self._receiver.on_chunk(now, route, payload)
            else:
                self._buffer_unknown_sender(route, payload, None)
            return
        max_frame_bytes = self.limits.max_body_bytes + self.limits.inline_bytes + OFFER_OVERHEAD_BYTES
        frame = frames.decode(payload, max_frame_bytes, self.limits.sealed)
        if isinstance(frame, Ack):
            self._sender.on_ack(now, node, frame)
        elif not self._receiver.is_known_sender(node):
            self._buffer_unknown_sender(route, payload, frame.view)
        else:
            self._sender.record_incarnation(node, frame.incarnation)
            if isinstance(frame, Offer):
                self._receiver.on_offer(now, route, frame)
            else:
                self._receiver.on_probe(route, frame)

    # The receiver calls these two, so that the host can still replace `address_of` and `purpose_of` later.
    def _address(self, node: str) -> Address | None:
        return self.address_of(node)

    def _purpose(self, node: str, offer: Offer) -> BlobPurpose:
        return self.purpose_of(node, offer)

    def _buffer_unknown_sender(self, route: Route, payload: Payload, view: int | None) -> None:
        """Keep a frame whose sender may be in a newer job table, or raise WireError. `view` is None for a chunk."""
        newer_table_may_come = view is None or view > self._outbox.view
        if newer_table_may_come and self._unknown_senders.keep(route, payload, view, self.limits.unknown_sender_bytes):
            return
        raise WireError(f"{route.sender} may send nothing here", "stranger")

    def _route_to(self, to: Address) -> tuple[str, str]:
        """Return the topic for an address, and the *plane* under which the traffic is counted.

        The plane is "d2d" (device to device) within a site, and otherwise "up" or "down" in the order of the nodes'
        tiers. Raises WireError if the address makes no valid topic.
        """
        # A client's session is named USER~SESSION, and its topic has only the user.
        receiver, _, _ = to.node.partition(topics.SESSION_SEPARATOR)
        try:
            topic = topics.inbox(self.fleet, to.site, receiver, self.me.node, self.me.site, to.kind)
        except ValueError as error:
            raise WireError(f"cannot be reached: {error}") from None
        if topics.parse(topic).plane == "d2d":
            return topic, "d2d"
        return topic, "up" if _tier_rank(to.tier) >= _tier_rank(self.me.tier) else "down"

    def _reject(self, node: str, reason: str) -> None:
        self.rejected[reason] = self.rejected.get(reason, 0) + 1
        if reason in BENIGN_DROP_REASONS:
            return
        if node in self.rejected_by_node or len(self.rejected_by_node) < MAX_COUNTED_NODES:
            self.rejected_by_node[node] = self.rejected_by_node.get(node, 0) + 1


def _tier_rank(tier: str) -> int:
    return TIERS.index(tier) if tier in TIERS else len(TIERS)
