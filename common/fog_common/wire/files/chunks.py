"""Messages by which the receiver of a stored file asks for it, piece by piece (ADR 30). They share a topic with the frames of the pieces."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct, field

from fog_common.errors import TooLarge
from fog_common.wire.types import Hash, NonNegativeInt, decode_checked

MIN_CHUNK_BYTES: Final = 16 << 10
MAX_CHUNK_BYTES: Final = 4 << 20
MAX_QUERY_BYTES: Final = 512

ChunkRefusalReason = Literal["missing", "damaged", "too_often", "sealed_only"]


class ChunkQuery(Struct, frozen=True, tag="PieceQuery"):
    """Asks for a letter whose body names the ticket and whose blob is the piece, which may be shorter, and sealed. Repeated until that has come:
    the same query again changes nothing, another one replaces it."""

    request_id: NonNegativeInt = field(name="ticket")
    digest: Hash
    offset: NonNegativeInt
    length: Annotated[int, Meta(ge=MIN_CHUNK_BYTES, le=MAX_CHUNK_BYTES)]
    max_payload_bytes: NonNegativeInt = field(default=0, name="payload_bytes")
    """Longest message that reaches the receiver; 0 = of any length, as far as is known."""


class ChunkRefusal(Struct, frozen=True, tag="NoPiece"):
    """The answer in place of the letter; ignored unless the ticket is that of the present query."""

    request_id: NonNegativeInt = field(name="ticket")
    reason: ChunkRefusalReason = field(name="lack")


ChunkMessage = ChunkQuery | ChunkRefusal

_decoder: msgspec.msgpack.Decoder[ChunkMessage] = msgspec.msgpack.Decoder(ChunkMessage)


def encode(message: ChunkMessage) -> bytes:
    return msgspec.msgpack.encode(message)


def decode(payload: bytes) -> ChunkMessage | None:
    """None for a payload that does not begin as a msgpack map, such as a frame. WireError for any other map."""
    if not payload or payload[0] >> 4 != 0x8:
        return None
    if len(payload) > MAX_QUERY_BYTES:
        raise TooLarge(len(payload), MAX_QUERY_BYTES, "message about a file")
    return decode_checked(_decoder, payload, "message about a file")
