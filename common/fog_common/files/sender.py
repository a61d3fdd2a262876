"""The sender of stored files: it answers the queries of any number of receivers within bounded memory. Pure.

A receiver has one piece at a time. Pieces get shorter as the room fills up, so that nobody waits in a queue, and receivers that are slow or
silent keep nobody out. The sender repeats nothing by itself: a receiver that lacks frames asks again.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final

from fog_common.errors import WireError
from fog_common.files.chunk_transfer import OutgoingPiece, next_serial
from fog_common.files.sealed_chunks import PieceSeal
from fog_common.wire.files import chunks
from fog_common.wire.files.chunks import NoPiece, PieceLack, PieceQuery

ROOM_BYTES: Final = 32 << 20
"""Of all pieces on their way, besides SHARE_BYTES for each receiver."""
SHARE_BYTES: Final = 32 << 10
IDLE_S: Final = 60.0
"""Silence of a receiver after which its piece is dropped."""
MOST_REPEATS: Final = 4
"""A piece is dropped when its frames add up to so many times its length: false reports of losses must not keep the link busy."""

ReadPiece = Callable[[str, int, int], bytes | PieceLack]
"""(digest, offset, length) -> the bytes, or why not. WireError if the receiver may not ask for that file."""


class PieceSender:
    def __init__(self) -> None:
        self.held_bytes = 0
        self._pieces: dict[Hashable, OutgoingPiece] = {}
        self._incarnation = 0

    def on_frame(
        self, now: float, receiver: Hashable, payload: bytes, read: ReadPiece, payload_bytes: int = 0, seal: PieceSeal | None = None
    ) -> list[bytes]:
        """The payloads that answer one of a receiver. payload_bytes: see OutgoingPiece. seal: None sends plain text.

        WireError for a message that is dropped.
        """
        message, piece = chunks.decode(payload), self._pieces.get(receiver)
        if isinstance(message, NoPiece):
            raise WireError("an answer to no query", "not_allowed")
        if message is None:
            if piece is None:
                return []
            piece.on_frame(now, payload)
        elif piece is not None and piece.query == message:
            piece.on_repeated(now)
        else:
            return self._begin(now, receiver, message, read, payload_bytes, seal)
        frames = piece.take()
        if piece.answered or piece.sent_bytes > MOST_REPEATS * max(piece.size_bytes, SHARE_BYTES):
            self._drop(receiver)
        return frames

    def drop_idle(self, now: float) -> None:
        for receiver in [receiver for receiver, piece in self._pieces.items() if now >= piece.heard_at + IDLE_S]:
            self._drop(receiver)

    def _begin(self, now: float, receiver: Hashable, query: PieceQuery, read: ReadPiece, payload_bytes: int, seal: PieceSeal | None) -> list[bytes]:
        self._drop(receiver)
        share = min(ROOM_BYTES // (len(self._pieces) + 1), (ROOM_BYTES - self.held_bytes) // 4)
        content = read(query.digest, query.offset, min(query.length, max(SHARE_BYTES, share)))
        if isinstance(content, str) or not content:
            return [chunks.encode(NoPiece(query.ticket, content if isinstance(content, str) else "damaged"))]
        if seal is not None:
            content = seal(query.digest, query.offset, content)
        self._incarnation = next_serial(now, self._incarnation)
        piece = self._pieces[receiver] = OutgoingPiece(now, query, content, self._incarnation, payload_bytes, seal is not None)
        self.held_bytes += piece.size_bytes
        return piece.take()

    def _drop(self, receiver: Hashable) -> None:
        if (piece := self._pieces.pop(receiver, None)) is not None:
            self.held_bytes -= piece.size_bytes
            piece.close()
