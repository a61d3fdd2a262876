"""Letters and blobs between hosts over a bus without guarantees. Sans-IO; the live host and the simulator drive it.

    endpoint.send(now, to, content, key)        # a letter; its blobs are in the table
    endpoint.on_frame(now, route, payload)      # any payload from the inbox or a cast
    for output in endpoint.take(): ...          # PublishFrame, Arrived, Acked, MessageRefused

A letter is offered with a manifest of its blobs; the chunks follow at once, as far as the receiver's window allows.
The receiver acknowledges (every half window, at a gap, at the end), and only that moves the window. After `stall_s` of
silence the sender probes; no letter is given up by time, only by cancel() and forget_peer(). A letter arrives at most
once per receiver instance, and at least once if its sender keeps it.

A blob that is sent again, even in a new letter, goes on where it stopped: the sender asks first, and the receiver has kept what came
(`resumable_blobs`). Chunks and windows follow the rate of the slower link (`frame_sizes`). All times are seconds of one monotonic clock.
"""

from __future__ import annotations

import math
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
from fog_common.transfer.outbox import no_lag
from fog_common.transfer.receiver import Receiver
from fog_common.transfer.sender import Sender
from fog_common.transfer.unknown_senders import UnknownSenderBuffer
from fog_common.wire import topics
from fog_common.wire.topics import Route

MAX_KEY_WAIT_S: Final = 30.0
"""Longest time for which a frame waits for its key; its sender probes afterwards."""
REPORT_FAILURES_AFTER_S: Final = 10.0
"""Time for which all frames of a node have failed, before that is a problem."""
FORGET_FAILURES_AFTER_S: Final = 90.0
"""Silence after which the failures of a node are forgotten; a sender with a letter probes more often."""
MAX_FAILING_NODES: Final = 16
UNSEAL_FAILURE_TEXTS: Final = {
    UNKNOWN_KEY: "they are sealed with a key that this node lacks; check that both nodes reach the coordinator",
    OLD_KEY: "they are sealed with an old key of the job; check that it reaches the coordinator",
    "unsealed": "they are not sealed; check its version of foglearn, and the broker's access rules",
    "wrong_seal": "they were altered on their way; check the brokers between the two",
}


class UnopenedFrames:
    """Sealed frames that an endpoint cannot open: those that wait for their key, and the nodes whose frames fail again and again."""

    def __init__(self) -> None:
        self._waiting = UnknownSenderBuffer()
        self.drop_at = math.inf
        self._failing: dict[str, tuple[float, float, str]] = {}
        """Node -> (time of its first failure in a row, time and reason of the last one)."""

    def keep(self, now: float, route: Route, payload: Payload, max_bytes: int) -> bool:
        """Keep a frame whose key may come with the next table; False without room."""
        kept = self._waiting.keep(route, payload, 0, max_bytes)
        if kept:
            self.drop_at = min(self.drop_at, now + MAX_KEY_WAIT_S)
        return kept

    def take(self) -> list[tuple[Route, Payload]]:
        """The frames that wait, those of each node in their order. They are kept no longer."""
        self.drop_at = math.inf
        return [frame for node in self._waiting for frame in self._waiting.take(node)]

    def record_failure(self, now: float, node: str, reason: str) -> None:
        since, last, _ = self._failing.pop(node, (now, now, ""))
        self._failing[node] = (since if now <= last + FORGET_FAILURES_AFTER_S else now, now, reason)
        if len(self._failing) > MAX_FAILING_NODES:  # the newest one goes, so that the others can last
            oldest = next(iter(self._failing))
            del self._failing[oldest if now > self._failing[oldest][1] + FORGET_FAILURES_AFTER_S else node]

    def record_success(self, node: str) -> None:
        self._failing.pop(node, None)

    def problems(self, now: float) -> dict[str, str]:
        """Node -> a sentence for a person."""
        persistent = {
            node: reason
            for node, (since, last, reason) in self._failing.items()
            if since + REPORT_FAILURES_AFTER_S <= last and now <= last + FORGET_FAILURES_AFTER_S
        }
        return {
            node: f"cannot open the frames of {node}: {UNSEAL_FAILURE_TEXTS[persistent[node]]}"
            for node in sorted(persistent)
        }


OFFER_OVERHEAD_BYTES = 256 * 1024
"""Room in a letter's frame beside its body and blobs."""
MAX_COUNTED_NODES: Final = 256
"""Nodes whose dropped frames are counted apart."""
BENIGN_DROP_REASONS: Final = frozenset({"dead_incarnation", "full", "overtaken", "unknown_blob", OLD_KEY, UNKNOWN_KEY})
"""Reasons for which frames of honest nodes are dropped too: those that were on their way while a process or a table was replaced."""


def _no_address(node: str) -> Address | None:
    return None


def _always_store(node: str, offer: Offer) -> BlobPurpose:
    return "store"


class Endpoint:
    """One per host. The bus counts as connected until disconnected() is called."""

    def __init__(
        self,
        me: Address,
        fleet: str,
        job: str,
        incarnation: int,
        blobs: Blobs,
        limits: TransferLimits = TransferLimits(),
        address_of: Callable[[str], Address | None] = _no_address,
        sealer: Sealer | None = None,
        space: LargeBlobSpace | None = None,
    ) -> None:
        """address_of: where a node that may send letters to this endpoint hears answers, None for any other node; see renewed().

        Without it nobody may. Nodes that this endpoint sends letters to can answer in any case.
        sealer: of a sealed job; renewed() follows each of its keys. Until the first one no frame leaves, as if all were lost.
        """
        if sealer is not None:
            limits = replace(limits, seal_bytes=SEAL_OVERHEAD_BYTES).for_max_payload(limits.chunk_bytes)
        self._sealer, self._unopened = sealer, UnopenedFrames()
        self.me, self.fleet, self.job = me, fleet, job
        self.address_of = address_of
        self.purpose_of: Callable[[str, Offer], BlobPurpose] = _always_store
        """(sender's node, its offer) -> what will become of the large blobs, by which `space` chooses their place."""
        self._space = space
        self.limits = limits
        self.counters: dict[str, int] = {}
        """Counts of repaired_chunks, repeated_letters, casts_repaired, probes, repeated_offers, duplicate_chunks, idle_dropped."""
        self.rejected: dict[str, int] = {}
        """Number of dropped frames by reason."""
        self.rejected_by_node: dict[str, int] = {}
        """Number of dropped frames by the node that sent them, those that were only LATE aside; of the first BLAMED nodes."""
        self._sender = Sender(incarnation, blobs, limits, self.counters, self._route_to)
        self._receiver = Receiver(
            incarnation, blobs, limits, self.counters, self._reject, self._route_to, self._address, space, self._purpose
        )
        self._unknown_senders = UnknownSenderBuffer()
        self._now = 0.0
        self._online = True

    # -- sending ---------------------------------------------------------------------------

    def set_header(
        self, now: float, view: int, root_safe_label: int, rollbacks: int = 0, lag_of: Callable[[str], int] = no_lag
    ) -> None:
        """Set view, root_saved and rewinds of all offers from now on. Letters refused as stale are offered again under a newer view.

        lag_of: receiver's node, '' for a cast -> Offer.view_lag.
        """
        self._now = now
        self._sender.outbox.lag_of = lag_of
        self._sender.set_header(view, root_safe_label, rollbacks)

    def send(self, now: float, to: Address, content: MessageContent, key: Hashable, defer_s: float = 0.0) -> None:
        """Send a letter to one host; `key` returns in Acked or MessageRefused. FogError if a blob is not in the table, TooLarge over a limit.

        defer_s: seconds for which the blobs stay here, because another host may bring them; the letter arrives as soon as they are there.
        """
        self._now = now
        self._sender.send(now, to, content, key, defer_s)

    def broadcast(
        self, now: float, scope: str, role: str, members: Sequence[Address], content: MessageContent, key: Hashable
    ) -> None:
        """Publish a letter once to all hosts of a role. scope: their site, or `all`. Acked comes once per member. Errors as of send()."""
        self._now = now
        topic = topics.BROADCAST.format(
            fleet=self.fleet,
            scope=scope,
            group=topics.broadcast_group(self.job, role),
            sender=self.me.node,
            kind=self.me.kind,
        )
        self._sender.broadcast(topic, f"{scope}/{role}", members, content, key)

    def cancel(self, key: Hashable) -> None:
        """Stop an obsolete letter; no Acked or MessageRefused comes."""
        self._sender.cancel(key)

    def forget_peer(self, node: str) -> None:
        """Drop all outstanding letters to a node whose instance is gone."""
        self._sender.forget_peer(node)

    def peer_returned(self, node: str) -> None:
        """The node has been away. From now on it is asked what it has before a blob is sent to it."""
        self._sender.outbox.peer_info(node).has_returned = True

    def reset_peer(self, node: str, permanently: bool) -> None:
        """Drop all letters to and from a peer. for_good: also the numbering of those to it, so that nothing of it stays."""
        self._sender.forget_peer(node)
        self._receiver.forget(node)
        if permanently:
            self._sender.outbox.drop_stream(node)
            self.rejected_by_node.pop(node, None)

    def set_limits(self, limits: TransferLimits) -> None:
        """Take new limits that are made from `self.limits`, e.g. the broker's largest payload; blobs on the way in larger chunks are cut anew."""
        self.limits = self._receiver.limits = limits
        self._sender.outbox.set_limits(limits)

    def set_link(self, rates: LinkRates) -> None:
        """Fit frames and windows to this node's link from now on. Senders learn of its downlink from the next Ack."""
        self._sender.outbox.up_bytes_per_s = rates.up
        self._receiver.acks.down_bytes_per_s = rates.down

    @property
    def link_is_slow(self) -> bool:
        """Whether this node's own link is slow in either direction."""
        return bool(self._sender.outbox.up_bytes_per_s or self._receiver.acks.down_bytes_per_s)

    def transfers(self) -> list[TransferProgress]:
        """The progress, for each peer and direction, of what travels in chunks, and of long frames that are lost again and again."""
        outgoing = []
        for connection in self._sender.outbox.connections.values():
            chunked_bytes = sum(flow.blob.size for flow in connection.flows.values())
            done_bytes = chunked_bytes - sum(flow.bytes_left for flow in connection.flows.values())
            lost_frame_sizes = [
                message.frame_bytes
                for message in connection.messages.values()
                if message.offer_count > 1 and not message.offer_received
            ]
            if size_bytes := chunked_bytes + sum(size for size in lost_frame_sizes if size > MIN_CHUNK_BYTES):
                outgoing.append(TransferProgress(connection.peer, True, done_bytes, size_bytes))
        return [*outgoing, *self._receiver.transfers()]

    def is_pending(self, key: Hashable) -> bool:
        """Whether a letter with this key is neither acknowledged nor refused by all its receivers."""
        return key in self._sender.outbox.messages_by_key

    def unacked_bytes(self, node: str, digests: Collection[str]) -> int:
        """Bytes of these blobs that are on their way to the node, and that it has not acknowledged."""
        connection = self._sender.outbox.connections.get(node)
        return (
            0
            if connection is None
            else sum(flow.bytes_left for digest, flow in connection.flows.items() if digest in digests)
        )

    def acked_bytes(self, node: str, digests: Collection[str]) -> int:
        """Bytes that the node has acknowledged of those of these blobs that are on their way to it."""
        connection = self._sender.outbox.connections.get(node)
        return (
            0
            if connection is None
            else sum(flow.blob.size - flow.bytes_left for digest, flow in connection.flows.items() if digest in digests)
        )

    def received_bytes(self, node: str) -> int:
        """Bytes of blobs that have come from that node's present process."""
        return self._receiver.received_bytes(node)

    def digests(self) -> set[str]:
        """Blobs of letters on their way, which should stay in the table."""
        return set(self._sender.outbox.blobs) | self._receiver.digests()

    def take_freed(self) -> bool:
        """Whether a large blob has left `digests` since the last call, because it has arrived or is obsolete."""
        outbox = self._sender.outbox
        freed, outbox.freed_large_blob = outbox.freed_large_blob, False
        return freed

    # -- the bus ---------------------------------------------------------------------------

    def connected(self, now: float, senders: Iterable[Address] = ()) -> None:
        """Probe the receivers of outstanding letters, and tell the senders, because frames on the way may be lost.

        senders: hosts whose first letter may have been lost during an outage.
        """
        self._now, self._online = now, True
        if self._sealer is not None:
            self._sealer.renew_salt()
        self._sender.connected(now)
        self._receiver.reconnected(senders)

    def disconnected(self, now: float) -> None:
        """Publish no frame until connected()."""
        self._now, self._online = now, False
        self._sender.disconnected()

    def on_frame(self, now: float, route: topics.Route, payload: frames.Payload) -> str | None:
        """Take any payload; never raises. Returns None, or why the frame was dropped; it is counted in `rejected` and `rejected_by_node` then."""
        self._now = now
        return self._receive_or_reject(now, route, payload, self._sealer)

    def on_table_changed(self, now: float) -> None:
        """`address_of` has other answers. Frames that came before the table with their sender, or with their key, count from now on."""
        self._receiver.on_table_changed()
        for node in self._unknown_senders:
            if self._receiver.is_known_sender(node):
                for route, payload in self._unknown_senders.take(node):
                    self._receive_or_reject(now, route, payload, None)
                self._receiver.ack_now(node)
        self._unknown_senders.drop_up_to_view(self._sender.outbox.view)
        for route, payload in self._unopened.take():
            self._receive_or_reject(now, route, payload, self._sealer)

    @property
    def problems(self) -> list[str]:
        """A sentence for each node of the table whose frames cannot be opened for some time, and one for a lack of room."""
        space_problems = [self._space.problem] if self._space is not None and self._space.problem else []
        return space_problems + [
            text for node, text in self._unopened.problems(self._now).items() if self._receiver.is_known_sender(node)
        ]

    # -- receiving -------------------------------------------------------------------------

    def accept(self, message: ReceivedMessage, ack_at_once: bool = True) -> None:
        """The host accepts the letter: the sender is told, and the letter does not arrive again.

        at_once: False lets the Ack wait for half a window of frames, or for a twentieth of `stall_s`.
        """
        self._receiver.accept(message, None if ack_at_once else self._now + self.limits.stall_s / 20)
        if self.link_is_slow:  # a round trip then costs less than returning a blob to the node that it came from
            for blob in message.content.blobs:
                if frames.is_hash(blob.digest):
                    self._sender.outbox.peer_info(message.node).remember_blob(blob.digest)

    def refuse(self, message: ReceivedMessage, reason: str, keep_blobs: bool = False) -> None:
        """The host refuses the letter: the sender is told the reason, and the letter does not arrive again under its view.

        comes_again: the sender will send the same blobs again, as it does after `stale_view`, so they are kept.
        """
        self._receiver.refuse(message, reason, keep_blobs or reason == STALE_VIEW)

    def postpone(self, message: ReceivedMessage) -> None:
        """The host has no room for the letter now: it is forgotten here, and its sender offers it again later."""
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
        """Latest time of the next on_timer(), the current time if take() has outputs; None without a timer."""
        if self._sender.busy or (self._online and self._receiver.acks.due):
            return self._now
        earliest = min(self._sender.next_timer(), self._receiver.next_timer(), self._unopened.drop_at)
        return earliest if earliest < math.inf else None

    def take_arrivals(self) -> list[EndpointOutput]:
        """The letters among the outputs. If the host decides on them before `take`, one Ack tells of a letter's bytes and of the decision."""
        outputs, self._receiver.outputs = self._receiver.outputs, []
        return outputs

    def take(self) -> list[EndpointOutput]:
        """Outputs since the last call, in order."""
        if self._online:
            self._receiver.acknowledge()
            self._sender.send_frames(self._now)
        outputs = self._receiver.outputs
        self._receiver.outputs = []
        if self._sender.outbox.outputs:
            outputs += self._sender.outbox.outputs
            self._sender.outbox.outputs = []
        if self._sealer is not None and not self._sealer.has_key:
            return [output for output in outputs if not isinstance(output, PublishFrame)]
        if self._sealer is not None:
            for index, output in enumerate(outputs):
                if isinstance(output, PublishFrame):
                    outputs[index] = replace(
                        output, payload=self._sealer.seal(output.topic, output.payload, self._sender.outbox.view)
                    )
        return outputs

    # -- inside ----------------------------------------------------------------------------

    def _receive_or_reject(
        self, now: float, route: topics.Route, payload: frames.Payload, sealer: Sealer | None
    ) -> str | None:
        """As on_frame. sealer: None for a frame that has no seal, or was opened before."""
        if (
            route.plane == "cast"
            and route.sender == self.me.node
            and route.sender not in self._sender.outbox.connections
        ):
            return None  # the broker returns our own cast
        try:
            if (frame := payload if sealer is None else self._unseal(now, route, payload, sealer)) is not None:
                self._dispatch_frame(now, route, frame)
            return None
        except WireError as error:
            reason = error.reason
        except Exception:  # a fault of ours: what came of this sender may be half changed, and it offers it again
            self._receiver.forget(route.sender)
            reason = "internal"
        self._reject(route.sender, reason)
        return reason

    def _unseal(self, now: float, route: topics.Route, payload: frames.Payload, sealer: Sealer) -> bytes | None:
        """The frame inside a seal; None for one that waits for its key. WireError for one that must be dropped."""
        try:
            frame = sealer.open(now, route, payload)
        except WireError as error:
            if (
                is_known_sender := self._receiver.is_known_sender(route.sender)
            ) and topics.SESSION_SEPARATOR not in route.sender:
                self._unopened.record_failure(now, route.sender, error.reason)
            key_may_follow = error.reason == UNKNOWN_KEY and (
                is_known_sender or view_from_header(payload) > self._sender.outbox.view
            )
            if key_may_follow and self._unopened.keep(now, route, payload, self.limits.unknown_sender_bytes):
                return None
            raise
        self._unopened.record_success(route.sender)
        return frame

    def _dispatch_frame(self, now: float, route: topics.Route, payload: frames.Payload) -> None:
        """WireError for a frame that must be dropped."""
        node = route.sender
        if len(payload) > 0 and payload[0] == frames.CHUNK_MAGIC:
            if self._receiver.is_known_sender(node):
                self._receiver.on_chunk(now, route, payload)
            else:
                self._buffer_unknown_sender(route, payload, None)
            return
        message = frames.decode(
            payload, self.limits.max_body_bytes + self.limits.inline_bytes + OFFER_OVERHEAD_BYTES, self.limits.sealed
        )
        if isinstance(message, Ack):
            self._sender.on_ack(now, node, message)
        elif not self._receiver.is_known_sender(node):
            self._buffer_unknown_sender(route, payload, message.view)
        else:
            self._sender.record_incarnation(node, message.incarnation)
            if isinstance(message, Offer):
                self._receiver.on_offer(now, route, message)
            else:
                self._receiver.on_probe(route, message)

    def _address(self, node: str) -> Address | None:
        return self.address_of(node)

    def _purpose(self, node: str, offer: Offer) -> BlobPurpose:
        return self.purpose_of(node, offer)

    def _buffer_unknown_sender(self, route: topics.Route, payload: frames.Payload, view: int | None) -> None:
        """Keep a frame whose sender a newer table may name; view: None for a chunk. WireError for any other stranger."""
        if (view is not None and view <= self._sender.outbox.view) or not self._unknown_senders.keep(
            route, payload, view, self.limits.unknown_sender_bytes
        ):
            raise WireError(f"{route.sender} may send nothing here", "stranger")

    def _route_to(self, to: Address) -> tuple[str, str]:
        """(topic, plane) to an address. WireError if the address is not a topic."""
        try:
            topic = topics.inbox(
                self.fleet, to.site, to.node.partition(topics.SESSION_SEPARATOR)[0], self.me.node, self.me.site, to.kind
            )
        except ValueError as error:
            raise WireError(f"cannot be reached: {error}") from None
        if topics.parse(topic).plane == "d2d":
            return topic, "d2d"
        return topic, "up" if _tier_rank(to.tier) >= _tier_rank(self.me.tier) else "down"

    def _reject(self, node: str, reason: str) -> None:
        self.rejected[reason] = self.rejected.get(reason, 0) + 1
        if reason not in BENIGN_DROP_REASONS and (
            node in self.rejected_by_node or len(self.rejected_by_node) < MAX_COUNTED_NODES
        ):
            self.rejected_by_node[node] = self.rejected_by_node.get(node, 0) + 1


def _tier_rank(tier: str) -> int:
    return TIERS.index(tier) if tier in TIERS else len(TIERS)
