"""The receiving half of an endpoint, which carries messages reliably between nodes over MQTT.

Small blobs travel *inline* in the offer, and have the number 0 in the manifest. What does not fit into an offer travels
as an extra blob, the *overflow*. The receiver answers with Acks, which also grant a *window* of unacknowledged frames.

A *source* is the `IncomingPeer` that holds the state for one sender.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from msgspec import structs

from fog_common.buffers import is_large
from fog_common.errors import WireError
from fog_common.transfer import frames
from fog_common.transfer.assembly import BlobAssembly, StreamedBlobAssembly
from fog_common.transfer.blobs import BlobPurpose, Blobs, LargeBlobSpace
from fog_common.transfer.frame_sizes import window_frames
from fog_common.transfer.frames import (
    MAX_STATES,
    Ack,
    BlobState,
    ManifestEntry,
    MessageState,
    Offer,
    StateProbe,
    is_hash,
)
from fog_common.transfer.incoming import (
    MAX_STREAMS,
    IncomingBlobIndex,
    IncomingPeer,
    PendingMessage,
    Refusal,
    StreamState,
    message_from_offer,
)
from fog_common.transfer.messages import (
    OVERFLOW_PREFIX,
    Address,
    BlobMeta,
    EndpointOutput,
    MessageArrived,
    MessageContent,
    PublishFrame,
    ReceivedMessage,
    TransferLimits,
    TransferProgress,
)
from fog_common.wire.text import printable
from fog_common.wire.topics import Route


class AckScheduler:
    """Decides when each peer gets an Ack, and encodes it. An Ack may be delayed briefly to cover further frames."""

    def __init__(self, incarnation: int) -> None:
        self._incarnation = incarnation
        self._last_ack_number = 0
        """All peers share this counter, so that a forgotten peer does not mistake its next Ack for an old one."""
        self.down_bytes_per_s = 0
        """This node's downlink rate, or 0 if it is fast."""
        self.changed_peers: dict[str, IncomingPeer] = {}
        """The peers whose state has changed since the last `take`. Those with `ack_due` get an Ack."""
        self._delayed: dict[str, IncomingPeer] = {}
        self.delayed_until = math.inf
        """The time at which the delayed Acks become due."""

    def mark_changed(self, source: IncomingPeer) -> None:
        self.changed_peers[source.address.node] = source

    def make_due(self, source: IncomingPeer) -> None:
        source.ack_due = True
        self.changed_peers[source.address.node] = source

    def delay(self, source: IncomingPeer, deadline: float) -> None:
        """Let the peer's Ack wait for half a window of frames, but no longer than until `deadline`."""
        source.ack_due = source.window_half_full
        self._delayed[source.address.node] = source
        self.delayed_until = min(self.delayed_until, deadline)

    def forget(self, node: str) -> None:
        self.changed_peers.pop(node, None)
        self._delayed.pop(node, None)

    def on_timer(self, now: float) -> None:
        if now >= self.delayed_until:
            for source in self._delayed.values():
                self.make_due(source)
            self._delayed = {}
            self.delayed_until = math.inf

    @property
    def due(self) -> bool:
        return bool(self.changed_peers) and any(source.ack_due for source in self.changed_peers.values())

    def take(self, limits: TransferLimits, sender_count: int) -> list[PublishFrame]:
        """Return the Acks that are due.

        The broker queues only so many frames for this node, so the granted windows divide `limits.inbox_messages` among
        the `sender_count` peers that are sending blobs.
        """
        due = [source for source in self.changed_peers.values() if source.ack_due]
        self.changed_peers = {}
        acks: list[PublishFrame] = []
        for source in due:
            self._delayed.pop(source.address.node, None)
            inbox_share = limits.inbox_messages // max(1, sender_count)
            _, previous_grant = source.last_grants
            new_grant = max(2, min(limits.window_chunks, inbox_share))
            source.last_grants = (previous_grant, new_grant)
            messages, blobs = source.take_ack_states(
                max_bitmap_bytes=limits.chunk_bytes // 4, link_is_slow=self.down_bytes_per_s > 0
            )
            acks += self._encode_acks(source, messages, blobs, limits, more=False)
            source.reconnected = False
        if not self._delayed:
            self.delayed_until = math.inf
        return acks

    def _encode_acks(
        self,
        source: IncomingPeer,
        messages: tuple[MessageState, ...],
        blobs: tuple[BlobState, ...],
        limits: TransferLimits,
        more: bool,
    ) -> Iterator[PublishFrame]:
        """Yield an Ack, splitting it into several if it would exceed `chunk_bytes` or MAX_STATES.

        `more` says that the report continues in a further Ack.
        """
        self._last_ack_number += 1
        _, granted_window = source.last_grants
        ack = Ack(
            incarnation=self._incarnation,
            sender_incarnation=source.incarnation,
            number=self._last_ack_number,
            last_probe=source.last_probe,
            granted_window=granted_window,
            messages=messages,
            blobs=blobs,
            more=more,
            down_bytes_per_s=self.down_bytes_per_s,
            reconnected=source.reconnected and not more,
        )
        frame = frames.encode(ack, limits.sealed)
        count = len(messages) + len(blobs)
        if count > 1 and (len(frame) > limits.chunk_bytes or count > MAX_STATES):
            if messages and blobs:  # the blobs go into the first Ack, and the messages into the second
                message_split, blob_split = 0, len(blobs)
            else:
                message_split = blob_split = count // 2
            yield from self._encode_acks(source, messages[:message_split], blobs[:blob_split], limits, more=True)
            yield from self._encode_acks(source, messages[message_split:], blobs[blob_split:], limits, more)
        else:
            yield PublishFrame(source.topic, frame, source.plane)


MAX_HASH_MISMATCHES: Final = 3
"""How often a blob may fail to match its digest before the messages that name it are refused."""
MAX_REASON_LENGTH: Final = 128
MAX_RESUMABLE_BYTES: Final = 64 << 20
"""The memory for small resumable blobs, for all peers together.

These are what has arrived for messages that were dropped. They are kept so that a new offer can resume the transfer.
"""


class Receiver:
    """Assembles incoming messages, hands them to the host, and reports their state to their senders.

    It keeps an `IncomingPeer` for each sender. A message goes through these phases:

    1. Pending. Its offer has arrived, and it waits for its blobs. These come inline, in chunks (which an assembly
       collects), from the blob table, from an earlier interrupted transfer, or from another peer that sends the same
       blob. A message that makes no progress for `idle_s` is dropped.
    2. Parked. All its blobs are in the blob table, and `MessageArrived` is in `outputs`. This phase ends when the host
       calls `accept`, `refuse` or `postpone`.
    3. Accepted or refused. The decision is remembered, so that a repeated offer is only acknowledged again. A refused
       message may start over in a newer view. A postponed message is not remembered.
    4. Forgotten. A stream is a named sequence of one sender's messages, numbered by `seq`. The sender has raised the
       stream's `base`, the lowest number that it still cares about, above this message.

    A blob whose name is a hash is verified before it enters the blob table. The memory held for each peer is bounded,
    and an offer beyond the bounds is answered with BUSY (offer it again later), or refused if it can never fit.

    Nothing is stored on disk. After a crash, the senders see the new incarnation and offer their outstanding messages
    again. When a sender restarts, everything held for its old incarnation is dropped.
    """

    def __init__(
        self,
        incarnation: int,
        blobs: Blobs,
        limits: TransferLimits,
        counters: Counter[str],
        reject: Callable[[str, str], None],
        route_to: Callable[[Address], tuple[str, str]],
        address_of: Callable[[str], Address | None],
        space: LargeBlobSpace | None,
        purpose_of: Callable[[str, Offer], BlobPurpose],
    ) -> None:
        """`reject` counts a dropped frame, given its sender and the reason. `Endpoint` describes the others."""
        self._incarnation = incarnation
        self._blobs = blobs
        self.limits = limits
        self._counters = counters
        self._reject = reject
        self._route_to = route_to
        self._address_of = address_of
        self._space = space
        self._purpose_of = purpose_of
        self._sources: dict[str, IncomingPeer] = {}
        self.acks = AckScheduler(incarnation)
        self._blob_index = IncomingBlobIndex()
        self._sweep_at = math.inf
        """When to look for idle messages next. While any are pending, that happens eight times in each `idle_s`."""
        self._reconnect_notices: list[Address] = []
        self.outputs: list[EndpointOutput] = []

    # -- who may send ----------------------------------------------------------------------

    def is_known_sender(self, node: str) -> bool:
        """Whether the node may send messages to this endpoint."""
        return self._address_of(node) is not None

    def forget(self, node: str) -> None:
        """Drop everything that came from a node. It will offer its outstanding messages again."""
        if (source := self._sources.pop(node, None)) is not None:
            source.close()
        self.acks.forget(node)

    def on_table_changed(self) -> None:
        """Adapt to a new job table, in which senders may have been added, removed or moved."""
        for node, source in list(self._sources.items()):
            address = self._address_of(node)
            if address is None:
                source.drop_pending_messages()
                continue
            if address != source.address:
                source.topic, source.plane = self._route_to(address)
                source.address = address
            if source.lost_messages:  # they were dropped while the node was not in the table
                self.ack_now(node)
        self._limit_resumable_blobs()

    def ack_now(self, node: str) -> None:
        """Make an Ack to the node due at once."""
        if (source := self._sources.get(node)) is not None:
            self.acks.make_due(source)

    def received_bytes(self, node: str) -> int:
        source = self._sources.get(node)
        return 0 if source is None else source.received_bytes

    def reconnected(self, others: Iterable[Address]) -> None:
        """Notify all senders, and `others` too, that frames to this node may have been lost in an outage.

        Otherwise they would find out only with their next probe.
        """
        self._reconnect_notices = [address for address in others if address.node not in self._sources]
        for node, source in self._sources.items():
            if self.is_known_sender(node):
                source.reconnected = True
                self.ack_now(node)

    def transfers(self) -> list[TransferProgress]:
        """Return the progress for each peer from which chunks are expected, with `sending` set to False."""
        transfers = []
        for node, source in self._sources.items():
            if source.assemblies:
                complete_sizes = {
                    digest: len(blob)
                    for stream_state in source.streams.values()
                    for pending in stream_state.pending.values()
                    for digest, blob in pending.chunked_blobs().items()
                }
                complete_bytes = sum(complete_sizes.values())
                done_bytes = complete_bytes + sum(assembly.received_bytes for assembly in source.assemblies.values())
                size_bytes = complete_bytes + sum(assembly.size for assembly in source.assemblies.values())
                transfers.append(TransferProgress(node, False, done_bytes, size_bytes))
        return transfers

    # -- frames ----------------------------------------------------------------------------

    def on_offer(self, now: float, route: Route, offer: Offer) -> None:
        """Handle a new or repeated offer. Raises WireError if it must be dropped."""
        frames.check_offer(offer, route.sender, self.limits)
        source = self._get_or_add_source(route.sender, offer.incarnation)
        source.window = max(2, offer.window)
        source.count_frame()
        seq = offer.seq
        message_id = (offer.stream, seq)
        stream_state = source.streams.get(offer.stream)
        if stream_state is None:
            if len(source.streams) >= MAX_STREAMS:
                raise WireError(f"{route.sender} has {MAX_STREAMS} streams", "full")
            stream_state = source.streams[offer.stream] = StreamState()
        self._raise_base(source, offer.stream, stream_state, offer.base)
        if seq < stream_state.base:  # a later frame has overtaken this offer
            if source.frames_since_ack > 1:  # earlier frames wait for an Ack
                self.acks.mark_changed(source)
            self._reject(route.sender, "overtaken")
            return
        source.changed_messages[message_id] = None
        source.ack_due = source.ack_due or offer.ask_first  # the sender waits to hear which chunks are here
        self.acks.mark_changed(source)
        refusal = stream_state.refused.get(seq)
        if (
            seq in stream_state.accepted
            or seq in stream_state.parked
            or (refusal is not None and offer.view <= refusal.view)
        ):
            self._counters["repeated_offers"] += 1
            source.ack_due = True
            for entry in offer.manifest:
                if entry.number and entry.number not in source.assemblies:
                    source.mark_blob_done(entry.number)  # the message is complete, so its blobs are not needed again
            return
        pending = stream_state.pending.get(seq)
        if pending is not None and offer.view < pending.message.view:
            self._reject(route.sender, "overtaken")
            return
        if pending is not None:  # a repeated offer may list other blobs than the earlier one
            offered_digests = {entry.digest for entry in offer.manifest}
            for digest in [digest for digest in pending.missing_digests if digest not in offered_digests]:
                source.release_blob(message_id, digest)
                del pending.missing_digests[digest]
        if (reason := self._refusal_reason(source, offer, is_new=pending is None)) is not None:
            self._reject(route.sender, reason)
            source.ack_due = True
            if reason == "full":
                source.busy_messages[message_id] = None
            else:
                source.drop_message(*message_id)
                stream_state.refused[seq] = Refusal(offer.view, reason)
            return
        inline_blobs = frames.inline_blobs(offer)
        stream_state.refused.pop(seq, None)
        message = message_from_offer(route, source.address, offer)
        if pending is None:
            pending = stream_state.pending[seq] = PendingMessage(message, held_bytes=len(offer.body))
        else:
            source.ack_due = True
        pending.message, pending.last_active_at = message, now
        pending.chunked_digests = [entry.digest for entry in offer.manifest if entry.number]
        pending.overflow_digest = offer.manifest[-1].digest if offer.has_overflow else ""
        pending.held_bytes += sum(
            len(content) for digest, content in inline_blobs.items() if digest not in pending.received_blobs
        )
        pending.received_blobs.update(inline_blobs)
        for entry in offer.manifest:
            if entry.digest not in pending.received_blobs:
                self._expect_blob(now, source, offer, pending, entry)
            elif entry.number:
                source.mark_blob_done(entry.number)
                source.ack_due = True
        # A blob may have come inline while its chunks were expected.
        for digest in [digest for digest in pending.missing_digests if digest in pending.received_blobs]:
            del pending.missing_digests[digest]
            source.by_digest[digest].waiting_messages.pop(message_id, None)
        self._sweep_at = min(self._sweep_at, now + self.limits.idle_s / 8)
        if not pending.missing_digests:
            self._deliver(source, *message_id)
        for digest, content in list(pending.received_blobs.items()):
            self._share_blob(source, digest, content)

    def on_chunk(self, now: float, route: Route, payload: frames.Payload) -> None:
        """Add a chunk to its blob. Raises WireError if it must be dropped."""
        header = frames.decode_chunk(payload)
        source = self._sources.get(route.sender)
        if source is None or source.incarnation != header.incarnation:
            is_outdated = source is not None and header.incarnation < source.incarnation
            raise WireError(
                f"chunk of blob {header.number} that was not offered",
                "dead_incarnation" if is_outdated else "unknown_blob",
            )
        source.window = max(2, window_frames(self.acks.down_bytes_per_s, len(payload), header.window))
        assembly = source.assemblies.get(header.number)
        if assembly is None:
            source.count_frame()
            self.acks.mark_changed(source)
            if header.number in source.finished_blobs:
                self._counters["duplicate_chunks"] += 1
                source.changed_blobs[header.number] = None
                return
            raise WireError(f"chunk of blob {header.number} that was not offered", "unknown_blob")
        if (
            header.chunk_count != assembly.chunk_count
            or header.chunk_index >= header.chunk_count
            or len(payload) - frames.CHUNK_HEADER_BYTES != assembly.chunk_length(header.chunk_index)
        ):
            raise WireError(
                f"chunk {header.chunk_index} of {header.chunk_count} with {len(payload)} B does not fit blob "
                f"{assembly.digest[:12]}",
                "misfit",
            )
        content = frames.chunk_content(payload, self.limits.sealed)
        source.count_frame()
        self.acks.mark_changed(source)
        assembly.last_active_at = now
        if assembly.has(header.chunk_index):
            self._counters["duplicate_chunks"] += 1
            return
        source.received_bytes += len(content)
        source.resumable_blobs.record_received(len(content))
        if assembly.add(header.chunk_index, content):
            source.ack_due = True
        if assembly.complete:
            self._finish_blob(source, assembly)

    def on_probe(self, route: Route, probe: StateProbe) -> None:
        source = self._get_or_add_source(route.sender, probe.incarnation)
        source.window = max(2, probe.window)
        for stream, base in probe.bases:
            if (stream_state := source.streams.get(stream)) is not None:
                self._raise_base(source, stream, stream_state, base)
        source.changed_messages.update(dict.fromkeys(probe.messages))
        source.changed_blobs.update(dict.fromkeys(probe.blobs))
        source.last_probe = max(source.last_probe, probe.number)
        self.acks.make_due(source)

    # -- the host --------------------------------------------------------------------------

    def accept(self, message: ReceivedMessage, deadline: float | None = None) -> None:
        """Accept a parked message. If `deadline` is given, the Ack may wait until then."""
        if (parked := self._unpark(message)) is not None:
            source, stream, seq, _ = parked
            source.streams[stream].accepted.add(seq)
            if deadline is not None:
                self.acks.delay(source, deadline)

    def refuse(self, message: ReceivedMessage, reason: str, keep_blobs: bool) -> None:
        if (parked := self._unpark(message)) is not None:
            source, stream, seq, blobs = parked
            if keep_blobs:
                for digest, content in blobs.items():
                    source.resumable_blobs.keep(digest, content)
            source.streams[stream].refused[seq] = Refusal(message.view, printable(reason, MAX_REASON_LENGTH))

    def postpone(self, message: ReceivedMessage) -> None:
        if (parked := self._unpark(message)) is not None:
            source, stream, seq, _ = parked
            source.busy_messages[stream, seq] = None

    def _unpark(self, message: ReceivedMessage) -> tuple[IncomingPeer, str, int, dict[str, memoryview]] | None:
        """Make the Ack of a parked message due, and return its source, its id and its chunked blobs."""
        source = self._sources.get(message.node)
        if source is None or source.incarnation != message.incarnation:
            return None
        _, stream, seq = message.id
        stream_state = source.streams.get(stream)
        if stream_state is None or stream_state.parked.pop(seq, None) is None:
            return None
        source.changed_messages[stream, seq] = None
        self.acks.make_due(source)
        return source, stream, seq, stream_state.parked_blobs.pop(seq)

    # -- time and output -------------------------------------------------------------------

    def acknowledge(self) -> None:
        """Send an Ack to every peer that is due one."""
        while self._reconnect_notices:
            topic, plane = self._route_to(self._reconnect_notices.pop())
            # Nothing has come from this peer yet, so the Ack only announces the reconnect, and its numbers are 0.
            notice = Ack(
                self._incarnation, sender_incarnation=0, number=0, last_probe=0, granted_window=0, reconnected=True
            )
            self.outputs.append(PublishFrame(topic, frames.encode(notice, self.limits.sealed), plane))
        if self.acks.changed_peers:
            self.outputs += self.acks.take(self.limits, len(self._blob_index.sources))

    def next_timer(self) -> float:
        return min(self._sweep_at, self.acks.delayed_until)

    def on_timer(self, now: float) -> None:
        """Make the delayed Acks due, and drop the messages that have made no progress for `idle_s`."""
        self.acks.on_timer(now)
        if now < self._sweep_at:
            return
        self._sweep_at = math.inf
        for source in self._sources.values():
            for stream, stream_state in source.streams.items():
                for seq, pending in list(stream_state.pending.items()):
                    last_active_at = pending.last_active_at
                    for digest in pending.missing_digests:
                        if digest in source.by_digest:
                            last_active_at = max(last_active_at, source.by_digest[digest].last_active_at)
                    if last_active_at + self.limits.idle_s <= now:
                        self._counters["idle_dropped"] += 1
                        source.drop_message(stream, seq)
                    else:
                        self._sweep_at = now + self.limits.idle_s / 8
        self._limit_resumable_blobs()

    def _limit_resumable_blobs(self) -> None:
        """Keep nodes that never return from filling the memory.

        Large blobs are limited by `_refusal_reason` instead.
        """
        free_bytes = MAX_RESUMABLE_BYTES
        for source in reversed(self._sources.values()):
            free_bytes -= source.resumable_blobs.small_bytes
            if free_bytes < 0:
                source.resumable_blobs.clear()

    def digests(self) -> set[str]:
        """Return the digests of the blobs that have been received for pending messages."""
        return {
            digest
            for source in self._sources.values()
            for stream_state in source.streams.values()
            if stream_state.pending
            for pending in stream_state.pending.values()
            for digest in pending.received_blobs
        }

    # -- internals -------------------------------------------------------------------------

    def _get_or_add_source(self, node: str, incarnation: int) -> IncomingPeer:
        """Return the state for a sender, which starts afresh for a newer incarnation.

        Raises WireError for an older one.
        """
        source = self._sources.get(node)
        if source is not None and source.incarnation == incarnation:
            return source
        if source is not None and incarnation < source.incarnation:
            raise WireError(
                f"frame of {node}'s incarnation {incarnation}, {source.incarnation} is known", "dead_incarnation"
            )
        address = source.address if source is not None else self._address_of(node)
        if address is None:
            raise WireError(f"{node} may send nothing here", "stranger")
        self.forget(node)
        source = self._sources[node] = IncomingPeer(address, incarnation, *self._route_to(address), self._blob_index)
        return source

    def _raise_base(self, source: IncomingPeer, stream: str, stream_state: StreamState, base: int) -> None:
        for seq in stream_state.raise_base(base):
            source.drop_message(stream, seq)

    def _refusal_reason(self, source: IncomingPeer, offer: Offer, is_new: bool) -> str | None:
        """Apply `IncomingPeer.refusal_reason`, and check that there is space for the large blobs.

        `peer_bytes` limits the total size of one peer's unfinished messages. Large blobs that will be stored on disk do
        not count against it, because the disk limits them.
        """
        large_blobs = [] if self._space is None else [entry for entry in offer.manifest if is_large(entry.size)]
        if self._space is None or not large_blobs:
            return source.refusal_reason(offer, is_new, self.limits.peer_bytes)
        purpose = self._purpose_of(source.address.node, offer)
        stored_bytes = 0
        if purpose == "store":
            stored_bytes = sum(entry.size for entry in large_blobs if not entry.digest.startswith(OVERFLOW_PREFIX))
        if reason := source.refusal_reason(offer, is_new, self.limits.peer_bytes + stored_bytes):
            return reason
        needed_bytes = sum(
            entry.size
            for entry in large_blobs
            if not any(entry.digest in store for store in (source.by_digest, source.resumable_blobs, self._blobs))
        )
        if not needed_bytes or self._space.has_capacity(needed_bytes, purpose):
            return None
        # The interrupted transfers of absent peers must not take the space that an active peer needs.
        freed_any = False
        for other in self._sources.values():
            if other is not source:
                freed_any |= other.resumable_blobs.clear()
        if not any(entry.digest in source.resumable_blobs for entry in large_blobs):
            freed_any |= source.resumable_blobs.clear()
        return None if freed_any and self._space.has_capacity(needed_bytes, purpose) else "full"

    def _new_assembly(self, now: float, source: IncomingPeer, offer: Offer, entry: ManifestEntry) -> BlobAssembly:
        # `credit_bytes` is the size of the sender's last complete blob. One new blob may allocate that much memory
        # before its chunks have arrived.
        credit_bytes, source.credit_bytes = source.credit_bytes, 0
        if self._space is None or not is_large(entry.size):
            return BlobAssembly(entry, now, credit_bytes)
        open_sink = partial(self._space.open, entry.size, self._purpose_of(source.address.node, offer))
        return StreamedBlobAssembly(entry, now, open_sink)

    def _expect_blob(
        self, now: float, source: IncomingPeer, offer: Offer, pending: PendingMessage, entry: ManifestEntry
    ) -> None:
        """Take a message's blob from the blob table or an interrupted transfer, or wait for its missing chunks."""
        resumable = source.resumable_blobs.take(entry.digest, entry.size)
        available = None if entry.digest.startswith(OVERFLOW_PREFIX) else self._blobs.get(entry.digest)
        if available is None and isinstance(resumable, memoryview):
            available = resumable
        if available is not None and len(available) == entry.size:
            pending.received_blobs[entry.digest] = available
            source.mark_blob_done(entry.number)
            source.ack_due = True
            return
        assembly = source.by_digest.get(entry.digest)
        if assembly is None or not assembly.matches(entry):
            partial_blob = assembly or (resumable if isinstance(resumable, BlobAssembly) else None)
            if assembly is not None:
                source.remove_assembly(assembly)
            if partial_blob is not None and partial_blob.size == entry.size:
                assembly = partial_blob
                assembly.rechunk(entry)
                source.ack_due = True
            else:
                assembly = self._new_assembly(now, source, offer, entry)
                if partial_blob is not None:
                    assembly.waiting_messages.update(partial_blob.waiting_messages)
            source.add_assembly(assembly)
        assembly.waiting_messages[offer.stream, offer.seq] = None
        pending.missing_digests[entry.digest] = None

    def _finish_blob(self, source: IncomingPeer, assembly: BlobAssembly) -> None:
        source.ack_due = True
        if not assembly.hash_matches:
            self._reject(source.address.node, "wrong_hash")
            assembly.reset()
            assembly.hash_mismatches += 1
            if assembly.hash_mismatches >= MAX_HASH_MISMATCHES:
                for stream, seq in list(assembly.waiting_messages):
                    stream_state = source.streams[stream]
                    stream_state.refused[seq] = Refusal(stream_state.pending[seq].message.view, "wrong_hash")
                    source.changed_messages[stream, seq] = None
                    source.drop_message(stream, seq)
            return
        content = assembly.content()
        source.credit_bytes = assembly.size
        if not assembly.digest.startswith(OVERFLOW_PREFIX):
            self._blobs.put(assembly.digest, content)
        self._share_blob(source, assembly.digest, content)

    def _share_blob(self, source: IncomingPeer, digest: str, content: memoryview) -> None:
        """Give a complete blob to all messages that wait for it, starting with those of `source`."""
        # Only a hash proves that other peers mean the same bytes.
        peers = (source, *self._blob_index.by_digest.get(digest, ())) if is_hash(digest) else (source,)
        for other in peers:
            assembly = other.by_digest.get(digest)
            if assembly is not None and assembly.size == len(content):
                self.acks.make_due(other)
                self._complete_assembly(other, assembly, content)

    def _complete_assembly(self, source: IncomingPeer, assembly: BlobAssembly, content: memoryview) -> None:
        source.remove_assembly(assembly)
        source.mark_blob_done(assembly.number, assembly.chunk_count if assembly.complete else 0)
        uncharged_bytes = assembly.size
        for stream, seq in assembly.waiting_messages:
            stream_state = source.streams[stream]
            pending = stream_state.pending.get(seq)
            if pending is not None:
                pending.held_bytes += uncharged_bytes
                uncharged_bytes = 0  # only the first message is charged for the bytes
                pending.received_blobs[assembly.digest] = content
                pending.missing_digests.pop(assembly.digest, None)
                if not pending.missing_digests:
                    self._deliver(source, stream, seq)

    def _refuse_invalid(self, source: IncomingPeer, message: ReceivedMessage, reason: str) -> None:
        """Refuse a message that has all its blobs but has turned out to be invalid."""
        _, stream, seq = message.id
        self._reject(source.address.node, reason)
        source.streams[stream].refused[seq] = Refusal(message.view, reason)
        source.changed_messages[stream, seq] = None
        source.ack_due = True

    def _deliver(self, source: IncomingPeer, stream: str, seq: int) -> None:
        """Put the blobs of a complete message into the blob table, park it, and hand it to the host."""
        stream_state = source.streams[stream]
        pending = stream_state.pending.pop(seq)
        message = pending.message
        if pending.overflow_digest:
            try:
                overflow = frames.decode_overflow(
                    pending.received_blobs[pending.overflow_digest], self.limits.max_body_bytes
                )
                for name, _ in overflow.blobs:
                    frames.check_blob_name(name, message.node)
            except WireError as error:
                return self._refuse_invalid(source, message, error.reason)
            content = message.content
            overflow_blobs = {name: memoryview(bytes(blob)) for name, blob in overflow.blobs}
            pending.received_blobs |= overflow_blobs
            blob_metas = (*content.blobs, *(BlobMeta(name, len(blob)) for name, blob in overflow_blobs.items()))
            message = structs.replace(
                message, content=MessageContent(content.sender, content.to, overflow.body, blob_metas)
            )
        # Blobs that were found on disk are put too, because a checkpoint may delete them before the host has used them.
        for meta in message.content.blobs:
            self._blobs.put(meta.digest, pending.received_blobs[meta.digest])
            stored = self._blobs.get(meta.digest)
            if stored is None or len(stored) != meta.size:  # the sender gave two different blobs the same name
                return self._refuse_invalid(source, message, "wrong_size")
        stream_state.parked[seq] = pending.held_bytes
        stream_state.parked_blobs[seq] = pending.chunked_blobs()
        self.outputs.append(MessageArrived(message))
