"""Recorded frames and control messages, taken apart without their types, changed in any field, and put together again with a right crc.

The types of the product check what they decode, and partly what they encode; whoever attacks does not use them. Only the order of the fields
is read from them, so that a changed layout needs no change here.
"""

from __future__ import annotations

import zlib
from typing import Any, Final, Self

import msgspec

from fog_common.transfer import frames

HEADER_BYTES: Final = 8
FRAME_TYPES: Final = {"offer": frames.Offer, "probe": frames.StateProbe, "ack": frames.Ack}


def wrap_in_frame(content: bytes) -> bytes:
    """A message frame around msgpack."""
    return bytes((frames.MESSAGE_MAGIC, frames.VERSION, 0, 0)) + zlib.crc32(content).to_bytes(4, "little") + content


class Frame:
    """One message frame: its fields by name, as plain values."""

    def __init__(self, tag: str, fields: dict[str, Any]) -> None:
        self.tag, self.fields = tag, fields

    @classmethod
    def from_payload(cls, payload: bytes) -> Self:
        tag, *values = msgspec.msgpack.decode(payload[HEADER_BYTES:])
        return cls(tag, dict(zip(FRAME_TYPES[tag].__struct_fields__, values, strict=False)))

    def __getitem__(self, name: str) -> Any:
        return self.fields[name]

    @property
    def body(self) -> dict[str, Any]:
        """The message in a letter."""
        return dict(msgspec.msgpack.decode(self.fields["body"]))

    def with_fields(self, **fields: Any) -> Frame:
        """A copy with these fields in place of the recorded ones. A `body` that is no bytes is packed. KeyError for a field that there is not."""
        if unknown := fields.keys() - self.fields.keys():
            raise KeyError(f"{self.tag} has no field {unknown}; it has {', '.join(self.fields)}")
        if not isinstance(fields.get("body", b""), bytes):
            fields["body"] = msgspec.msgpack.encode(fields["body"])
        return Frame(self.tag, {**self.fields, **fields})

    def as_tag(self, tag: str, **fields: Any) -> Frame:
        """Another kind of frame of the same sender and view."""
        return Frame(tag, {"incarnation": self.fields["incarnation"], "view": self.fields["view"], **fields})

    def bytes(self) -> bytes:
        names = FRAME_TYPES[self.tag].__struct_fields__
        return wrap_in_frame(
            msgspec.msgpack.encode([self.tag, *(self.fields[name] for name in names if name in self.fields)])
        )


def rewrite_sender(node: str, payload: bytes, own_frame: Frame | None, sequence: int) -> bytes:
    """What another node said as `node` would say it about itself, so that more than its sender has to be looked at.

    own: a letter of that node, None if it has no part in the job; number: of this letter in a stream of its own.
    """
    if payload[:1] == bytes((frames.CHUNK_MAGIC,)) or payload[0] < 0x80:
        return payload
    if payload[0] != frames.MESSAGE_MAGIC:
        decoded = decode_message(payload)
        return pack(decoded | {"node": node}) if "node" in decoded else payload
    if own_frame is None:
        return payload
    frame = Frame.from_payload(payload)
    fields = {"incarnation": own_frame["incarnation"]}
    if frame.tag == "offer":
        fields |= {"view": own_frame["view"], "stream": "forged", "seq": sequence, "base": sequence}
        fields |= {} if frame["sender"].startswith("@") else {"sender": own_frame["sender"]}
    return frame.with_fields(**fields).bytes()


def make_chunk(incarnation: int, number: int, index: int, total: int, content: bytes) -> bytes:
    """A slice of a blob that was offered. incarnation: of the offer."""
    return frames.encode_chunk(
        frames.Chunk(32, incarnation, number, index, total), memoryview(content), zlib.crc32(content)
    )


def decode_message(payload: bytes) -> dict[str, Any]:
    """A control message as plain values."""
    return dict(msgspec.msgpack.decode(payload))


def pack(content: Any) -> bytes:
    return msgspec.msgpack.encode(content)
