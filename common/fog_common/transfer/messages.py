"""The types in the interface of an endpoint, which sends and receives messages reliably over MQTT.

A message has a body and may name blobs, which are kept in a blob table that the two share.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.buffers import MAX_BLOB_BYTES
from fog_common.errors import ConfigError
from fog_common.wire.byte_counters import ByteUse

ONE_TIME_PREFIX: Final = "~"
"""Starts a blob name that is not a hash. Such a blob is verified only chunk by chunk, by CRC or encryption tag."""
OVERFLOW_PREFIX: Final = "~~"
"""Starts the name of the extra blob that holds what does not fit into an offer. It is never put in the blob table."""

STALE_VIEW: Final = "stale_view"
"""The only reason for a refusal after which the sender keeps the message, to offer it again in a newer view."""


class Address(Struct, frozen=True):
    """The address of an endpoint.

    `kind` is the last level of the topic on which the endpoint receives, such as `bulk~digits` for the job `digits`.
    """

    node: str
    site: str
    tier: str
    kind: str


MIN_CHUNK_BYTES: Final = 1024
"""The lower bound of `TransferLimits.chunk_bytes`, whatever limit the broker announces."""


class TransferLimits(Struct, frozen=True, kw_only=True):
    """The limits on what an endpoint sends and accepts. Raises ConfigError if they contradict each other."""

    chunk_bytes: int = 256 * 1024
    """The size of the largest frame that the broker takes, including the frame's header."""
    inline_bytes: int = 64 * 1024
    """The maximum total size of a message's blobs for them to travel inside its offer, and not in chunks."""
    max_body_bytes: int = 64 << 20
    """The maximum size of a message's body, without its blobs."""
    max_blob_bytes: int = MAX_BLOB_BYTES
    peer_bytes: int = 16 << 30
    """The maximum total size of the unfinished messages and blobs from one peer. Its further messages must wait."""
    unknown_sender_bytes: int = 36 << 20
    """The buffer for frames from nodes that are not in the job table yet, but may be in the next one.

    One node may use a quarter of it. With 0, these frames are dropped.
    """
    window_chunks: int = 32
    """The maximum number of unacknowledged frames to one receiver."""
    inbox_messages: int = 900
    """The most unacknowledged frames allowed to all senders together. Brokers drop messages once 1 000 queue up."""
    stall_s: float = 2.0
    """The silence after which the sender asks a receiver for its state. It doubles up to `stall_max_s`."""
    stall_max_s: float = 30.0
    idle_s: float = 600.0
    """The time after which an incoming message that makes no progress is dropped.

    Its bytes are kept in case it is offered again (see `fog_common.transfer.incoming`).
    """
    seal_bytes: int = 0
    """The bytes that encryption adds to each frame, on top of `chunk_bytes`. If it is not 0, frames have no CRC."""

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
        """Return these limits fitted to a broker whose largest payload is `payload_bytes`, where 0 means no limit."""
        chunk_bytes = max(MIN_CHUNK_BYTES, (payload_bytes or TransferLimits().chunk_bytes) - self.seal_bytes)
        return replace(self, chunk_bytes=chunk_bytes, inline_bytes=min(TransferLimits().inline_bytes, chunk_bytes // 2))


class BlobMeta(Struct, frozen=True, array_like=True):
    """The name and size of a blob. `digest` is its BLAKE3 hash in hex, or `~...` for bytes that are sent only once."""

    digest: str
    size: int


class MessageContent(Struct, frozen=True):
    """A message from a task or a host.

    `to` is a task, a role for a broadcast to all its tasks, or `@host` for the receiving host itself.
    """

    sender: str
    to: str
    body: bytes
    blobs: tuple[BlobMeta, ...] = ()
    use: ByteUse = "payload"
    """The category under which the blobs are counted in the traffic statistics."""
    tensor_bytes: int = 0
    """How many bytes of the body are counted like those of blobs. It is 0 in a received message."""


class ReceivedMessage(Struct, frozen=True):
    """A message as its receiver sees it.

    `node` is the sending node. `view`, `incarnation`, `root_safe_label`, `rollbacks` and `view_lag` describe its host
    at the time of the offer.
    """

    content: MessageContent
    view: int
    incarnation: int
    root_safe_label: int
    """The round or step of the newest safely stored checkpoint of the root, the task that leads the job."""
    node: str
    id: tuple[str, str, int]
    """(sender's inbox kind, stream, sequence number). With `node` and `incarnation`, it identifies the message."""
    rollbacks: int = 0
    """How often the root has gone back to an older checkpoint."""
    view_lag: int = 0
    """How many views the receiver's job table may be behind `view`, because they changed nothing in it."""


class PublishFrame(Struct, frozen=True):
    """Asks the host to publish a frame with QoS 0.

    `plane` is the direction under which its bytes are counted. It is "up" or "down" between tiers, "d2d" (device to
    device) within a site, or "cast" for a broadcast.
    """

    topic: str
    payload: bytes | bytearray
    plane: str
    use: ByteUse = "acks"
    """The category under which the frame is counted in the traffic statistics."""
    blob_bytes: int = 0
    """The bytes of blobs in the frame, which count under `use`.

    The other bytes count as headers if the frame carries a task's message, and otherwise under `use` too.
    """


class TransferProgress(Struct, frozen=True):
    """The progress of all large messages to one node, or from it."""

    node: str
    sending: bool
    done_bytes: int
    size_bytes: int


class MessageArrived(Struct, frozen=True):
    """Reports a message whose blobs are all in the blob table. The host must accept, refuse or postpone it."""

    message: ReceivedMessage


class MessageAcked(Struct, frozen=True):
    """Reports that the host on `node` has accepted the message that was sent under `key`."""

    key: Hashable
    node: str


class MessageRefused(Struct, frozen=True):
    """Reports that the host on `node` has refused the message that was sent under `key`.

    If the reason is `STALE_VIEW`, the endpoint keeps the message for the next view. Otherwise it forgets the message.
    """

    key: Hashable
    node: str
    reason: str


EndpointOutput = PublishFrame | MessageArrived | MessageAcked | MessageRefused
