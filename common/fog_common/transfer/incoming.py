"""What the receiver of a reliable message protocol over MQTT keeps for each sender (a *peer*).

Small blobs travel inside the offer, and have the number 0 in the manifest. Messages are numbered within a *stream*.

A message is *pending* while it waits for blobs, and *parked* while it waits for the host to accept or refuse it.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from fog_common.buffers import is_large
from fog_common.grouping import drop_oldest
from fog_common.transfer.assembly import BlobAssembly
from fog_common.transfer.frames import (
    BUSY,
    DONE,
    FROM_OTHER_SENDER,
    KNOWN,
    LOST,
    REFUSED,
    TRUNCATED,
    UNKNOWN,
    BlobState,
    MessageState,
    Offer,
)
from fog_common.transfer.messages import Address, BlobMeta, MessageContent, ReceivedMessage
from fog_common.transfer.number_sets import RangeSet, encode_bitmap
from fog_common.wire.topics import Route

MAX_PENDING_MESSAGES: Final = 1024
"""The maximum number of pending and parked messages from one peer."""
MAX_ASSEMBLIES: Final = 256
MAX_STREAMS: Final = 32
"""The maximum number of streams from one peer.

It needs one for unicasts, and two for each role (such as trainer) that it broadcasts to.
"""
MAX_REMEMBERED_MESSAGES: Final = 8192
"""The maximum number of entries in one peer's `StreamState`s.

Beyond it, new messages wait at the sender until it has finished older ones, which can then be forgotten.
"""
MAX_REMEMBERED_BLOBS: Final = 1024
"""How many numbers of complete blobs are remembered for each peer."""
MAX_BITMAP_BYTES: Final = 4096
"""The space for all bitmaps in one report to a peer, so that an answer is never much longer than what it answers."""
MAX_ENTRIES: Final = 256
MAX_OVERLAP_BYTES: Final = 8 << 20
"""An entry is evicted once as many bytes of other blobs have arrived as it holds, or this many if that is less.

A large model is therefore never held twice.
"""


class ResumableBlobs(Struct, eq=False):
    """The partial and complete blobs from one peer that no message is waiting for.

    A partly received one is a `BlobAssembly`, and a complete one is a memoryview. Nothing here expires with time,
    because a sending peer may be away for any length of time. A blob is evicted once the peer has moved on to other
    blobs.
    """

    _entries: dict[str, tuple[BlobAssembly | memoryview, int]] = {}
    """For each digest, the blob and the value of `_received_bytes` beyond which it is evicted."""
    _received_bytes: int = 0
    _next_eviction_bytes: int = 0

    def __contains__(self, digest: object) -> bool:
        return digest in self._entries

    @property
    def small_bytes(self) -> int:
        """The full size of the blobs that are too small to be worth a file, and so are always held on the heap."""
        if not self._entries:
            return 0
        sizes = (_size_bytes(blob) for blob, _ in self._entries.values())
        return sum(size for size in sizes if not is_large(size))

    def keep(self, digest: str, blob: BlobAssembly | memoryview) -> None:
        held_bytes = blob.received_bytes if isinstance(blob, BlobAssembly) else len(blob)
        if not held_bytes:
            return
        self._entries[digest] = (blob, self._received_bytes + min(held_bytes, MAX_OVERLAP_BYTES))
        self._next_eviction_bytes = 0  # makes `record_received` compute it again
        drop_oldest(self._entries, keep=MAX_ENTRIES)

    def take(self, digest: str, size_bytes: int) -> BlobAssembly | memoryview | None:
        """Remove and return what has arrived of the blob with this digest and size, or None."""
        if digest not in self._entries:
            return None
        blob, _ = self._entries.pop(digest)
        return blob if size_bytes == _size_bytes(blob) else None

    def record_received(self, size_bytes: int) -> None:
        """Count newly received bytes of another blob, and evict the entries that are due."""
        self._received_bytes += size_bytes
        if self._entries and self._received_bytes > self._next_eviction_bytes:
            self._entries = {
                digest: (blob, evict_at)
                for digest, (blob, evict_at) in self._entries.items()
                if evict_at >= self._received_bytes
            }
            self._next_eviction_bytes = min((evict_at for _, evict_at in self._entries.values()), default=0)

    def clear(self) -> bool:
        """Drop all entries, and return whether there were any."""
        entries, self._entries = self._entries, {}
        return bool(entries)


def _size_bytes(blob: BlobAssembly | memoryview) -> int:
    return blob.size if isinstance(blob, BlobAssembly) else len(blob)


def message_from_offer(route: Route, address: Address, offer: Offer) -> ReceivedMessage:
    """Return the message that an offer announces. `address` is that of its sender.

    `view`, `root_safe_label`, `rollbacks` and `view_lag` say which task placement and which checkpoints of the job the
    sender knew. They are only passed on to the host.
    """
    # If the message did not fit into the offer, the last entry is an extra blob with the rest, the overflow.
    entries = offer.manifest[:-1] if offer.has_overflow else offer.manifest
    content = MessageContent(
        offer.sender, offer.to, offer.body, tuple(BlobMeta(entry.digest, entry.size) for entry in entries)
    )
    message_id = (address.kind, offer.stream, offer.seq)
    return ReceivedMessage(
        content,
        offer.view,
        offer.incarnation,
        offer.root_safe_label,
        route.sender,
        message_id,
        offer.rollbacks,
        offer.view_lag,
    )


class PendingMessage(Struct, eq=False):
    """A message that has been offered and is waiting for its blobs. The first four fields follow its latest offer."""

    message: ReceivedMessage
    last_active_at: float = 0.0
    chunked_digests: list[str] = []
    overflow_digest: str = ""
    """The name of the extra blob that holds what did not fit into the offer, or an empty string."""
    received_blobs: dict[str, memoryview] = {}
    """The complete blobs by digest. They are kept here even if the host's blob table drops them meanwhile."""
    missing_digests: dict[str, None] = {}
    held_bytes: int = 0
    """The received bytes that are kept for this message, which count against its sender's limit."""

    def chunked_blobs(self) -> dict[str, memoryview]:
        """Return the complete blobs that did not travel inline in the offer."""
        return {digest: self.received_blobs[digest] for digest in self.chunked_digests if digest in self.received_blobs}


class Refusal(Struct, frozen=True):
    """Why a message was refused."""

    view: int
    """The version of the job's task placement under which it was offered. It may start over under a newer one."""
    reason: str


class StreamState(Struct, eq=False):
    """The state of each message in one stream, from the sequence number `base` on.

    The sender has finished with all messages below `base`, so the size of this state is bounded by the messages that it
    keeps open.
    """

    base: int = 0
    accepted: RangeSet = field(default_factory=RangeSet)
    refused: dict[int, Refusal] = {}
    parked: dict[int, int] = {}
    """The `held_bytes` of each message on which the host has not decided yet, by sequence number."""
    parked_blobs: dict[int, dict[str, memoryview]] = {}
    """The blobs of the parked messages that came in chunks."""
    pending: dict[int, PendingMessage] = {}

    def __len__(self) -> int:
        return len(self.accepted) + len(self.refused) + len(self.parked) + len(self.pending)

    def raise_base(self, base: int) -> list[int]:
        """Forget the messages below `base`. Return those among them that are pending, which the caller must drop."""
        if base <= self.base:
            return []
        self.base = base
        self.accepted.drop_below(base)
        for seq in [seq for seq in self.refused if seq < base]:
            del self.refused[seq]
        for seq in [seq for seq in self.parked if seq < base]:
            del self.parked[seq], self.parked_blobs[seq]
        return [seq for seq in self.pending if seq < base]


class IncomingBlobIndex(Struct, eq=False):
    """Records which peers are sending which blobs. All `IncomingPeer`s of one receiver keep it up to date."""

    sources: set[IncomingPeer] = set()
    """The peers from which at least one blob is on its way."""
    by_digest: dict[str, dict[IncomingPeer, None]] = {}
    """The peers that are sending each blob. Here and below, a dict with None values is an ordered set."""


class IncomingPeer(Struct, eq=False):
    """Everything that the receiver holds for one incarnation of one sender."""

    address: Address
    incarnation: int
    topic: str
    """Where Acks to the peer are published."""
    plane: str
    """Their direction in the traffic statistics: "up", "down" or "d2d" (within a site)."""
    _blob_index: IncomingBlobIndex
    credit_bytes: int = 0
    """The size of the last complete blob. The next blob may allocate this much memory in advance."""
    streams: dict[str, StreamState] = {}
    assemblies: dict[int, BlobAssembly] = {}
    """The partly received blobs by their number. `by_digest` holds the same ones."""
    by_digest: dict[str, BlobAssembly] = {}
    resumable_blobs: ResumableBlobs = field(default_factory=ResumableBlobs)
    """What has arrived of the blobs of dropped messages, in case they are offered again."""
    finished_blobs: dict[int, int] = {}
    """For the number of each complete blob, the `chunks` that were passed to `mark_blob_done`."""
    changed_messages: dict[tuple[str, int], None] = {}
    """The (stream, sequence number) of each message that the next Ack must report."""
    changed_blobs: dict[int, None] = {}
    busy_messages: dict[tuple[str, int], None] = {}
    """The messages that were dropped for lack of capacity."""
    lost_messages: dict[tuple[str, int], None] = {}
    """The messages that were dropped because the peer was no longer a member of the job."""
    frames_since_ack: int = 0
    ack_due: bool = False
    reconnected: bool = False
    """Whether the next Ack must say that this node has reconnected to the broker."""
    received_bytes: int = 0
    """The bytes of all chunks received, not counting duplicates."""
    last_probe: int = 0
    last_grants: tuple[int, int] = (1 << 16, 1 << 16)  # no limit before the first Ack
    """The windows (limits on unacknowledged frames) granted in the last two Acks. The sender may use either."""
    window: int = 2
    """The window that the sender is using, going by its last frame."""

    def refusal_reason(self, offer: Offer, is_new: bool, limit_bytes: int) -> str | None:
        """Return "full" if the message must wait, "too_large" if it can never be taken, and None otherwise.

        `is_new` means that the message is not pending yet.
        """
        new_blobs = [entry for entry in offer.manifest if entry.number and entry.digest not in self.by_digest]
        added_bytes = sum(entry.size for entry in new_blobs)
        if is_new:
            added_bytes += len(offer.body) + sum(map(len, offer.inline))
        remembered = undecided = held_bytes = 0
        for stream_state in self.streams.values():
            remembered += len(stream_state)
            if stream_state.pending or stream_state.parked:
                undecided += len(stream_state.pending) + len(stream_state.parked)
                held_bytes += sum(stream_state.parked.values())
                held_bytes += sum(pending.held_bytes for pending in stream_state.pending.values())
        for assembly in self.assemblies.values():
            held_bytes += assembly.size
        if is_new and remembered >= MAX_REMEMBERED_MESSAGES:  # checked first, since a refusal takes an entry too
            return "full"
        if added_bytes > limit_bytes:
            return "too_large"
        if new_blobs and len(self.assemblies) + len(new_blobs) > MAX_ASSEMBLIES:
            return "full"
        if is_new and undecided >= MAX_PENDING_MESSAGES:
            return "full"
        return "full" if added_bytes and held_bytes + added_bytes > limit_bytes else None

    def count_frame(self) -> None:
        """Count a received frame. An Ack becomes due every half window."""
        self.frames_since_ack += 1
        self.ack_due = self.ack_due or self.window_half_full

    @property
    def window_half_full(self) -> bool:
        return self.frames_since_ack >= max(1, min(self.window, *self.last_grants) // 2)

    def add_assembly(self, assembly: BlobAssembly) -> None:
        """Start waiting for the chunks of a blob."""
        self.assemblies[assembly.number] = self.by_digest[assembly.digest] = assembly
        self.finished_blobs.pop(assembly.number, None)
        self._blob_index.sources.add(self)
        self._blob_index.by_digest.setdefault(assembly.digest, {})[self] = None

    def remove_assembly(self, assembly: BlobAssembly) -> None:
        """Remove a blob that is complete, or that no message needs any more."""
        self.assemblies.pop(assembly.number, None)
        if self.by_digest.get(assembly.digest) is assembly:
            del self.by_digest[assembly.digest]
            del self._blob_index.by_digest[assembly.digest][self]
            if not self._blob_index.by_digest[assembly.digest]:
                del self._blob_index.by_digest[assembly.digest]
        if not self.assemblies:
            self._blob_index.sources.discard(self)

    def close(self) -> None:
        """Release all blobs, because the receiver is forgetting this peer."""
        for assembly in [*self.assemblies.values(), *self.by_digest.values()]:
            self.remove_assembly(assembly)
        self.resumable_blobs.clear()

    def mark_blob_done(self, number: int, chunks: int = 0) -> None:
        """Record a complete blob. `chunks` is its number of chunks.

        It is 0 if the blob did not come from this peer's chunks, because it was already here or another peer sent it.
        """
        self.finished_blobs.pop(number, None)  # reinserted as the newest entry, since the oldest is forgotten first
        self.finished_blobs[number] = chunks
        self.changed_blobs[number] = None
        drop_oldest(self.finished_blobs, keep=MAX_REMEMBERED_BLOBS)

    def drop_message(self, stream: str, seq: int) -> None:
        """Drop a pending message. What has arrived of its blobs is kept, so that a later transfer can resume."""
        pending = self.streams[stream].pending.pop(seq, None)
        if pending is None:
            return
        for digest in pending.missing_digests:
            self.release_blob((stream, seq), digest)
        for digest, content in pending.chunked_blobs().items():
            self.resumable_blobs.keep(digest, content)

    def drop_pending_messages(self) -> None:
        """Drop all pending messages, and report them as lost if the peer returns.

        Accepted messages are still remembered.
        """
        self.changed_blobs.update(dict.fromkeys(self.assemblies))
        self.lost_messages |= {
            (stream, seq): None for stream, stream_state in self.streams.items() for seq in stream_state.pending
        }
        for message_id in self.lost_messages:
            self.changed_messages[message_id] = None
            self.drop_message(*message_id)
        self.ack_due = False

    def release_blob(self, message_id: tuple[str, int], digest: str) -> None:
        """Record that a message no longer waits for a blob.

        If no other one does, move the blob to `resumable_blobs`.
        """
        assembly = self.by_digest.get(digest)
        if assembly is not None:
            assembly.waiting_messages.pop(message_id, None)
            if not assembly.waiting_messages:
                self.remove_assembly(assembly)
                self.resumable_blobs.keep(digest, assembly)

    def message_state(self, stream: str, seq: int) -> MessageState:
        stream_state = self.streams.get(stream)
        if stream_state is not None:
            if seq in stream_state.accepted:
                return MessageState(stream, seq, DONE)
            if seq in stream_state.refused:
                refusal = stream_state.refused[seq]
                return MessageState(stream, seq, REFUSED, refusal.view, refusal.reason)
            if seq in stream_state.parked or seq in stream_state.pending:
                return MessageState(stream, seq, KNOWN)
        if (stream, seq) in self.busy_messages:
            return MessageState(stream, seq, BUSY)
        if (stream, seq) in self.lost_messages:
            return MessageState(stream, seq, LOST)
        return MessageState(stream, seq, UNKNOWN)

    def blob_state(self, number: int, max_bitmap_bytes: int) -> BlobState:
        """Return the state of a blob, with a bitmap of at most `max_bitmap_bytes`."""
        assembly = self.assemblies.get(number)
        if assembly is not None:
            bitmap, bitmap_fits = encode_bitmap(assembly.contiguous_chunks, assembly.out_of_order, max_bitmap_bytes)
            return BlobState(number, KNOWN if bitmap_fits else TRUNCATED, assembly.contiguous_chunks, bitmap)
        if number in self.finished_blobs:
            return BlobState(number, DONE, self.finished_blobs[number])
        return BlobState(number, UNKNOWN)

    def _other_sender_progressed(self, number: int) -> bool:
        """Whether this peer has sent nothing of the blob, while another has sent more of it since the last call."""
        assembly = self.assemblies.get(number)
        if assembly is None or assembly.received_bytes:
            return False
        bytes_before = assembly.other_sender_bytes
        senders = self._blob_index.by_digest.get(assembly.digest, ())
        assembly.other_sender_bytes = max(
            [bytes_before, *(sender.by_digest[assembly.digest].received_bytes for sender in senders)]
        )
        return assembly.other_sender_bytes > bytes_before

    def take_ack_states(
        self, max_bitmap_bytes: int, link_is_slow: bool
    ) -> tuple[tuple[MessageState, ...], tuple[BlobState, ...]]:
        """Return the states for the next Ack, and start collecting changes afresh.

        These are the changed messages and blobs, and also all unfinished blobs, so that the sender learns of every lost
        chunk. `max_bitmap_bytes` is the size of the largest bitmap that fits into a frame.
        """
        messages = tuple(self.message_state(*message_id) for message_id in self.changed_messages)
        blobs = []
        free_bytes = MAX_BITMAP_BYTES
        for number in {**self.changed_blobs, **dict.fromkeys(self.assemblies)}:
            if link_is_slow and self._other_sender_progressed(number):
                blobs.append(BlobState(number, FROM_OTHER_SENDER))
            else:
                blobs.append(self.blob_state(number, min(free_bytes, max_bitmap_bytes)))
            free_bytes -= len(blobs[-1].bitmap)
        self.changed_messages.clear()
        self.changed_blobs.clear()
        self.busy_messages.clear()
        self.lost_messages.clear()
        self.frames_since_ack = 0
        self.ack_due = False
        return messages, tuple(blobs)
