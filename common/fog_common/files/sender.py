"""Serves stored files to any number of receivers within bounded memory. This module does no I/O.

A receiver downloads a file by sending one query for each chunk, and the chunk travels in frames (MQTT payloads). Each
receiver has one chunk in flight at a time. Chunks get shorter as the memory budget fills up, so that nobody waits in a
queue, and slow or silent receivers block nobody else. The sender has no retry timer. A receiver that lacks frames asks
again.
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
"""The memory budget for all chunks in flight. Each receiver gets MIN_SHARE_BYTES even if it is used up."""
MIN_SHARE_BYTES: Final = 32 << 10
IDLE_TIMEOUT_S: Final = 60.0
MAX_RESEND_FACTOR: Final = 4
"""A chunk is dropped once its frames add up to this multiple of its length, so false loss reports cannot hog the link.
"""

ReadChunk = Callable[[str, int, int], bytes | ChunkRefusalReason]
"""Given a digest, an offset and a length, returns the bytes or the reason for refusing them.

It raises WireError if the receiver may not ask for that file.
"""


class ChunkSender:
    """Answers the chunk queries of `fetch.FileFetch`.

    It holds each receiver's current chunk until it is acknowledged.
    """

    def __init__(self) -> None:
        self.in_flight_bytes = 0
        self._chunks: dict[Hashable, OutgoingChunk] = {}
        self._incarnation = 0
        """Numbers the chunks, so that a receiver can tell a chunk's frames from those of earlier transfers."""

    def on_frame(
        self,
        now: float,
        receiver: Hashable,
        payload: bytes,
        read: ReadChunk,
        max_payload_bytes: int = 0,
        sealer: ChunkSealer | None = None,
    ) -> list[bytes]:
        """Handle a payload from a receiver, and return the payloads that answer it.

        Args:
            payload: A query, or a frame of the current chunk's transfer.
            max_payload_bytes: The largest message that the sender's broker takes, or 0 if there is no limit.
            sealer: Encrypts the chunk. Without it, the chunk is sent in plain text.

        Raises:
            WireError: The payload must be dropped.
        """
        message = chunks.decode(payload)
        chunk = self._chunks.get(receiver)
        if isinstance(message, ChunkRefusal):
            raise WireError("an answer to no query", "not_allowed")
        if message is None:  # not a query, but a frame of the current chunk's transfer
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
        idle = [receiver for receiver, chunk in self._chunks.items() if now >= chunk.last_received_at + IDLE_TIMEOUT_S]
        for receiver in idle:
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
        equal_share_bytes = MAX_IN_FLIGHT_BYTES // (len(self._chunks) + 1)
        free_bytes = MAX_IN_FLIGHT_BYTES - self.in_flight_bytes
        # A chunk takes at most a quarter of the free budget, which leaves room for later receivers.
        share_bytes = min(equal_share_bytes, free_bytes // 4)
        content = read(query.digest, query.offset, min(query.length, max(MIN_SHARE_BYTES, share_bytes)))
        if isinstance(content, str):  # the reason for a refusal
            return [chunks.encode(ChunkRefusal(query.request_id, content))]
        if not content:  # the file has no bytes at this offset
            return [chunks.encode(ChunkRefusal(query.request_id, "damaged"))]
        if sealer is not None:
            content = sealer(query.digest, query.offset, content)
        self._incarnation = next_serial(now, self._incarnation)
        chunk = OutgoingChunk(now, query, content, self._incarnation, max_payload_bytes, sealer is not None)
        self._chunks[receiver] = chunk
        self.in_flight_bytes += chunk.size_bytes
        return chunk.take_frames()

    def _drop_chunk(self, receiver: Hashable) -> None:
        if (chunk := self._chunks.pop(receiver, None)) is not None:
            self.in_flight_bytes -= chunk.size_bytes
            chunk.close()
