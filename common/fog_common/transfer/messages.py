"""Types between the endpoint and its host: addresses, limits, letters, outputs."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.buffers import MAX_BLOB_BYTES
from fog_common.errors import ConfigError
from fog_common.wire.byte_counters import ByteUse

ONE_TIME_PREFIX: Final = "~"
"""First character of a blob name other than a hash: the bytes are checked by the crc or seal of each chunk, not as a whole."""
OVERFLOW_PREFIX: Final = "~~"
"""First characters of the name of a letter's last part (frames.Rest), which is never stored."""

STALE_VIEW: Final = "stale_view"
"""The only reason of a refusal after which the sender keeps the letter and offers it again under a newer view."""


class Address(Struct, frozen=True):
    """Address of an endpoint. kind: last topic level of its inbox, e.g. `bulk~digits`."""

    node: str
    site: str
    tier: str
    kind: str


MIN_CHUNK_BYTES: Final = 1024
"""Bytes of the shortest frame that carries a letter, whatever a broker says."""


class TransferLimits(Struct, frozen=True, kw_only=True):
    """Limits of what this endpoint sends and accepts. ConfigError if they contradict each other."""

    chunk_bytes: int = 256 * 1024
    """Largest frame that the broker takes, including the header."""
    inline_bytes: int = 64 * 1024
    """Largest sum of a letter's blobs that travels inside the letter's frame."""
    max_body_bytes: int = field(default=64 << 20, name="max_letter_bytes")
    """Largest body of a letter, without its blobs."""
    max_blob_bytes: int = MAX_BLOB_BYTES
    peer_bytes: int = 16 << 30
    """Largest sum of the letters and blobs that one peer has on the way to this endpoint; further letters of it wait."""
    unknown_sender_bytes: int = field(default=36 << 20, name="guest_bytes")
    """Room for frames of nodes that only a newer table may name, for all of them; one node has a quarter of it. 0: no such node is waited for."""
    window_chunks: int = 32
    """Largest number of unacknowledged frames on the way to one receiver."""
    inbox_messages: int = 900
    """Largest sum of all windows towards this endpoint; brokers drop messages from 1 000 on."""
    stall_s: float = 2.0
    """Silence of a receiver after which the sender probes it; doubled up to stall_max_s while the silence lasts."""
    stall_max_s: float = 30.0
    idle_s: float = 600.0
    """Time after which a letter without progress is forgotten. Its bytes are kept in case it comes again (fog_common.transfer.resumable_blobs)."""
    seal_bytes: int = 0
    """Bytes that a seal adds to each frame beyond `chunk_bytes`. Not 0: frames have no crc."""

    def __post_init__(self) -> None:
        if self.chunk_bytes < MIN_CHUNK_BYTES:
            raise ConfigError(f"chunk_bytes must be at least {MIN_CHUNK_BYTES}, got {self.chunk_bytes}")
        if not 2 <= self.window_chunks <= 65_535:
            raise ConfigError(f"window_chunks must be 2 to 65535, got {self.window_chunks}")
        if self.stall_s <= 0 or self.stall_max_s < self.stall_s:
            raise ConfigError(
                f"stall times must be 0 < stall_s <= stall_max_s, got {self.stall_s} and {self.stall_max_s}"
            )

    @property
    def sealed(self) -> bool:
        return self.seal_bytes > 0

    def for_max_payload(self, payload_bytes: int) -> TransferLimits:
        """These limits for brokers that pass on messages of at most so many bytes; 0 = of any length."""
        chunk = max(MIN_CHUNK_BYTES, (payload_bytes or TransferLimits().chunk_bytes) - self.seal_bytes)
        return replace(self, chunk_bytes=chunk, inline_bytes=min(TransferLimits().inline_bytes, chunk // 2))


class BlobMeta(Struct, frozen=True, array_like=True):
    """Name and size of a blob. digest: 64 hex digits of BLAKE3, or `~...` for bytes that are sent once."""

    digest: str
    size: int
    """Bytes."""


class MessageContent(Struct, frozen=True):
    """Message of a task or host. to: a task, the role of a cast, or `@host`."""

    sender: str
    to: str
    body: bytes
    blobs: tuple[BlobMeta, ...] = ()
    use: ByteUse = "payload"
    """The use for which the blobs are counted."""
    tensor_bytes: int = 0
    """Bytes of the body that count as those of blobs do; 0 in a received letter."""


class ReceivedMessage(Struct, frozen=True):
    """A received letter. view, incarnation, root_saved, rewinds: those of the sender's host when it offered the letter."""

    content: MessageContent
    view: int
    incarnation: int
    root_safe_label: int = field(name="root_saved")
    node: str
    id: tuple[str, str, int]
    """(kind of the sender's inbox, stream, number in the stream): with node and incarnation the letter's name."""
    rollbacks: int = field(default=0, name="rewinds")
    view_lag: int = field(default=0, name="lag")
    """As in Offer."""


class PublishFrame(Struct, frozen=True):
    """A frame for the bus, QoS 0. plane: up, down, d2d or cast, by which bytes are counted."""

    topic: str
    payload: bytes | bytearray
    plane: str
    use: ByteUse = "acks"
    blob_bytes: int = 0
    """Bytes of blobs in the frame, which count for `use`; so does the rest, unless the frame carries a task's message."""


class TransferProgress(Struct, frozen=True):
    """The progress of all large messages to one node, or from it."""

    node: str
    sending: bool
    done_bytes: int
    size_bytes: int


class MessageArrived(Struct, frozen=True):
    """A letter whose blobs are all in the table. The letter stays parked until the host calls accept() or refuse()."""

    message: ReceivedMessage


class MessageAcked(Struct, frozen=True):
    """The host of `node` accepted the letter."""

    key: Hashable
    node: str


class MessageRefused(Struct, frozen=True):
    """The host of `node` refused the letter. After `stale_view` the endpoint keeps the letter for the next view, otherwise it forgets it."""

    key: Hashable
    node: str
    reason: str


EndpointOutput = PublishFrame | MessageArrived | MessageAcked | MessageRefused
