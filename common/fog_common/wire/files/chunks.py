"""Messages by which the receiver of a stored file asks for it, piece by piece (ADR 30). They share a topic with the frames of the pieces."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct

from fog_common.errors import TooLarge
from fog_common.wire.types import Hash, Whole, decoded

LEAST_PIECE_BYTES: Final = 16 << 10
MOST_PIECE_BYTES: Final = 4 << 20
MAX_QUERY_BYTES: Final = 512

PieceLack = Literal["missing", "damaged", "too_often", "sealed_only"]


class PieceQuery(Struct, frozen=True, tag="PieceQuery"):
    """Asks for a letter whose body names the ticket and whose blob is the piece, which may be shorter, and sealed. Repeated until that has come:
    the same query again changes nothing, another one replaces it."""

    ticket: Whole
    digest: Hash
    offset: Whole
    length: Annotated[int, Meta(ge=LEAST_PIECE_BYTES, le=MOST_PIECE_BYTES)]
    payload_bytes: Whole = 0
    """Longest message that reaches the receiver; 0 = of any length, as far as is known."""


class NoPiece(Struct, frozen=True, tag="NoPiece"):
    """The answer in place of the letter; ignored unless the ticket is that of the present query."""

    ticket: Whole
    lack: PieceLack


PieceMessage = PieceQuery | NoPiece

_decoder: msgspec.msgpack.Decoder[PieceMessage] = msgspec.msgpack.Decoder(PieceMessage)


def encode(message: PieceMessage) -> bytes:
    return msgspec.msgpack.encode(message)


def decode(payload: bytes) -> PieceMessage | None:
    """None for a payload that does not begin as a msgpack map, such as a frame. WireError for any other map."""
    if not payload or payload[0] >> 4 != 0x8:
        return None
    if len(payload) > MAX_QUERY_BYTES:
        raise TooLarge(len(payload), MAX_QUERY_BYTES, "message about a file")
    return decoded(_decoder, payload, "message about a file")
