"""MQTT packets in a stream of bytes. Pure.

Only the packet that carries bulk is read and written here: a PUBLISH with QoS 0 and without properties. It has no state in a session, and paho
copies its payload several times in each direction. All other packets are cut out whole, for paho.
"""

from __future__ import annotations

from typing import Final

from fog_common.bus.base import Received
from fog_common.errors import WireError

PUBLISH: Final = 0x30
"""First byte of a PUBLISH with QoS 0; its lowest bit is the retain flag."""


def publish_header(topic: str, size_bytes: int, retain: bool, v5: bool) -> bytes:
    """The bytes in front of a payload of this size. v5: MQTT 5 instead of 3.1.1."""
    topic_bytes = topic.encode()
    header, remaining_length = [PUBLISH | retain], 2 + len(topic_bytes) + v5 + size_bytes
    while remaining_length > 127:
        header.append(remaining_length & 127 | 128)
        remaining_length >>= 7
    return bytes((*header, remaining_length, *divmod(len(topic_bytes), 256))) + topic_bytes + bytes(v5)


class PacketReader:
    """Holds as many bytes as have arrived of one packet, whatever length it announces."""

    def __init__(self, v5: bool) -> None:
        self._v5 = v5
        self._partial_header = b""
        """Beginning of a packet that is too short to tell its kind."""
        self._topic_and_retain: tuple[str, bool] | None = None
        """(topic, retain) if the pieces are a payload; None if they are a whole packet."""
        self._chunks: list[memoryview] = []
        self.missing_bytes = 0
        """Bytes that the begun packet lacks; 0 if its length is not known yet."""

    def feed(self, data: bytes) -> list[Received | bytes]:
        """The messages and other packets that these bytes complete, in order. WireError for a length of more than four bytes."""
        view, self._partial_header = memoryview(self._partial_header + data), b""
        packets: list[Received | bytes] = []
        while view:
            if not self.missing_bytes:
                try:
                    view = view[self._parse_header(view) :]
                except IndexError:
                    self._partial_header = bytes(view)
                    break
            chunk, view = view[: self.missing_bytes], view[self.missing_bytes :]
            self._chunks.append(chunk)
            self.missing_bytes -= len(chunk)
            if not self.missing_bytes:
                content, self._chunks = b"".join(self._chunks), []
                packets.append(
                    content
                    if self._topic_and_retain is None
                    else Received(self._topic_and_retain[0], content, self._topic_and_retain[1])
                )
        return packets

    def _parse_header(self, view: memoryview) -> int:
        """Read the head of a packet; returns where its pieces begin. IndexError if the head is not complete."""
        length = 0
        for offset in range(1, 5):
            length |= (view[offset] & 127) << 7 * (offset - 1)
            if view[offset] < 128:
                break
        else:
            raise WireError("the length of an MQTT packet has more than four bytes")
        end, start, self._topic_and_retain = offset + 1 + length, 0, None
        if view[0] & ~1 == PUBLISH and length > 2:
            topic_end = offset + 3 + (view[offset + 1] << 8 | view[offset + 2])
            if offset + 3 < topic_end <= end - self._v5:
                properties_length = view[topic_end + self._v5 - 1]  # under MQTT 5 the length of the properties
                topic = bytes(view[offset + 3 : topic_end])
                if topic.isascii() and not (self._v5 and properties_length):
                    start, self._topic_and_retain = topic_end + self._v5, (topic.decode(), bool(view[0] & 1))
        self.missing_bytes = end - start
        return start
