"""Takes recorded messages apart into plain values, and reassembles them with changed fields and a valid CRC.

Control messages, between agents and the coordinator, are plain msgpack. A job's messages travel as frames of the
transfer protocol. An offer holds a message's body and announces its blobs (such as weights), which follow as chunks.
Probes and acks manage the delivery. A frame names its sender's incarnation, which rises with each restart, and the
view, which rises whenever the job's tasks are placed anew.

The product's structs validate their values, which an attacker would not. So only the order of their fields is read from
them, and a change of the layout needs no change here.
"""

from __future__ import annotations

import zlib
from typing import Any, Final, Self

import msgspec

from fog_common.transfer import frames

HEADER_BYTES: Final = 8
FRAME_TYPES: Final = {"offer": frames.Offer, "probe": frames.StateProbe, "ack": frames.Ack}


def wrap_in_frame(content: bytes) -> bytes:
    """Put a frame header with a valid CRC in front of msgpack content."""
    return bytes((frames.MESSAGE_MAGIC, frames.VERSION, 0, 0)) + zlib.crc32(content).to_bytes(4, "little") + content


class Frame:
    """An offer, probe or ack, with its fields by name as plain values."""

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
        """The decoded message in an offer."""
        return dict(msgspec.msgpack.decode(self.fields["body"]))

    def with_fields(self, **fields: Any) -> Frame:
        """Return a copy with these fields replaced, or raise KeyError for an unknown one.

        A `body` that is not bytes is encoded as msgpack.
        """
        if unknown := fields.keys() - self.fields.keys():
            raise KeyError(f"{self.tag} has no field {unknown}; it has {', '.join(self.fields)}")
        if not isinstance(fields.get("body", b""), bytes):
            fields["body"] = msgspec.msgpack.encode(fields["body"])
        return Frame(self.tag, {**self.fields, **fields})

    def as_tag(self, tag: str, **fields: Any) -> Frame:
        """Return a frame of another type, with the same incarnation and view."""
        return Frame(tag, {"incarnation": self.fields["incarnation"], "view": self.fields["view"], **fields})

    def bytes(self) -> bytes:
        names = FRAME_TYPES[self.tag].__struct_fields__
        return wrap_in_frame(
            msgspec.msgpack.encode([self.tag, *(self.fields[name] for name in names if name in self.fields)])
        )


def rewrite_sender(node: str, payload: bytes, own_frame: Frame | None, sequence: int) -> bytes:
    """Rewrite another node's payload as if `node` had sent it, so that it passes the receiver's check of the sender.

    Args:
        own_frame: A genuine offer of `node`, or None if it has no part in the job.
        sequence: The number of this offer in a separate stream of forged messages.
    """
    if payload[:1] == bytes((frames.CHUNK_MAGIC,)) or payload[0] < 0x80:  # a chunk, or not a msgpack container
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
        if not frame["sender"].startswith("@"):  # a name such as "@host" is no task, and is the same on every node
            fields["sender"] = own_frame["sender"]
    return frame.with_fields(**fields).bytes()


def make_chunk(incarnation: int, number: int, index: int, total: int, content: bytes) -> bytes:
    """Return chunk `index` of `total` for the blob `number`, which an offer of this incarnation has announced."""
    return frames.encode_chunk(
        frames.Chunk(32, incarnation, number, index, total), memoryview(content), zlib.crc32(content)
    )


def decode_message(payload: bytes) -> dict[str, Any]:
    """Decode a control message into plain values."""
    return dict(msgspec.msgpack.decode(payload))


def pack(content: Any) -> bytes:
    return msgspec.msgpack.encode(content)
