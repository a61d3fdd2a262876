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


def publish_head(topic: str, size_bytes: int, retain: bool, v5: bool) -> bytes:
    """The bytes in front of a payload of this size. v5: MQTT 5 instead of 3.1.1."""
    name = topic.encode()
    head, left = [PUBLISH | retain], 2 + len(name) + v5 + size_bytes
    while left > 127:
        head.append(left & 127 | 128)
        left >>= 7
    return bytes((*head, left, *divmod(len(name), 256))) + name + bytes(v5)


class PacketReader:
    """Holds as many bytes as have arrived of one packet, whatever length it announces."""

    def __init__(self, v5: bool) -> None:
        self._v5 = v5
        self._head = b""
        """Beginning of a packet that is too short to tell its kind."""
        self._message: tuple[str, bool] | None = None
        """(topic, retain) if the pieces are a payload; None if they are a whole packet."""
        self._pieces: list[memoryview] = []
        self.missing = 0
        """Bytes that the begun packet lacks; 0 if its length is not known yet."""

    def feed(self, data: bytes) -> list[Received | bytes]:
        """The messages and other packets that these bytes complete, in order. WireError for a length of more than four bytes."""
        view, self._head = memoryview(self._head + data), b""
        packets: list[Received | bytes] = []
        while view:
            if not self.missing:
                try:
                    view = view[self._begin(view) :]
                except IndexError:
                    self._head = bytes(view)
                    break
            piece, view = view[: self.missing], view[self.missing :]
            self._pieces.append(piece)
            self.missing -= len(piece)
            if not self.missing:
                whole, self._pieces = b"".join(self._pieces), []
                packets.append(whole if self._message is None else Received(self._message[0], whole, self._message[1]))
        return packets

    def _begin(self, view: memoryview) -> int:
        """Read the head of a packet; returns where its pieces begin. IndexError if the head is not complete."""
        length = 0
        for at in range(1, 5):
            length |= (view[at] & 127) << 7 * (at - 1)
            if view[at] < 128:
                break
        else:
            raise WireError("the length of an MQTT packet has more than four bytes")
        end, start, self._message = at + 1 + length, 0, None
        if view[0] & ~1 == PUBLISH and length > 2:
            behind = at + 3 + (view[at + 1] << 8 | view[at + 2])
            if at + 3 < behind <= end - self._v5:
                last = view[behind + self._v5 - 1]  # under MQTT 5 the length of the properties
                topic = bytes(view[at + 3 : behind])
                if topic.isascii() and not (self._v5 and last):
                    start, self._message = behind + self._v5, (topic.decode(), bool(view[0] & 1))
        self.missing = end - start
        return start
