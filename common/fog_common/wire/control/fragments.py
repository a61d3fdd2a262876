"""Splits long control messages into MQTT payloads of a bounded size, and reassembles them.

Control messages run between the coordinator and agents or operators' clients. A long one travels as several
`MessagePart` messages, in order, on the topic of the original. If a part is lost, the receiver abandons the message
when the sender's next one begins. Single parts are never sent again: the coordinator's desired state for a node and an
operator's request are repeated in full until they are confirmed, and a heartbeat is superseded by the next one.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Struct

from fog_common.errors import TooLarge, WireError
from fog_common.ids import COORDINATOR
from fog_common.wire.control import messages
from fog_common.wire.control.messages import ControlMessage, MessagePart
from fog_common.wire.protocol import OtherProtocol
from fog_common.wire.types import decode_checked

PART_BYTES: Final = 100_000
"""The largest payload of a part. It applies even if the sender's broker accepts more, because a broker further along
the path may accept only 128 KB, as AWS IoT does.
"""
MAX_MESSAGE_BYTES: Final = 16_000_000
MAX_PENDING_BYTES: Final = 64_000_000
"""The most that a receiver buffers for all incomplete messages. One sender may use up to `MAX_MESSAGE_BYTES` of it."""
MAX_SENDERS: Final = 10_000
MAX_MESSAGES_PER_SENDER: Final = 64
"""How many messages are remembered per sender. Completed ones count too, so that duplicate parts are recognised."""
MAX_BUILTINS_BYTES: Final = 1_000_000
"""The size limit of the untyped sections (job files, arguments) in a message from anyone but the coordinator. They are
decoded into Python's built-in types, which can turn each of their bytes into an object of 64 bytes.
"""
ENVELOPE_BYTES: Final = 200
"""The most that a `MessagePart` adds to its data for the tag, the field names, the id, the index and the count."""
MIN_PART_BYTES: Final = 1000
"""The least data that a part may hold, unless it is the last one of its message."""
MAX_ID_LENGTH: Final = 100


class _PartialMessage(Struct):
    """A message that is being reassembled. Once it is complete, an entry with a `count` of 0 takes its place."""

    id: str
    count: int
    parts: dict[int, bytes] = {}
    size: int = 0


class _SenderBuffer(Struct):
    """The messages of one sender, with the newest last, and their total size in bytes.

    The key is the kind, which is the last level of the message's topic.
    """

    messages: dict[str, _PartialMessage] = {}
    size: int = 0


def min_known_limit(*limits: int) -> int:
    """Return the smallest known limit. A limit of 0 is unknown, and 0 is returned if all are."""
    return min(filter(None, limits), default=0)


def payload_limit_warning(payload_bytes: int) -> str:
    """Return the warning for a node whose broker silently drops messages longer than `payload_bytes`."""
    return (
        f"the broker silently drops messages longer than about {payload_bytes // 1024} KiB, so that tensors travel in "
        "small pieces; raise its limit (message_size_limit in mosquitto.conf) to 262144 B or more"
    )


class ControlCodec:
    """Encodes and decodes the control messages of one connection, splitting and reassembling long ones.

    At most one message is incomplete for each sender and topic kind, and the memory for all of them is bounded. `name`
    identifies the process and must differ after each restart, because the ids of split messages begin with it.
    """

    def __init__(self, name: str, replies_only: bool = False) -> None:
        self._replies_only = replies_only
        self._name = name[: MAX_ID_LENGTH // 2]
        self._split_count = 0
        self._max_payload = PART_BYTES
        self._senders: dict[str, _SenderBuffer] = {}
        self.pending_bytes = 0

    # -- sending -----------------------------------------------------------------------------

    def on_connected(self, max_payload: int) -> None:
        """Record the largest payload that the broker accepts, in bytes. Pass 0 if it is unknown."""
        self._max_payload = min(PART_BYTES, max_payload or PART_BYTES)

    def encode(self, message: ControlMessage) -> list[bytes]:
        """Return the payloads of a message, which must be published in this order on one topic.

        Raises:
            TooLarge: The message is longer than `MAX_MESSAGE_BYTES`.
        """
        encoded = messages.encode(message)
        if len(encoded) <= self._max_payload:
            return [encoded]
        if len(encoded) > MAX_MESSAGE_BYTES:
            raise TooLarge(len(encoded), MAX_MESSAGE_BYTES, f"{type(message).__name__} message")
        self._split_count += 1
        part_bytes = max(MIN_PART_BYTES, self._max_payload - ENVELOPE_BYTES)
        chunks = [encoded[offset : offset + part_bytes] for offset in range(0, len(encoded), part_bytes)]
        message_id = f"{self._name}.{self._split_count}"
        return [
            messages.encode(MessagePart(message_id, index, len(chunks), chunk)) for index, chunk in enumerate(chunks)
        ]

    # -- receiving ---------------------------------------------------------------------------

    def decode(self, sender: str, kind: str, payload: bytes) -> ControlMessage | OtherProtocol | None:
        """Decode a payload, which is a full message or one part of a message.

        Args:
            sender: The sender that the topic names.
            kind: The last level of the topic.

        Returns:
            The message, or None if parts are still missing or this part is a duplicate.

        Raises:
            WireError: The payload is dropped. If it contradicts earlier parts, those are dropped too.
        """
        message = messages.decode(payload, replies_only=self._replies_only)
        if not isinstance(message, MessagePart):
            return message
        encoded = self._add_part(sender, kind, message)
        if encoded is None:
            return None
        if sender != COORDINATOR:
            size = _builtins_bytes(encoded)
            if size > MAX_BUILTINS_BYTES:
                raise TooLarge(size, MAX_BUILTINS_BYTES, "job files in a control message")
        reassembled = messages.decode(encoded, MAX_MESSAGE_BYTES, self._replies_only)
        if isinstance(reassembled, MessagePart):
            raise WireError("a part within a part", "bad_part")
        return reassembled

    def _add_part(self, sender_name: str, kind: str, part: MessagePart) -> bytes | None:
        """Store a part, and return the encoded message if this part completes it."""
        _validate_part(part)
        sender = self._senders.pop(sender_name, None) or _SenderBuffer()
        self._senders[sender_name] = sender  # keeps the senders in order of their last activity
        partial = sender.messages.get(kind)
        if partial is None or partial.id != part.id:
            partial = _PartialMessage(part.id, part.count)
        elif not partial.count or partial.parts.get(part.index) == part.data:
            return None  # the message is already complete, or this part is a duplicate
        elif partial.count != part.count or part.index in partial.parts:
            self._remove_message(sender, kind)
            raise WireError(
                f"part {part.index} of {part.count} contradicts another part of the same message", "bad_part"
            )
        self._remove_message(sender, kind)  # it is put back below, as the newest and with its new size
        if (size := partial.size + len(part.data)) > MAX_MESSAGE_BYTES:
            raise TooLarge(size, MAX_MESSAGE_BYTES, "control message in parts")
        partial.parts[part.index] = part.data
        partial.size = size
        encoded = None
        if len(partial.parts) == partial.count:
            encoded = b"".join(partial.parts[index] for index in range(partial.count))
            partial = _PartialMessage(part.id, 0)
        sender.messages[kind] = partial
        sender.size += partial.size
        self.pending_bytes += partial.size
        self._enforce_limits(sender)
        return encoded

    def _remove_message(self, sender: _SenderBuffer, kind: str) -> None:
        if (removed := sender.messages.pop(kind, None)) is not None:
            sender.size -= removed.size
            self.pending_bytes -= removed.size

    def _enforce_limits(self, sender: _SenderBuffer) -> None:
        """Evict messages until all limits hold, in such a way that a flood harms only its sender.

        A sender over its own limits loses its oldest message. If the total is over the limit, the sender with the most
        bytes does.
        """
        while sender.size > MAX_MESSAGE_BYTES or len(sender.messages) > MAX_MESSAGES_PER_SENDER:
            self._remove_message(sender, next(iter(sender.messages)))
        while self.pending_bytes > MAX_PENDING_BYTES:
            largest = max(self._senders.values(), key=lambda buffer: buffer.size)
            oldest_kind = next(kind for kind, message in largest.messages.items() if message.size)
            self._remove_message(largest, oldest_kind)
        while len(self._senders) > MAX_SENDERS:
            oldest = self._senders.pop(next(iter(self._senders)))
            self.pending_bytes -= oldest.size


def _validate_part(part: MessagePart) -> None:
    """Raise WireError if a part has an index, count, id or size that `ControlCodec.encode` never produces."""
    max_parts = -(-MAX_MESSAGE_BYTES // MIN_PART_BYTES)  # rounded up
    has_valid_position = 1 < part.count <= max_parts and 0 <= part.index < part.count
    if not has_valid_position or not 0 < len(part.id) <= MAX_ID_LENGTH:
        raise WireError(f"part {part.index} of {part.count}, its id has {len(part.id)} characters", "bad_part")
    is_last = part.index == part.count - 1
    if len(part.data) < (1 if is_last else MIN_PART_BYTES):
        raise WireError(f"part {part.index} of {part.count} holds {len(part.data)} B", "bad_part")


class _SpecBytes(Struct, frozen=True):
    """A job in a message, of which only the job file (`spec`) is kept, undecoded."""

    spec: msgspec.Raw = msgspec.Raw()


class _BuiltinsBytes(Struct, frozen=True):
    """The untyped sections of a message, left undecoded so that they can be measured."""

    jobs: tuple[_SpecBytes, ...] = ()
    arguments: msgspec.Raw = msgspec.Raw()
    body: msgspec.Raw = msgspec.Raw()


_builtins_decoder = msgspec.msgpack.Decoder(_BuiltinsBytes)


def _builtins_bytes(payload: bytes) -> int:
    """Measure the untyped sections of a message without decoding them. Raise WireError if it is malformed."""
    raw_sections = decode_checked(_builtins_decoder, payload, "control message")
    return len(raw_sections.arguments) + len(raw_sections.body) + sum(len(job.spec) for job in raw_sections.jobs)
