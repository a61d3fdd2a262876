"""The wire format of the protocol by which nodes send each other messages reliably over MQTT.

A message has a body, and may name blobs. A frame is either a chunk (a 28-byte header with a CRC-32, then raw bytes) or
one of three structs (an 8-byte header, then msgpack). All frames are published with QoS 0, to the receiver's inbox
topic or to a broadcast topic, and reliability is end to end.

- An `Offer` announces a message. It has the header fields, the body, a manifest of the blobs, and the bytes of small
  blobs, which travel *inline*.
- A chunk carries a slice of a blob that an offer has announced.
- An `Ack` tells the sender which messages and chunks have arrived, and how many frames may be in flight (the *window*).
- A `StateProbe` asks the receiver for an Ack, after a silence or a reconnection.

The sender of a frame is named in its topic, which the broker's access rules protect. No frame says where its answer
should go. Each frame carries its sender's incarnation. The *job table* is the job's placement table.

Integers are little-endian. A chunk's CRC covers the content first and then the header, so that the sender reads the
content only once for all receivers. In other frames it covers the bytes after the header. The frames of a *sealed* job
are encrypted (see `fog_common.sealing.sealer`). Their CRC is 0, because the authentication tag replaces it.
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
"""The maximum number of entries in a manifest. Further blobs travel in the message's `Overflow`."""
MAX_BLOBS: Final = 1 << 14
"""The maximum number of blobs in one message, including those in its `Overflow`."""
MAX_CHUNKS: Final = 1 << 20
MAX_STATES: Final = 1024
"""The maximum number of messages, and of blobs, in one probe or Ack."""

_MESSAGE_HEADER = struct.Struct("<BBHI")  # magic, version, 0, crc32
_CHUNK_HEADER = struct.Struct("<BBHQIII")  # magic, version, window, incarnation, number, index, count; then the crc32
_CRC = struct.Struct("<I")
CHUNK_HEADER_BYTES: Final = _CHUNK_HEADER.size + _CRC.size
_CRC_OFFSET: Final = _CHUNK_HEADER.size
MIN_CHUNK_CONTENT_BYTES: Final = MIN_CHUNK_BYTES - CHUNK_HEADER_BYTES
"""The smallest chunk size. Only the last chunk of a blob may be shorter."""

UInt32 = Annotated[int, Meta(ge=0, le=(1 << 32) - 1)]
StreamName = Annotated[str, Meta(max_length=160)]
"""Names a sequence of numbered messages. It is empty for messages to one node.

For broadcasts it is `scope/role`, as in `all/trainer`: the receivers' site (local network) or "all", and their role.
"""


class ManifestEntry(Struct, frozen=True, array_like=True):
    """Describes one blob in an offer.

    `size` is in bytes. `number` identifies the blob in chunk headers, and is 0 if the blob is inline. `chunk_bytes` is
    the length of each chunk's content.
    """

    digest: Digest
    size: NonNegativeInt
    number: UInt32 = 0
    chunk_bytes: UInt32 = 0

    @property
    def chunk_count(self) -> int:
        return -(-self.size // self.chunk_bytes)  # rounded up


class Offer(Struct, frozen=True, array_like=True, tag="offer"):
    """Announces a message, with its body and the manifest of its blobs.

    `view` is the version of the sender's job table, and `seq` the message's number in its stream. The topic names only
    nodes, so `sender` and `to` say who on those nodes sends and receives the message.

    `root_safe_label` is the round or step of the root's newest checkpoint that, as far as the sender knows, is safely
    stored.
    """

    incarnation: NonNegativeInt
    view: NonNegativeInt
    root_safe_label: CheckpointLabel
    stream: StreamName
    seq: NonNegativeInt
    base: NonNegativeInt
    """The sender has no outstanding message below this number in the stream."""
    sender: ShortStr
    to: ShortStr
    body: bytes
    manifest: Annotated[tuple[ManifestEntry, ...], Meta(max_length=MAX_MANIFEST_ENTRIES)] = ()
    inline: Annotated[tuple[memoryview, ...], Meta(max_length=MAX_MANIFEST_ENTRIES)] = ()
    """The bytes of the blobs whose manifest entry has the number 0, in the order of the manifest."""
    has_overflow: bool = False
    """Whether the last manifest entry is an `Overflow`. If so, `body` is empty."""
    ask_first: bool = False
    """Whether the sender waits to hear which chunks the receiver has before it sends any."""
    window: UInt32 = 32
    rollbacks: NonNegativeInt = 0
    """How often the job's root task has gone back to an older checkpoint."""
    view_lag: NonNegativeInt = 0
    """How many views the receiver's job table may be behind `view`, because they changed nothing in it."""


class Overflow(Struct, frozen=True, array_like=True):
    """The part of a message that does not fit into its offer, sent in chunks as an extra blob.

    It holds the body, and the (name, bytes) of the blobs for which the manifest has no space.
    """

    body: bytes
    blobs: Annotated[tuple[tuple[Digest, memoryview], ...], Meta(max_length=MAX_BLOBS)] = ()


class StateProbe(Struct, frozen=True, array_like=True, tag="probe"):
    """Asks a receiver for the state of messages, by (stream, seq), and of blobs, by number.

    `bases` has the `Offer.base` of each stream.
    """

    incarnation: NonNegativeInt
    view: NonNegativeInt
    number: NonNegativeInt
    bases: Annotated[tuple[tuple[StreamName, NonNegativeInt], ...], Meta(max_length=MAX_STATES)]
    messages: Annotated[tuple[tuple[StreamName, NonNegativeInt], ...], Meta(max_length=MAX_STATES)]
    blobs: Annotated[tuple[UInt32, ...], Meta(max_length=MAX_STATES)]
    window: UInt32 = 32


# The values of `MessageState.status` and `BlobState.status`.
UNKNOWN: Final = 0
KNOWN: Final = 1
"""The message is waiting for its blobs or to be accepted or refused, or the blob is partly received."""
DONE: Final = 2
"""The message is accepted, or the blob is complete."""
REFUSED: Final = 3
BUSY: Final = 4
"""The message was dropped for lack of capacity. The sender offers it again later."""
TRUNCATED: Final = 5
"""The blob is partly received, but the bitmap did not fit in full, so the receiver may have more than it reports."""
LOST: Final = 6
"""The message was dropped while its sender was not in the receiver's job table. The sender offers it again at once."""
FROM_OTHER_SENDER: Final = 7
"""Another node is delivering the same blob, so this sender should keep holding its chunks back.

None has come from this sender, and some have come from the other since the last Ack. Only a receiver on a slow link
reports this.
"""


class MessageState(Struct, frozen=True, array_like=True):
    """The state of one message at the receiver. `status` is one of the constants above."""

    stream: StreamName
    seq: NonNegativeInt
    status: UInt32
    view: NonNegativeInt = 0
    """The view of the offer that was refused."""
    reason: ShortStr = ""


class BlobState(Struct, frozen=True, array_like=True):
    """The state of one blob at the receiver.

    `contiguous_chunks` counts the chunks received before the first gap. `bitmap` marks the later ones, and its bit 0
    stands for the chunk with index `contiguous_chunks`.

    A blob that is DONE with no contiguous chunks has arrived by another path, so it says nothing about this sender's
    frames.
    """

    number: UInt32
    status: UInt32
    contiguous_chunks: UInt32 = 0
    bitmap: Annotated[bytes, Meta(max_length=MAX_CHUNKS // 8)] = b""


class Ack(Struct, frozen=True, array_like=True, tag="ack"):
    """Reports the state of messages and blobs at a receiver.

    Acks are numbered, so that an overtaken one is recognised.
    """

    incarnation: NonNegativeInt
    sender_incarnation: NonNegativeInt
    """The incarnation of the endpoint that is being answered.

    It is 0 in an Ack that only announces `reconnected` to a peer from which nothing has come yet.
    """
    number: NonNegativeInt
    last_probe: NonNegativeInt
    """The number of the last probe received, or 0 if there was none."""
    granted_window: UInt32
    """How many frames may be in flight to this receiver."""
    messages: Annotated[tuple[MessageState, ...], Meta(max_length=MAX_STATES)] = ()
    blobs: Annotated[tuple[BlobState, ...], Meta(max_length=MAX_STATES)] = ()
    more: bool = False
    """Whether the report continues in the next Ack. The sender needs all of it to tell which frames are lost."""
    down_bytes_per_s: NonNegativeInt = 0
    """The receiver's downlink rate if it is slow, and otherwise 0."""
    reconnected: bool = False
    """Whether the receiver has just reconnected to the broker, so that frames to it may have been lost."""


FrameMessage = Offer | StateProbe | Ack
Payload = bytes | bytearray | memoryview


class Chunk(NamedTuple):
    """The header of a chunk frame. `number` is that of the blob's `ManifestEntry`."""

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
        # Most acks need neither of the last two fields, and save their bytes.
        fields = ("ack", *msgspec.structs.astuple(message)[:-2])
    _encoder.encode_into(fields, frame, len(_EMPTY_HEADER))
    crc = 0 if sealed else crc32(memoryview(frame)[_MESSAGE_HEADER.size :])
    _MESSAGE_HEADER.pack_into(frame, 0, MESSAGE_MAGIC, VERSION, 0, crc)
    return frame


def decode(payload: Payload, limit_bytes: int, sealed: bool = False) -> FrameMessage:
    """Decode a frame other than a chunk.

    Raises:
        WireError: With the reason malformed, unknown_version, wrong_crc, unknown_tag or too_large.
    """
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
    except msgspec.ValidationError as error:  # msgspec says "Invalid value" if the tag names none of the structs
        raise WireError(f"frame: {error}", "unknown_tag" if "Invalid value" in str(error) else "malformed") from None
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise WireError(f"frame: {error}") from None


def encode_overflow(body: bytes, blobs: Iterable[tuple[str, memoryview]]) -> memoryview:
    """Encode a message's `Overflow` from its body and the (name, bytes) of its excess blobs."""
    return memoryview(_encoder.encode(Overflow(body, tuple(blobs))))


def decode_overflow(content: memoryview, max_body_bytes: int) -> Overflow:
    """Decode a message's `Overflow`. Raises WireError if it is unreadable or a blob in it does not match its digest."""
    overflow = decode_checked(_overflow_decoder, content, "last part of a message")
    if len(overflow.body) > max_body_bytes:
        raise TooLarge(len(overflow.body), max_body_bytes, "message body")
    for name, blob in overflow.blobs:
        check_blob(name, blob)
    return overflow


def check_blob_name(name: str, sender: str) -> None:
    """Raise WireError unless the name is a hash or has the form `~{sender}-{incarnation}-{number}`.

    With any other name, the sender could pass its bytes off as those of another node.
    """
    if is_hash(name):
        return
    named_sender = name[1:].rsplit("-", 2)[0]
    if named_sender != sender:
        raise WireError(f"{sender} may not name a blob {name!r}", "foreign_name")


def check_blob(name: str, content: memoryview) -> None:
    """Raise WireError if the name is a hash and the bytes do not match it."""
    if is_hash(name) and blake3(content).hexdigest() != name:
        raise WireError(f"blob {name[:12]} does not match its name", "wrong_hash")


def check_offer(offer: Offer, sender: str, limits: TransferLimits) -> None:
    """Raise WireError if an offer contradicts itself or exceeds a limit.

    This runs before any memory is allocated for the blobs. `sender` is the node named in the frame's topic.
    """
    if len(offer.body) > limits.max_body_bytes:
        raise TooLarge(len(offer.body), limits.max_body_bytes, "message body")
    if offer.base > offer.seq:
        raise WireError(f"message {offer.seq} of stream {offer.stream!r} with base {offer.base}")
    if offer.has_overflow and not offer.manifest:
        raise WireError("a long message without its body")
    inline_count = 0
    names = set()
    for entry in offer.manifest:
        is_overflow = offer.has_overflow and entry is offer.manifest[-1]
        limit = limits.max_blob_bytes + (limits.max_body_bytes if is_overflow else 0)
        if entry.size > limit:
            raise TooLarge(entry.size, limit, "blob")
        if entry.digest in names:
            raise WireError(f"blob {entry.digest[:12]} is named twice")
        names.add(entry.digest)
        if not is_overflow:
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
    """Return the inline blobs of a checked offer, by digest. Raises WireError if one does not match its hash.

    The blobs are copied, because otherwise a small one would keep the entire frame in memory.
    """
    names = [entry.digest for entry in offer.manifest if entry.number == 0]
    blobs = {name: memoryview(bytes(content)) for name, content in zip(names, offer.inline, strict=True)}
    for name, content in blobs.items():
        check_blob(name, content)
    return blobs


def is_hash(digest: str) -> bool:
    """Whether a blob's name is the hash of its bytes. A blob that is sent only once may have a `~` name instead."""
    return not digest.startswith(ONE_TIME_PREFIX)


def encode_chunk(chunk: Chunk, content: memoryview, crc: int | None) -> bytes:
    """Return the frame of one chunk. This is the only time that its bytes are copied on the way out.

    `crc` is the CRC-32 of the content, or None if the frame will be sealed.
    """
    header = _CHUNK_HEADER.pack(CHUNK_MAGIC, VERSION, *chunk)
    return b"".join((header, _CRC.pack(0 if crc is None else crc32(header, crc)), content))


def decode_chunk(payload: Payload) -> Chunk:
    """Return the header of a chunk frame, or raise WireError if it is malformed.

    The CRC is checked later by `chunk_content`, and only if the chunk is needed.
    """
    if len(payload) <= CHUNK_HEADER_BYTES:
        raise WireError(f"a chunk frame of {len(payload)} B")
    _, version, window, incarnation, number, chunk_index, chunk_count = _CHUNK_HEADER.unpack_from(payload)
    if version != VERSION:
        raise WireError(
            f"chunk version {version}, this program speaks {VERSION}; update the older one", "unknown_version"
        )
    return Chunk(window, incarnation, number, chunk_index, chunk_count)


def chunk_content(payload: Payload, sealed: bool = False) -> memoryview:
    """Return the content of a chunk frame. Raises WireError if the CRC does not match."""
    frame = memoryview(payload)
    content = frame[CHUNK_HEADER_BYTES:]
    if not sealed:
        (stated_crc,) = _CRC.unpack_from(payload, _CRC_OFFSET)
        if crc32(frame[:_CRC_OFFSET], crc32(content)) != stated_crc:
            raise WireError("chunk does not match its crc", "wrong_crc")
    return content
