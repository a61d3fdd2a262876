"""Transfers one chunk of a file reliably, for downloads that request a file chunk by chunk with a `ChunkQuery`.

It reuses `Endpoint`, the reliable transport between nodes, which splits a message into frames (MQTT payloads) and
repeats the lost ones. Each side creates an endpoint just for this chunk. The chunk travels as the message's only blob,
an attachment named by its digest. The message's body gives the request id, and says whether the chunk is sealed, that
is encrypted for the receiver.

Both ends return payloads without topics, and do no I/O. Their callers know who the peer is, and must pass in only that
peer's frames.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec.structs import replace

from fog_common.files.sealed_chunks import MAX_ENVELOPE_OVERHEAD_BYTES
from fog_common.files.store import stored_file
from fog_common.ids import CLOUD_SITE
from fog_common.transfer.blobs import MemoryBlobs
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, BlobMeta, MessageArrived, MessageContent, PublishFrame, TransferLimits
from fog_common.wire import topics
from fog_common.wire.control.fragments import min_known_limit
from fog_common.wire.files.chunks import MAX_CHUNK_BYTES, MAX_QUERY_BYTES, ChunkQuery

# Endpoints require addresses, a route, and the names of a fleet and a job (`topics.FILES` serves as both). All are
# placeholders, because the callers do the routing.
_PEER: Final = Address("peer", CLOUD_SITE, "cloud", topics.FILES)
_LOCAL: Final = replace(_PEER, node="me")
_ROUTE: Final = topics.Route("to", CLOUD_SITE, _LOCAL.node, _PEER.node, topics.FILES)
_LIMITS: Final = TransferLimits(
    max_body_bytes=MAX_QUERY_BYTES,
    max_blob_bytes=MAX_CHUNK_BYTES + MAX_ENVELOPE_OVERHEAD_BYTES,
    peer_bytes=2 * MAX_CHUNK_BYTES,
    unknown_sender_bytes=0,
)


def next_serial(now: float, last: int) -> int:
    """Return a number that is higher than `last`, and than those of earlier processes that used this clock.

    It serves as a request id, or as an incarnation: the number that tells an endpoint apart from earlier ones at the
    same address.
    """
    return max(last + 1, int(now * 1e6))


class ReceivedChunk(NamedTuple):
    content: memoryview
    sealed: bool


class OutgoingChunk:
    """The sending end of one chunk's transfer."""

    def __init__(
        self, now: float, query: ChunkQuery, content: bytes, incarnation: int, max_payload_bytes: int, sealed: bool
    ) -> None:
        """`max_payload_bytes` is the largest message that the sender's broker takes, or 0 if there is no limit."""
        self.query = query
        self.size_bytes = len(content)
        self.last_received_at = now
        self.sent_bytes = 0
        """The bytes of all frames sent, including retransmissions."""
        self._blobs = blobs = MemoryBlobs()
        digest = stored_file(content).digest
        blobs.put(digest, content)
        # The endpoint's `chunk_bytes` is the size of one frame, not that of the file's chunk.
        payload_limit = min_known_limit(_LIMITS.chunk_bytes, max_payload_bytes, query.max_payload_bytes)
        limits = _LIMITS.for_max_payload(payload_limit)
        self._endpoint = Endpoint(_LOCAL, topics.FILES, topics.FILES, incarnation, blobs, limits)
        message = MessageContent(
            sender="", to="", body=_message_body(query, sealed), blobs=(BlobMeta(digest, len(content)),)
        )
        self._endpoint.send(now, _PEER, message, query.request_id)

    @property
    def is_acknowledged(self) -> bool:
        return not self._endpoint.is_pending(self.query.request_id)

    def on_frame(self, now: float, payload: bytes) -> None:
        drop_reason = self._endpoint.on_frame(now, _ROUTE, payload)
        if not drop_reason:
            self.last_received_at = now

    def on_repeated_query(self, now: float) -> None:
        """Probe which frames the receiver lacks, because it has asked for the same chunk again."""
        self.last_received_at = now
        self._endpoint.connected(now)  # as after a reconnection, when frames may have been lost

    def take_frames(self) -> list[bytes]:
        frames = _take_frames(self._endpoint)
        self.sent_bytes += sum(map(len, frames))
        return frames

    def close(self) -> None:
        """Free the bytes now.

        An endpoint has reference cycles, so hundreds of MB could pile up before the garbage collector frees them.
        """
        self._endpoint.forget_peer(_PEER.node)
        self._blobs.clear()


class IncomingChunk:
    """The receiving end of one chunk's transfer."""

    def __init__(self, now: float, query: ChunkQuery) -> None:
        self.query = query
        self.requested_at = self.progress_at = now
        self._blobs = MemoryBlobs()
        self._endpoint = Endpoint(
            _LOCAL,
            topics.FILES,
            topics.FILES,
            query.request_id,
            self._blobs,
            _LIMITS,
            address_of={_PEER.node: _PEER}.get,
        )

    def on_frame(self, now: float, payload: bytes) -> ReceivedChunk | None:
        """Handle a frame, and return the chunk if it is now complete."""
        endpoint = self._endpoint
        chunk = None
        received_before = endpoint.received_bytes(_PEER.node)
        endpoint.on_frame(now, _ROUTE, payload)
        if endpoint.received_bytes(_PEER.node) > received_before:
            self.progress_at = now
        for arrival in endpoint.take_arrivals():
            if not isinstance(arrival, MessageArrived):
                continue
            message = arrival.message
            endpoint.accept(message)  # acknowledges it
            blobs = message.content.blobs
            sealed = message.content.body == _message_body(self.query, sealed=True)
            max_bytes = self.query.length + (MAX_ENVELOPE_OVERHEAD_BYTES if sealed else 0)
            answers_query = message.content.body == _message_body(self.query, sealed)
            if answers_query and len(blobs) == 1 and 0 < blobs[0].size <= max_bytes:
                chunk = ReceivedChunk(self._blobs[blobs[0].digest], sealed)
        self._blobs.clear()
        return chunk

    def take_frames(self) -> list[bytes]:
        return _take_frames(self._endpoint)


def _message_body(query: ChunkQuery, sealed: bool) -> bytes:
    return (b"%d sealed" if sealed else b"%d") % query.request_id


def _take_frames(endpoint: Endpoint) -> list[bytes]:
    return [bytes(output.payload) for output in endpoint.take() if isinstance(output, PublishFrame)]
