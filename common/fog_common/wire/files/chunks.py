"""The messages with which a receiver requests a stored file, such as a model, chunk by chunk (ADR 30).

The file is named by the digest of its bytes. The chunks arrive in the binary frames of `fog_common.transfer`, with
which these messages share an MQTT topic.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct

from fog_common.errors import TooLarge
from fog_common.wire.types import Hash, NonNegativeInt, decode_checked

MIN_CHUNK_BYTES: Final = 16 << 10
MAX_CHUNK_BYTES: Final = 4 << 20
MAX_QUERY_BYTES: Final = 512
_MSGPACK_FIXMAP: Final = 0x8
"""The upper four bits of the first byte of a msgpack map with at most 15 entries."""

ChunkRefusalReason = Literal["missing", "damaged", "too_often", "sealed_only"]
"""`too_often` means that the file was sent too often in the last few minutes. `sealed_only` means that it is sent only
encrypted, and that no valid certificate of the receiver is known.
"""


class ChunkQuery(Struct, frozen=True, tag="PieceQuery"):
    """A request for one chunk of a file.

    The answer is a message that has the request id in its body and the chunk attached. The chunk may be shorter than
    requested and may be encrypted. The query is repeated until the answer arrives. A duplicate changes nothing, and a
    different query replaces the current one.
    """

    request_id: NonNegativeInt
    digest: Hash
    offset: NonNegativeInt
    length: Annotated[int, Meta(ge=MIN_CHUNK_BYTES, le=MAX_CHUNK_BYTES)]
    max_payload_bytes: NonNegativeInt = 0
    """The longest message that reaches the receiver, or 0 if no limit is known."""


class ChunkRefusal(Struct, frozen=True, tag="NoPiece"):
    """The answer when a chunk cannot be sent. It is ignored unless its request id is that of the current query."""

    request_id: NonNegativeInt
    reason: ChunkRefusalReason


ChunkMessage = ChunkQuery | ChunkRefusal

_decoder: msgspec.msgpack.Decoder[ChunkMessage] = msgspec.msgpack.Decoder(ChunkMessage)


def encode(message: ChunkMessage) -> bytes:
    return msgspec.msgpack.encode(message)


def decode(payload: bytes) -> ChunkMessage | None:
    """Decode a query or a refusal. Return None for a payload that is not a small msgpack map, such as a frame.

    Raises:
        WireError: The payload is such a map, but is too long or is neither message.
    """
    if not payload or payload[0] >> 4 != _MSGPACK_FIXMAP:
        return None
    if len(payload) > MAX_QUERY_BYTES:
        raise TooLarge(len(payload), MAX_QUERY_BYTES, "message about a file")
    return decode_checked(_decoder, payload, "message about a file")
