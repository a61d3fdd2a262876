"""Control messages as payloads of a bounded size, and back. Pure.

A message that is longer than a part travels as several `MessagePart` messages, in order, on the topic of the message. The receiver puts them
together; a message of which a part was lost is given up when the sender's next message begins. What is repeated until it is confirmed
(Desired, Request) comes again whole, what is not (Heartbeat) is replaced by the next one.
"""

from __future__ import annotations

import dataclasses
from typing import Final

import msgspec
from msgspec import Struct

from fog_common.errors import TooLarge, WireError
from fog_common.ids import COORDINATOR
from fog_common.wire.control import messages
from fog_common.wire.control.messages import ControlMessage, MessagePart
from fog_common.wire.types import decode_checked

PART_BYTES: Final = 100_000
"""Payload of a part, in bytes, also where the sender's own broker takes more: a broker on the way may take only 128 KB (AWS IoT)."""
MAX_MESSAGE_BYTES: Final = 16_000_000
"""Of a message in parts."""
MAX_PENDING_BYTES: Final = 64_000_000
"""Of all unfinished messages of a receiver; those of one sender never hold more than one of the longest messages."""
MAX_SENDERS: Final = 10_000
MAX_MESSAGES_PER_SENDER: Final = 64
"""Messages of a sender that are remembered, finished ones too, so that a repeated part is known."""
MAX_BUILTINS_BYTES: Final = 1_000_000
"""Of the sections without a type (job files, arguments) in a message of anybody but the coordinator: a byte may become an object of 64 bytes."""
ENVELOPE_BYTES: Final = 200
"""Most that a MessagePart adds to its data: tag, field names, id, numbers."""
MIN_PART_BYTES: Final = 1000
"""Of data, but for the last part of a message."""
MAX_ID_LENGTH: Final = 100


@dataclasses.dataclass(slots=True)
class _PartialMessage:
    """A message of which parts are missing; `count` is 0 once it is finished."""

    id: str
    count: int
    parts: dict[int, bytes] = dataclasses.field(default_factory=dict)
    size: int = 0


@dataclasses.dataclass(slots=True)
class _SenderBuffer:
    """Messages of one sender by kind, the newest last, and their bytes."""

    messages: dict[str, _PartialMessage] = dataclasses.field(default_factory=dict)
    size: int = 0


def min_known_limit(*limits: int) -> int:
    """The smallest limit that is known; 0 = none is."""
    return min((limit for limit in limits if limit), default=0)


def payload_limit_warning(payload_bytes: int) -> str:
    """A node's finding about its broker, for a person. payload_bytes: as in Profile."""
    return (
        f"the broker silently drops messages longer than about {payload_bytes // 1024} KiB, so that tensors travel in small pieces; "
        "raise its limit (message_size_limit in mosquitto.conf) to 262144 B or more"
    )


class ControlCodec:
    """Control messages of one connection. name: of the process, unique among its lives; the ids of messages in parts begin with it."""

    def __init__(self, name: str) -> None:
        self._name = name[: MAX_ID_LENGTH // 2]
        self._split_count = 0
        self._max_payload = PART_BYTES
        self._senders: dict[str, _SenderBuffer] = {}
        self.pending_bytes = 0
        """Of unfinished messages."""

    # -- out ---------------------------------------------------------------------------------

    def on_connected(self, max_payload: int) -> None:
        """max_payload: largest payload that the broker takes, in bytes; 0 = unknown."""
        self._max_payload = min(PART_BYTES, max_payload or PART_BYTES)

    def encode(self, message: ControlMessage) -> list[bytes]:
        """The message as payloads to publish in this order on one topic. TooLarge for a message over MAX_MESSAGE_BYTES."""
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

    # -- in ----------------------------------------------------------------------------------

    def decode(self, sender: str, kind: str, payload: bytes) -> ControlMessage | None:
        """The message that `payload` is or completes; None while parts of it are missing, and for a part that came before.

        sender, kind: of the topic; each pair has at most one unfinished message. WireError for a payload that is dropped, with the
        reason; the parts that came before it are dropped as well if it contradicts them.
        """
        message = messages.decode(payload)
        if not isinstance(message, MessagePart):
            return message
        encoded = self._add_part(sender, kind, message)
        if encoded is None:
            return None
        if sender != COORDINATOR and (size := _builtins_bytes(encoded)) > MAX_BUILTINS_BYTES:
            raise TooLarge(size, MAX_BUILTINS_BYTES, "job files in a control message")
        reassembled = messages.decode(encoded, MAX_MESSAGE_BYTES)
        if isinstance(reassembled, MessagePart):
            raise WireError("a part within a part", "bad_part")
        return reassembled

    def _add_part(self, sender_name: str, kind: str, part: MessagePart) -> bytes | None:
        """The encoding of the message, if this part completes it."""
        _validate_part(part)
        sender = self._senders.pop(sender_name, None) or _SenderBuffer()
        self._senders[sender_name] = sender  # the newest is the last
        partial = sender.messages.get(kind)
        if partial is None or partial.id != part.id:
            self._remove_message(sender, kind)
            partial = _PartialMessage(part.id, part.count)
        elif not partial.count or partial.parts.get(part.index) == part.data:
            return None  # a repeated part
        elif partial.count != part.count or part.index in partial.parts:
            self._remove_message(sender, kind)
            raise WireError(
                f"part {part.index} of {part.count} contradicts another part of the same message", "bad_part"
            )
        if (size := partial.size + len(part.data)) > MAX_MESSAGE_BYTES:
            self._remove_message(sender, kind)
            raise TooLarge(size, MAX_MESSAGE_BYTES, "control message in parts")
        self._remove_message(sender, kind)
        partial.parts[part.index], partial.size = part.data, size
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
        """A sender over its bounds loses its oldest message; over those of all, the one with the most bytes does. So a flood harms its sender."""
        while sender.size > MAX_MESSAGE_BYTES or len(sender.messages) > MAX_MESSAGES_PER_SENDER:
            self._remove_message(sender, next(iter(sender.messages)))
        while self.pending_bytes > MAX_PENDING_BYTES:
            largest = max(self._senders.values(), key=lambda each: each.size)
            self._remove_message(largest, next(kind for kind, message in largest.messages.items() if message.size))
        while len(self._senders) > MAX_SENDERS:
            oldest = self._senders.pop(next(iter(self._senders)))
            self.pending_bytes -= oldest.size


def _validate_part(part: MessagePart) -> None:
    """WireError for numbers, an id or data that no sender of ours writes."""
    max_parts = -(-MAX_MESSAGE_BYTES // MIN_PART_BYTES)
    if not 1 < part.count <= max_parts or not 0 <= part.index < part.count or not 0 < len(part.id) <= MAX_ID_LENGTH:
        raise WireError(f"part {part.index} of {part.count}, its id has {len(part.id)} characters", "bad_part")
    if len(part.data) < (1 if part.index == part.count - 1 else MIN_PART_BYTES):
        raise WireError(f"part {part.index} of {part.count} holds {len(part.data)} B", "bad_part")


class _SpecBytes(Struct, frozen=True):
    spec: msgspec.Raw = msgspec.Raw()


class _BuiltinsBytes(Struct, frozen=True):
    """Parts of a message without a type of their own, undecoded."""

    jobs: tuple[_SpecBytes, ...] = ()
    arguments: msgspec.Raw = msgspec.Raw()
    body: msgspec.Raw = msgspec.Raw()


_builtins_decoder = msgspec.msgpack.Decoder(_BuiltinsBytes)


def _builtins_bytes(payload: bytes) -> int:
    """Bytes of job files, arguments and bodies in a message, before any of them is decoded. WireError if it is malformed."""
    raw_sections = decode_checked(_builtins_decoder, payload, "control message")
    return len(raw_sections.arguments) + len(raw_sections.body) + sum(len(job.spec) for job in raw_sections.jobs)
