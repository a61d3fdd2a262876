"""The sender's state for each blob, message and peer, in a reliable protocol over MQTT.

An `OutgoingBlob` is a blob cut into chunks. A `BlobFlow`, or *flow*, tracks one such blob on its way to one peer. A
`PeerConnection` holds all flows and messages to one peer. The *window* limits the unacknowledged frames.

Each offer and chunk sent to a peer gets a rising *serial* number. Frames arrive in order, so an acknowledged frame
shows that the unacknowledged ones with lower serials are lost. Sets of chunks are kept as bit masks, and a dict with
None values is an ordered set.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterator
from typing import Final, Protocol

from msgspec import Struct

from fog_common.buffers import record_bytes_read
from fog_common.grouping import drop_oldest
from fog_common.transfer.crc import crc32
from fog_common.transfer.frame_sizes import slower_rate, window_frames
from fog_common.transfer.frames import CHUNK_HEADER_BYTES, Chunk, ManifestEntry, encode_chunk
from fog_common.transfer.messages import Address, MessageContent, TransferLimits
from fog_common.transfer.number_sets import set_bits
from fog_common.wire.byte_counters import ByteUse

MAX_KNOWN_BLOBS: Final = 256
"""How many blobs are remembered for each peer as being there, in full or in part."""
MAX_OPEN_PROBES: Final = 64
"""How many of the latest probes to a peer are remembered, so that their answers can be used."""
MAX_DEFERRALS: Final = 32
"""The longest wait for another node to deliver a blob, as a multiple of the first wait (`BlobFlow.defer`)."""
GOLDEN_RATIO: Final = 1.6180339887
"""The fractional parts of its multiples are evenly spread, which gives jitter without random numbers."""
MessageId = tuple[str, int]
"""The name of a message's stream, and its sequence number there."""


class Stream(Struct, eq=False):
    """Issues the sequence numbers of the messages to one peer, or to one broadcast group.

    `base` is the lowest number that is still open, and the receiver forgets the messages below it. `last_probe` is the
    number of the last probe. The receiver echoes the highest one that it has seen.
    """

    last_seq: int = 0
    last_probe: int = 0
    open_seqs: dict[int, None] = {}

    def next_seq(self) -> int:
        self.last_seq += 1
        self.open_seqs[self.last_seq] = None
        return self.last_seq

    @property
    def base(self) -> int:
        return next(iter(self.open_seqs), self.last_seq + 1)


class PeerInfo(Struct, eq=False):
    """What the sender has learnt about a peer.

    It outlives the `PeerConnection`, so that a peer that returns is asked which blobs it has, and its link rate is
    still known.
    """

    known_blobs: dict[str, None] = {}
    down_bytes_per_s: int = 0
    """The peer's downlink rate, or 0 if it is fast."""
    has_returned: bool = False
    """Whether the peer has been away, in which case it may have blobs that this sender does not know about."""

    def remember_blob(self, digest: str) -> None:
        self.known_blobs.pop(digest, None)
        self.known_blobs[digest] = None
        drop_oldest(self.known_blobs, keep=MAX_KNOWN_BLOBS)


class OutgoingBlob:
    """A blob that is being sent, shared by all flows that carry it. It is kept until its last message is finished."""

    __slots__ = (
        "_cached_frame",
        "_cached_key",
        "_crcs",
        "chunk_bytes",
        "chunk_count",
        "content",
        "digest",
        "full_mask",
        "number",
        "ref_count",
        "size",
    )

    def __init__(self, digest: str, content: memoryview, number: int, chunk_bytes: int) -> None:
        self.digest = digest
        self.content = content
        self.size = len(content)
        self.ref_count = 0
        self.set_chunking(number, chunk_bytes)

    def set_chunking(self, number: int, chunk_bytes: int) -> None:
        """Cut the blob into chunks whose frames take at most `chunk_bytes`.

        `number` stands for the blob in the headers of its chunks. A new chunk size needs a new one.
        """
        self.number = number
        self.chunk_bytes = chunk_bytes - CHUNK_HEADER_BYTES
        self.chunk_count = -(-self.size // self.chunk_bytes)  # rounded up
        self.full_mask = (1 << self.chunk_count) - 1
        self._cached_key = (-1, 0)
        self._cached_frame = b""
        self._crcs: dict[int, int] = {}

    def manifest_entry(self) -> ManifestEntry:
        return ManifestEntry(self.digest, self.size, self.number, self.chunk_bytes)

    def frame(self, index: int, limits: TransferLimits, incarnation: int, window: int) -> bytes:
        """Return the frame of a chunk. The last frame is cached, because several receivers often need it in turn.

        The receiver acknowledges after half of `window` frames.
        """
        if (index, window) != self._cached_key:
            offset = index * self.chunk_bytes
            header = Chunk(window, incarnation, self.number, index, self.chunk_count)
            content = self.content[offset : offset + self.chunk_bytes]
            crc = self._crcs.get(index)
            if crc is None and not limits.sealed:  # a sealed frame needs no CRC
                crc = self._crcs[index] = crc32(content)
            self._cached_frame = encode_chunk(header, content, crc)
            self._cached_key = (index, window)
            record_bytes_read(len(content))
        return self._cached_frame


class BroadcastPassLike(Protocol):
    """What a flow needs of `broadcast.BroadcastPass`, which broadcasts one blob to many peers."""

    next_index: int
    """The index of the next chunk to broadcast."""
    flows: dict[str, BlobFlow]

    @property
    def broadcast(self) -> object: ...

    @property
    def all_sent(self) -> bool: ...

    def leave(self, flow: BlobFlow) -> None: ...

    def on_loss(self) -> None: ...

    def on_report(self, flow: BlobFlow, lost_below: int) -> None: ...


class BroadcastLike(Protocol):
    """What a message needs of the `broadcast.OutgoingBroadcast` to which it belongs."""

    id: MessageId
    offer_due: bool
    inline: bool

    def record_missing_offer(self, peer: str) -> None: ...


class BlobFlow(Struct, eq=False):
    """One blob on its way to one peer. It tracks which chunks are received, in flight, or due to be sent again.

    While `ask_first` is set, no chunk is sent until the peer has reported which ones it has. While `broadcast_pass` is
    set, the chunks reach the peer by broadcast.
    """

    connection: PeerConnection
    blob: OutgoingBlob
    ask_first: bool
    ref_count: int = 0
    use: ByteUse = "payload"
    """The traffic category of the first message that needed this flow."""
    next_index: int = 0
    outstanding: dict[int, int] = {}
    """The serial of each chunk in flight, by the chunk's index, in the order of sending."""
    received_mask: int = 0
    lost_mask: int = 0
    """The chunks lost in a broadcast. They are repaired once the reports of the other peers are in."""
    resend_queue: dict[int, None] = {}
    broadcast_pass: BroadcastPassLike | None = None
    queued: bool = False
    """Whether the flow is in its connection's `ready_flows`."""
    last_progress_at: float = -math.inf
    deferred_until: float = 0.0
    """No chunk is sent before this time, because another node may deliver the blob. It is 0 without a deferral."""
    _defer_s: float = 0.0
    _max_deferred_until: float = 0.0

    def defer(self, now: float, defer_s: float) -> None:
        """Hold the chunks back for `defer_s` seconds, so that another node can deliver the blob."""
        self.deferred_until = now + defer_s
        self.ask_first = True
        self._defer_s = defer_s
        self._max_deferred_until = now + MAX_DEFERRALS * defer_s

    def defer_again(self, now: float) -> None:
        """Restart the deferral, because the other node is making progress or the peer was away.

        In total, a flow waits for at most MAX_DEFERRALS times the original delay.
        """
        if self.deferred_until:
            self.deferred_until = min(now + self._defer_s, self._max_deferred_until)

    def restart(self, ask_first: bool) -> None:
        """Forget all progress and begin again with the first chunk."""
        self.connection.chunks_in_flight -= len(self.outstanding)
        self.outstanding.clear()
        self.received_mask = 0
        self.resend_queue = {}
        self.next_index = 0
        self.ask_first = ask_first or self.deferred_until > 0.0
        self.lost_mask = 0

    def rechunk(self, old_chunk_bytes: int, was_done: bool) -> None:
        """Adapt to the blob's new chunk size.

        The peer keeps its bytes up to the first gap, and is asked before more are sent.
        """
        # The position of the lowest zero bit is the number of chunks before the first gap.
        contiguous_chunks = (~self.received_mask & (self.received_mask + 1)).bit_length() - 1
        self.restart(ask_first=not was_done)
        if was_done:
            self.received_mask = self.blob.full_mask
        else:
            kept_chunks = contiguous_chunks * old_chunk_bytes // self.blob.chunk_bytes
            self.received_mask = (1 << kept_chunks) - 1

    def leave_broadcast(self) -> None:
        if self.broadcast_pass is not None:
            self.broadcast_pass.leave(self)

    def mark_nothing_received(self) -> None:
        """Record that the peer has nothing of a blob that is being broadcast."""
        assert self.broadcast_pass is not None
        self.ask_first = False
        self.record_received(0, is_newest_ack=True)
        if self.broadcast_pass.all_sent:
            self.resend_lost(self.connection.serial)
            self.resend_queue.clear()
            self.schedule_resend(self.blob.full_mask)
        else:
            self.broadcast_pass.on_report(self, self.broadcast_pass.next_index)

    @property
    def done(self) -> bool:
        return self.received_mask == self.blob.full_mask

    @property
    def bytes_left(self) -> int:
        return max(0, self.blob.size - self.received_mask.bit_count() * self.blob.chunk_bytes)

    def next_chunk(self) -> int | None:
        """Return the index of the chunk to send now, or None. Lost chunks go first."""
        if self.ask_first:
            return None
        while self.resend_queue:
            index = next(iter(self.resend_queue))
            del self.resend_queue[index]
            if not (self.received_mask >> index) & 1:
                self.connection.resent_chunks += 1
                return index
        while self.next_index < self.blob.chunk_count:
            index = self.next_index
            self.next_index += 1
            if not (self.received_mask >> index) & 1:
                return index
        return None

    def record_sent(self, index: int) -> None:
        if self.outstanding.pop(index, None) is None:
            self.connection.chunks_in_flight += 1
        self.connection.serial += 1
        self.outstanding[index] = self.connection.serial

    def record_received(self, mask: int, is_newest_ack: bool) -> int:
        """Record the chunks that the peer has, and return the newest serial that this acknowledges, or 0.

        Only the newest Ack can take back chunks that were acknowledged before.
        """
        if not is_newest_ack:
            mask |= self.received_mask
        newly_received = mask & ~self.received_mask
        forgotten = self.received_mask & ~mask
        self.received_mask = mask
        newest_serial = 0
        for index in set_bits(newly_received):
            serial = self.outstanding.pop(index, None)
            if serial is not None:
                self.connection.chunks_in_flight -= 1
                newest_serial = max(newest_serial, serial)
            self.resend_queue.pop(index, None)
        self.lost_mask &= ~mask
        if forgotten:
            self.schedule_resend(forgotten)
        return newest_serial

    def schedule_resend(self, mask: int) -> None:
        """Schedule the chunks in `mask` again. They must be neither at the peer nor in flight."""
        if self.broadcast_pass is not None:
            self.lost_mask |= mask
            self.broadcast_pass.on_loss()
            return
        for index in set_bits(mask):
            if index < self.next_index:
                self.resend_queue[index] = None

    def resend_lost(self, acked_serial: int) -> None:
        """Schedule the unacknowledged chunks up to `acked_serial` again, because they are lost."""
        lost_mask = 0
        for index, serial in self.outstanding.items():
            if serial > acked_serial:
                break
            lost_mask |= 1 << index
        for index in set_bits(lost_mask):
            del self.outstanding[index]
        self.connection.chunks_in_flight -= lost_mask.bit_count()
        if lost_mask:
            self.schedule_resend(lost_mask)


class OutgoingMessage(Struct, eq=False):
    """One message on its way to one peer."""

    connection: PeerConnection
    stream: Stream
    id: MessageId
    key: Hashable
    """The caller's name for the message, under which its outcome is reported."""
    content: MessageContent
    blobs: tuple[OutgoingBlob, ...]
    has_overflow: bool
    """Whether the last blob is a `frames.Overflow`, which holds what did not fit into the offer."""
    inline: bool
    """Whether the blobs are small enough to travel inside the offer, so that they need no flows."""
    broadcast: BroadcastLike | None = None
    flows: list[BlobFlow] = []
    offer_received: bool = False
    """Whether the peer has confirmed the offer."""
    offered_serial: int = 0
    offered_view: int = 0
    """Both are those of the latest offer."""
    offer_count: int = 0
    refused_view: int | None = None
    """The view of the offer that the peer has refused as stale, if any. The message then waits for a newer one."""
    probe_at: float = math.inf
    """The time at which the peer is probed about this message, if it stays silent."""
    backoff_s: float = 0.0

    @property
    def frame_bytes(self) -> int:
        """The bytes of the body and of the blobs that travel inside the offer."""
        if self.has_overflow:
            return 0
        inline_bytes = sum(blob.size for blob in self.blobs) if self.inline else 0
        return len(self.content.body) + inline_bytes


class PeerConnection(Struct, eq=False):
    """The messages and flows to one peer, and the state of its window. It has no socket of its own."""

    peer: str
    to: Address
    topic: str
    plane: str
    """The direction under which the bytes of its frames are counted, such as up or down."""
    stream: Stream
    peer_info: PeerInfo
    incarnation: int | None = None
    messages: dict[MessageId, OutgoingMessage] = {}
    pending_offers: dict[MessageId, OutgoingMessage] = {}
    unanswered_offers: dict[MessageId, int] = {}
    """The serial of each offer that is sent and not acknowledged, in the order of sending."""
    flows: dict[str, BlobFlow] = {}
    flows_by_number: dict[int, BlobFlow] = {}
    ready_flows: list[BlobFlow] = []
    chunks_in_flight: int = 0
    serial: int = 0
    granted_window: int = 1 << 16  # no limit until the peer grants a window
    last_probe: int = 0
    last_ack: int = 0
    probe_serials: dict[int, int] = {}
    """For each recent probe, the serial of the last frame before it. On a slow link several probes are in flight."""
    acked_serial: int = 0
    """While a long report from the peer arrives in several Acks, the newest serial that they have acknowledged."""
    probe_positions: dict[int, int] = {}
    """For each broadcast blob, by its number, the first chunk that was still unsent at the last probe."""
    probing: bool = False
    """Whether the peer has been probed and has not answered yet."""
    deadline: float = math.inf
    """No message's `probe_at` is before this time."""
    resent_chunks: int = 0

    @property
    def in_flight(self) -> int:
        """The number of frames that the peer has not acknowledged."""
        return self.chunks_in_flight + len(self.unanswered_offers)

    def chunk_window(self, up_bytes_per_s: int, max_frames: int) -> int:
        """Return how many chunks may be in flight, given the slower of this node's uplink and the peer's downlink."""
        bytes_per_s = slower_rate(up_bytes_per_s, self.peer_info.down_bytes_per_s)
        if not bytes_per_s:
            return max_frames
        largest_chunk_bytes = max(
            (min(flow.blob.chunk_bytes, flow.blob.size) for flow in self.flows.values() if not flow.done), default=1
        )
        return window_frames(bytes_per_s, largest_chunk_bytes, max_frames)

    def begin_probe(self) -> None:
        """Give the next probe its number, and remember which frames were sent before it."""
        self.stream.last_probe += 1
        self.last_probe = self.stream.last_probe
        self.probing = True
        self.probe_serials[self.last_probe] = self.serial
        self.probe_serials.pop(self.last_probe - MAX_OPEN_PROBES, None)

    def flow_for(self, blob: OutgoingBlob) -> BlobFlow:
        """Return the blob's flow, creating it if necessary.

        If the peer probably has the blob, a new flow asks first.
        """
        flow = self.flows.get(blob.digest)
        if flow is None:
            flow = BlobFlow(self, blob, ask_first=blob.digest in self.peer_info.known_blobs)
            self.flows[blob.digest] = self.flows_by_number[blob.number] = flow
        return flow

    def drop_flow(self, flow: BlobFlow) -> None:
        flow.leave_broadcast()
        if flow.received_mask or flow.next_index or flow.ask_first:
            self.peer_info.remember_blob(flow.blob.digest)
        flow.restart(ask_first=True)
        self.flows.pop(flow.blob.digest, None)
        self.flows_by_number.pop(flow.blob.number, None)

    def schedule(self, flow: BlobFlow) -> None:
        if not flow.queued:
            flow.queued = True
            self.ready_flows.append(flow)

    def next_chunk(self) -> tuple[BlobFlow, int] | None:
        """Return the flow and the index of the next chunk to send, or None. The flows take turns."""
        while self.ready_flows:
            flow = self.ready_flows.pop(0)
            index = flow.next_chunk()
            if index is None:
                flow.queued = False
                continue
            self.ready_flows.append(flow)
            return flow, index
        return None

    def take_stalled(self, now: float, stall_s: float, stall_max_s: float) -> Iterator[OutgoingMessage]:
        """Yield the messages about which the peer has been silent for too long, and double the wait of each."""
        self.deadline = math.inf
        for message in self.messages.values():
            if message.probe_at <= now:
                last_progress_at = max((flow.last_progress_at for flow in message.flows), default=-math.inf)
                if last_progress_at + stall_s > now:
                    message.probe_at = last_progress_at + stall_s
                    message.backoff_s = stall_s
                else:
                    message.backoff_s = min(stall_max_s, max(stall_s, 2 * message.backoff_s))
                    # Without jitter, every probe could fall into an outage of a link that flaps periodically.
                    jitter = 1 - 0.4 * (self.last_probe * GOLDEN_RATIO % 1) if message.backoff_s == stall_max_s else 1
                    message.probe_at = now + jitter * message.backoff_s
                    yield message
            self.deadline = min(self.deadline, message.probe_at)
