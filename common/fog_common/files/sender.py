"""The sender of stored files: it answers the queries of any number of receivers within bounded memory. Pure.

A receiver has one piece at a time. Pieces get shorter as the room fills up, so that nobody waits in a queue, and receivers that are slow or
silent keep nobody out. The sender repeats nothing by itself: a receiver that lacks frames asks again.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final

from fog_common.errors import WireError
from fog_common.files.chunk_transfer import OutgoingChunk, next_serial
from fog_common.files.sealed_chunks import ChunkSealer
from fog_common.wire.files import chunks
from fog_common.wire.files.chunks import ChunkQuery, ChunkRefusal, ChunkRefusalReason

MAX_IN_FLIGHT_BYTES: Final = 32 << 20
"""Of all pieces on their way, besides MIN_SHARE_BYTES for each receiver."""
MIN_SHARE_BYTES: Final = 32 << 10
IDLE_TIMEOUT_S: Final = 60.0
"""Silence of a receiver after which its piece is dropped."""
MAX_RESEND_FACTOR: Final = 4
"""A piece is dropped when its frames add up to so many times its length: false reports of losses must not keep the link busy."""

ReadChunk = Callable[[str, int, int], bytes | ChunkRefusalReason]
"""(digest, offset, length) -> the bytes, or why not. WireError if the receiver may not ask for that file."""


class ChunkSender:
    def __init__(self) -> None:
        self.in_flight_bytes = 0
        self._chunks: dict[Hashable, OutgoingChunk] = {}
        self._incarnation = 0

    def on_frame(
        self,
        now: float,
        receiver: Hashable,
        payload: bytes,
        read: ReadChunk,
        max_payload_bytes: int = 0,
        sealer: ChunkSealer | None = None,
    ) -> list[bytes]:
        """The payloads that answer one of a receiver. payload_bytes: see OutgoingChunk. seal: None sends plain text.

        WireError for a message that is dropped.
        """
        message, chunk = chunks.decode(payload), self._chunks.get(receiver)
        if isinstance(message, ChunkRefusal):
            raise WireError("an answer to no query", "not_allowed")
        if message is None:
            if chunk is None:
                return []
            chunk.on_frame(now, payload)
        elif chunk is not None and chunk.query == message:
            chunk.on_repeated_query(now)
        else:
            return self._start_chunk(now, receiver, message, read, max_payload_bytes, sealer)
        frames = chunk.take_frames()
        if chunk.is_acknowledged or chunk.sent_bytes > MAX_RESEND_FACTOR * max(chunk.size_bytes, MIN_SHARE_BYTES):
            self._drop_chunk(receiver)
        return frames

    def drop_idle(self, now: float) -> None:
        for receiver in [
            receiver for receiver, chunk in self._chunks.items() if now >= chunk.last_received_at + IDLE_TIMEOUT_S
        ]:
            self._drop_chunk(receiver)

    def _start_chunk(
        self,
        now: float,
        receiver: Hashable,
        query: ChunkQuery,
        read: ReadChunk,
        max_payload_bytes: int,
        sealer: ChunkSealer | None,
    ) -> list[bytes]:
        self._drop_chunk(receiver)
        share_bytes = min(
            MAX_IN_FLIGHT_BYTES // (len(self._chunks) + 1), (MAX_IN_FLIGHT_BYTES - self.in_flight_bytes) // 4
        )
        content = read(query.digest, query.offset, min(query.length, max(MIN_SHARE_BYTES, share_bytes)))
        if isinstance(content, str) or not content:
            return [chunks.encode(ChunkRefusal(query.request_id, content if isinstance(content, str) else "damaged"))]
        if sealer is not None:
            content = sealer(query.digest, query.offset, content)
        self._incarnation = next_serial(now, self._incarnation)
        chunk = self._chunks[receiver] = OutgoingChunk(
            now, query, content, self._incarnation, max_payload_bytes, sealer is not None
        )
        self.in_flight_bytes += chunk.size_bytes
        return chunk.take_frames()

    def _drop_chunk(self, receiver: Hashable) -> None:
        if (chunk := self._chunks.pop(receiver, None)) is not None:
            self.in_flight_bytes -= chunk.size_bytes
            chunk.close()
