"""One piece of a file on its way: a letter between two endpoints that exist for this piece only. Pure.

Both ends give payloads without topics. Their owners know the peer, and hand in frames of that peer only.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec.structs import replace

from fog_common.files.sealed_chunks import PARCEL_BYTES
from fog_common.files.store import stored_file
from fog_common.ids import CLOUD_SITE
from fog_common.transfer.blobs import MemoryBlobs
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, Arrived, BlobMeta, Content, PublishFrame, TransferLimits
from fog_common.wire import topics
from fog_common.wire.control.fragments import smallest
from fog_common.wire.files.chunks import MAX_QUERY_BYTES, MOST_PIECE_BYTES, PieceQuery

_PEER: Final = Address("peer", CLOUD_SITE, "cloud", topics.FILES)
_ME: Final = replace(_PEER, node="me")
_ROUTE: Final = topics.Route("to", CLOUD_SITE, _ME.node, _PEER.node, topics.FILES)
_LIMITS: Final = TransferLimits(
    max_letter_bytes=MAX_QUERY_BYTES, max_blob_bytes=MOST_PIECE_BYTES + PARCEL_BYTES, peer_bytes=2 * MOST_PIECE_BYTES, guest_bytes=0
)


def next_serial(now: float, last: int) -> int:
    """A ticket or an incarnation that is higher than the last one, and than those of an earlier process with this clock."""
    return max(last + 1, int(now * 1e6))


class WholePiece(NamedTuple):
    content: memoryview
    sealed: bool


class OutgoingPiece:
    def __init__(self, now: float, query: PieceQuery, content: bytes, incarnation: int, payload_bytes: int, sealed: bool) -> None:
        """payload_bytes: longest message that the sender's broker passes on; 0 = of any length."""
        self.query, self.size_bytes = query, len(content)
        self.heard_at = now
        self.sent_bytes = 0
        """Of all frames, repairs included."""
        blobs, digest = MemoryBlobs(), stored_file(content).digest
        blobs.put(digest, content)
        limits = _LIMITS.within(smallest(_LIMITS.chunk_bytes, payload_bytes, query.payload_bytes))
        self._endpoint = Endpoint(_ME, topics.FILES, topics.FILES, incarnation, blobs, limits)
        self._endpoint.send(now, _PEER, Content("", "", _body(query, sealed), (BlobMeta(digest, len(content)),)), query.ticket)
        self._blobs = blobs

    @property
    def answered(self) -> bool:
        return not self._endpoint.has(self.query.ticket)

    def on_frame(self, now: float, payload: bytes) -> None:
        if not self._endpoint.on_frame(now, _ROUTE, payload):
            self.heard_at = now

    def on_repeated(self, now: float) -> None:
        """The receiver asks again: find out which frames it lacks."""
        self.heard_at = now
        self._endpoint.connected(now)

    def take(self) -> list[bytes]:
        frames = _frames(self._endpoint)
        self.sent_bytes += sum(map(len, frames))
        return frames

    def close(self) -> None:
        """Free the bytes now: an endpoint has reference cycles, and the collector may come hundreds of MB later."""
        self._endpoint.forget_peer(_PEER.node)
        self._blobs.clear()


class IncomingPiece:
    def __init__(self, now: float, query: PieceQuery) -> None:
        self.query = query
        self.asked_at = self.progress_at = now
        self._blobs = MemoryBlobs()
        self._endpoint = Endpoint(_ME, topics.FILES, topics.FILES, query.ticket, self._blobs, _LIMITS, {_PEER.node: _PEER}.get)

    def on_frame(self, now: float, payload: bytes) -> WholePiece | None:
        """The piece, if this frame completes it."""
        endpoint, piece = self._endpoint, None
        before = endpoint.received(_PEER.node)
        endpoint.on_frame(now, _ROUTE, payload)
        if endpoint.received(_PEER.node) > before:
            self.progress_at = now
        for letter in (output.letter for output in endpoint.arrivals() if isinstance(output, Arrived)):
            endpoint.accept(letter)
            blobs, sealed = letter.content.blobs, letter.content.body == _body(self.query, True)
            longest = self.query.length + (PARCEL_BYTES if sealed else 0)
            if letter.content.body == _body(self.query, sealed) and len(blobs) == 1 and 0 < blobs[0].size <= longest:
                piece = WholePiece(self._blobs[blobs[0].digest], sealed)
        self._blobs.clear()
        return piece

    def take(self) -> list[bytes]:
        return _frames(self._endpoint)


def _body(query: PieceQuery, sealed: bool) -> bytes:
    return (b"%d sealed" if sealed else b"%d") % query.ticket


def _frames(endpoint: Endpoint) -> list[bytes]:
    return [bytes(output.payload) for output in endpoint.take() if isinstance(output, PublishFrame)]
