"""The frames of transfer: a message (8-byte head + msgpack) or a chunk (28-byte head with a crc32 + raw bytes).

All frames go with QoS 0 to the inbox of the receiver, or to a cast. Reliability is end to end:

    Offer        sender -> receiver(s)   a letter: header, body, manifest of its blobs, small blobs inside
    chunk        sender -> receiver(s)   a slice of a blob that an offer announced
    Ack          receiver -> sender      letters and chunks received, and the number of frames that may be on the way
    StateProbe   sender -> receiver      request for the state of letters and blobs (after silence or a reconnect)

Who sent a frame stands in its topic, which the broker guards; no frame says where an answer is to go. Numbers are
little-endian. The crc32 of a frame covers all bytes but the crc itself; for a chunk it covers the content first, then the
head, so that the sender reads the content once for all receivers. A frame of a sealed job travels inside a seal
(fog_common.sealing.sealer), whose tag replaces the crc: that is 0 there.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Annotated, Final, NamedTuple

import msgspec
from blake3 import blake3
from msgspec import Meta, Struct

from fog_common.errors import TooLarge, WireError
from fog_common.transfer.crc import crc32
from fog_common.transfer.messages import MIN_CHUNK_BYTES, ONE_TIME_PREFIX, OVERFLOW_PREFIX, TransferLimits
from fog_common.wire.types import CheckpointLabel, Digest, NonNegativeInt, ShortStr, decode_checked

VERSION: Final = 2
MESSAGE_MAGIC: Final = 0xF6
CHUNK_MAGIC: Final = 0xF7
MAX_MANIFEST_ENTRIES: Final = 256
"""Largest number of parts in the manifest of one letter; further blobs travel in its last part."""
MAX_BLOBS: Final = 1 << 14
"""Largest number of blobs of one letter, those in its last part included."""
MAX_CHUNKS: Final = 1 << 20
"""Largest number of chunks of one blob."""
MAX_STATES: Final = 1024
"""Largest number of letters, and of blobs, in one probe or Ack."""

_MESSAGE_HEADER = struct.Struct("<BBHI")  # magic, version, 0, crc32
_CHUNK_HEADER = struct.Struct("<BBHQIII")  # magic, version, window, incarnation, number, index, count; then the crc32
_CRC = struct.Struct("<I")
CHUNK_HEADER_BYTES: Final = _CHUNK_HEADER.size + _CRC.size
_CRC_OFFSET: Final = _CHUNK_HEADER.size
MIN_CHUNK_CONTENT_BYTES: Final = MIN_CHUNK_BYTES - CHUNK_HEADER_BYTES
"""Bytes of the smallest chunks into which a blob is cut; the last one may be shorter."""

UInt32 = Annotated[int, Meta(ge=0, le=(1 << 32) - 1)]
StreamName = Annotated[str, Meta(max_length=160)]
"""Name of a stream of letters: '' for letters to one node, `scope/role` for casts."""


class ManifestEntry(Struct, frozen=True, array_like=True):
    """A blob in a manifest. size: bytes; number: its name in chunk heads, 0 if its bytes are in the offer; chunk: bytes of each chunk."""

    digest: Digest
    size: NonNegativeInt
    number: UInt32 = 0
    chunk_bytes: UInt32 = 0

    @property
    def chunk_count(self) -> int:
        return -(-self.size // self.chunk_bytes)


class Offer(Struct, frozen=True, array_like=True, tag="offer"):
    """A letter with the manifest of its blobs; see the module text. incarnation: of the sender's endpoint, as in every frame."""

    incarnation: NonNegativeInt
    view: NonNegativeInt
    root_safe_label: CheckpointLabel
    stream: StreamName
    seq: NonNegativeInt
    base: NonNegativeInt
    """No letter of this stream below `base` is outstanding."""
    sender: ShortStr
    to: ShortStr
    body: bytes
    manifest: Annotated[tuple[ManifestEntry, ...], Meta(max_length=MAX_MANIFEST_ENTRIES)] = ()
    inline: Annotated[tuple[memoryview, ...], Meta(max_length=MAX_MANIFEST_ENTRIES)] = ()
    """Bytes of the parts with number 0, in their order."""
    has_overflow: bool = False
    """The last part is the letter's Rest, and `body` is empty."""
    ask_first: bool = False
    """The sender pushes no chunk before the receiver has reported those that it has."""
    window: UInt32 = 32
    rollbacks: NonNegativeInt = 0
    """Times that the root has gone back; see Letter."""
    view_lag: NonNegativeInt = 0
    """Views by which the receiver's table may be older than `view`, because they changed none of its rows."""


class Overflow(Struct, frozen=True, array_like=True):
    """The last part of a letter that is too long for a frame: its body, and the blobs (name, bytes) that its manifest has no room for."""

    body: bytes
    blobs: Annotated[tuple[tuple[Digest, memoryview], ...], Meta(max_length=MAX_BLOBS)] = ()


class StateProbe(Struct, frozen=True, array_like=True, tag="probe"):
    """Request for the state of letters, (stream, seq), and of blobs, by number; bases: of each stream."""

    incarnation: NonNegativeInt
    view: NonNegativeInt
    number: NonNegativeInt
    bases: Annotated[tuple[tuple[StreamName, NonNegativeInt], ...], Meta(max_length=MAX_STATES)]
    messages: Annotated[tuple[tuple[StreamName, NonNegativeInt], ...], Meta(max_length=MAX_STATES)]
    blobs: Annotated[tuple[UInt32, ...], Meta(max_length=MAX_STATES)]
    window: UInt32 = 32


UNKNOWN: Final = 0
KNOWN: Final = 1
"""A letter waits for its blobs or the host's decision; a blob is partly received."""
DONE: Final = 2
"""A letter is accepted; a blob is complete."""
REFUSED: Final = 3
BUSY: Final = 4
"""A letter is dropped for want of room; the sender offers it again later."""
TRUNCATED: Final = 5
"""A blob is partly received, and its bitmap had no room for all chunks: the receiver may have more than it says."""
LOST: Final = 6
"""A letter is dropped, because its sender was not in the receiver's table for a while; the sender offers it again at once."""
FROM_OTHER_SENDER: Final = 7
"""Nothing of a blob has come from this sender, but more has come from another since the last Ack. Only a receiver on a slow link says so."""


class MessageState(Struct, frozen=True, array_like=True):
    stream: StreamName
    seq: NonNegativeInt
    status: UInt32
    view: NonNegativeInt = 0
    """View of the offer that was refused."""
    reason: ShortStr = ""


class BlobState(Struct, frozen=True, array_like=True):
    """count: chunks received without a gap from the first; beyond: bitmap of later chunks, bit 0 = chunk `count`.

    A blob that is DONE with count 0 has come another way, and shows nothing about this sender's frames.
    """

    number: UInt32
    status: UInt32
    contiguous_chunks: UInt32 = 0
    bitmap: Annotated[bytes, Meta(max_length=MAX_CHUNKS // 8)] = b""


class Ack(Struct, frozen=True, array_like=True, tag="ack"):
    """State of letters and blobs at a receiver. Acks are numbered; one older than another that came before is not fresh."""

    incarnation: NonNegativeInt
    sender_incarnation: NonNegativeInt
    """Incarnation of the sender's endpoint; 0 in an Ack that says only `reconnected`, to a peer from which nothing has come so far."""
    number: NonNegativeInt
    last_probe: NonNegativeInt
    """Number of the last probe received; 0 = none."""
    granted_window: UInt32
    """Frames that may be on the way to this receiver."""
    messages: Annotated[tuple[MessageState, ...], Meta(max_length=MAX_STATES)] = ()
    blobs: Annotated[tuple[BlobState, ...], Meta(max_length=MAX_STATES)] = ()
    more: bool = False
    """The next Ack goes on: only with it can the sender tell which frames are lost."""
    down_bytes_per_s: NonNegativeInt = 0
    """Rate of the receiver's link, if that is slow. Releases up to 0.2.0 neither send nor read this field and the next."""
    reconnected: bool = False
    """The receiver's connection is back, so frames to it may be lost."""


FrameMessage = Offer | StateProbe | Ack
Payload = bytes | bytearray | memoryview


class Chunk(NamedTuple):
    """Head of a chunk frame. number: of the blob in its offer; place: index of the chunk; total: chunks of the blob."""

    window: int
    incarnation: int
    number: int
    chunk_index: int
    chunk_count: int


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[FrameMessage] = msgspec.msgpack.Decoder(FrameMessage)
_overflow_decoder = msgspec.msgpack.Decoder(Overflow)
_EMPTY_HEADER = bytes(_MESSAGE_HEADER.size)


def encode(message: FrameMessage, sealed: bool = False) -> bytearray:
    frame = bytearray(_EMPTY_HEADER)
    fields: FrameMessage | tuple[object, ...] = message
    if isinstance(message, Ack) and not (message.down_bytes_per_s or message.reconnected):
        fields = ("ack", *msgspec.structs.astuple(message)[:-2])  # most Acks have nothing to say of the link
    _encoder.encode_into(fields, frame, len(_EMPTY_HEADER))
    _MESSAGE_HEADER.pack_into(
        frame, 0, MESSAGE_MAGIC, VERSION, 0, 0 if sealed else crc32(memoryview(frame)[_MESSAGE_HEADER.size :])
    )
    return frame


def decode(payload: Payload, limit_bytes: int, sealed: bool = False) -> FrameMessage:
    """The message in a frame other than a chunk. WireError: malformed, unknown_version, wrong_crc, unknown_tag, too_large."""
    if len(payload) > limit_bytes:
        raise TooLarge(len(payload), limit_bytes, "message frame")
    if len(payload) < _MESSAGE_HEADER.size or payload[0] != MESSAGE_MAGIC:
        raise WireError(f"not a frame: {len(payload)} B")
    _, version, _, crc = _MESSAGE_HEADER.unpack_from(payload)
    if version != VERSION:
        raise WireError(
            f"frame version {version}, this program speaks {VERSION}; update the older one", "unknown_version"
        )
    content = memoryview(payload)[_MESSAGE_HEADER.size :]
    if not sealed and crc32(content) != crc:
        raise WireError("frame does not match its crc", "wrong_crc")
    try:
        return _decoder.decode(content)
    except msgspec.ValidationError as error:
        raise WireError(f"frame: {error}", "unknown_tag" if "Invalid value" in str(error) else "malformed") from None
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise WireError(f"frame: {error}") from None


def encode_overflow(body: bytes, blobs: Iterable[tuple[str, memoryview]]) -> memoryview:
    """The content of a letter's last part. blobs: (name, bytes)."""
    return memoryview(_encoder.encode(Overflow(body, tuple(blobs))))


def decode_overflow(content: memoryview, max_body_bytes: int) -> Overflow:
    """The last part of a letter. WireError if it cannot be read, or a blob in it does not match its name."""
    overflow = decode_checked(_overflow_decoder, content, "last part of a message")
    if len(overflow.body) > max_body_bytes:
        raise TooLarge(len(overflow.body), max_body_bytes, "letter")
    for name, blob in overflow.blobs:
        check_blob(name, blob)
    return overflow


def check_blob_name(name: str, sender: str) -> None:
    """WireError for a name that is no hash and not of the sender's own, `~{node}-{incarnation}-{number}`: it could stand for another node's bytes."""
    if not is_hash(name) and name[1:].rsplit("-", 2)[0] != sender:
        raise WireError(f"{sender} may not name a blob {name!r}", "foreign_name")


def check_blob(name: str, content: memoryview) -> None:
    """WireError if the bytes do not match a name that is their hash."""
    if is_hash(name) and blake3(content).hexdigest() != name:
        raise WireError(f"blob {name[:12]} does not match its name", "wrong_hash")


def check_offer(offer: Offer, sender: str, limits: TransferLimits) -> None:
    """WireError for a manifest that contradicts itself or a limit; called before any allocation. sender: the node that the broker names."""
    if len(offer.body) > limits.max_body_bytes:
        raise TooLarge(len(offer.body), limits.max_body_bytes, "letter")
    if offer.base > offer.seq:
        raise WireError(f"message {offer.seq} of stream {offer.stream!r} with base {offer.base}")
    if offer.has_overflow and not offer.manifest:
        raise WireError("a long message without its body")
    inline_count = 0
    names = set()
    for entry in offer.manifest:
        limit = limits.max_blob_bytes + (
            limits.max_body_bytes if offer.has_overflow and entry is offer.manifest[-1] else 0
        )
        if entry.size > limit:
            raise TooLarge(entry.size, limit, "blob")
        if entry.digest in names:
            raise WireError(f"blob {entry.digest[:12]} is named twice")
        names.add(entry.digest)
        if not (offer.has_overflow and entry is offer.manifest[-1]):
            check_blob_name(entry.digest, sender)
        elif not entry.digest.startswith(OVERFLOW_PREFIX):
            raise WireError(f"the last part of a long message is named {entry.digest[:12]}")
        if entry.number == 0:
            if inline_count >= len(offer.inline) or len(offer.inline[inline_count]) != entry.size:
                raise WireError(f"blob {entry.digest[:12]} of {entry.size} B is not in its message")
            inline_count += 1
        elif entry.size == 0 or entry.chunk_bytes < MIN_CHUNK_CONTENT_BYTES or entry.chunk_count > MAX_CHUNKS:
            raise WireError(f"blob {entry.digest[:12]} of {entry.size} B in chunks of {entry.chunk_bytes} B")
    if inline_count != len(offer.inline):
        raise WireError("more bytes inside a message than its manifest names")


def inline_blobs(offer: Offer) -> dict[str, memoryview]:
    """The blobs inside a checked offer, by digest; as copies, or a small one would keep the whole frame. WireError if a hash does not match."""
    names = [entry.digest for entry in offer.manifest if entry.number == 0]
    blobs = {name: memoryview(bytes(content)) for name, content in zip(names, offer.inline, strict=True)}
    for name, content in blobs.items():
        check_blob(name, content)
    return blobs


def is_hash(digest: str) -> bool:
    return not digest.startswith(ONE_TIME_PREFIX)


def encode_chunk(chunk: Chunk, content: memoryview, crc: int | None) -> bytes:
    """The frame of one chunk, the only copy of its bytes on the way out. crc: crc32 of the content; None inside a seal."""
    header = _CHUNK_HEADER.pack(CHUNK_MAGIC, VERSION, *chunk)
    return b"".join((header, _CRC.pack(0 if crc is None else crc32(header, crc)), content))


def decode_chunk(payload: Payload) -> Chunk:
    """The head of a chunk frame. WireError if it is malformed; the crc is checked later, by chunk_content, if the chunk is needed."""
    if len(payload) <= CHUNK_HEADER_BYTES:
        raise WireError(f"a chunk frame of {len(payload)} B")
    _, version, window, incarnation, number, chunk_index, chunk_count = _CHUNK_HEADER.unpack_from(payload)
    if version != VERSION:
        raise WireError(
            f"chunk version {version}, this program speaks {VERSION}; update the older one", "unknown_version"
        )
    return Chunk(window, incarnation, number, chunk_index, chunk_count)


def chunk_content(payload: Payload, sealed: bool = False) -> memoryview:
    """The bytes of a chunk frame. WireError if the crc does not match."""
    view = memoryview(payload)
    content = view[CHUNK_HEADER_BYTES:]
    if not sealed and crc32(view[:_CRC_OFFSET], crc32(content)) != _CRC.unpack_from(payload, _CRC_OFFSET)[0]:
        raise WireError("chunk does not match its crc", "wrong_crc")
    return content
