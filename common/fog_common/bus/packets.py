"""Splits a byte stream into MQTT packets, with a fast path for bulk data. This module does no I/O.

Bulk data, such as model weights, travels in PUBLISH packets with QoS 0 and no MQTT 5 properties. Only these are parsed
and built here, because they involve no session state and the MQTT library paho would copy their payload several times
in each direction. All other packets are passed on unparsed.

Such a packet consists of a byte with type and flags, the remaining length (7 bits a byte, lowest first, with the top
bit set if another byte follows), the topic's length in two bytes, the topic, under MQTT 5 a zero byte for the length of
the properties, and the payload.
"""

from __future__ import annotations

from typing import Final

from fog_common.bus.base import Received
from fog_common.errors import WireError

PUBLISH: Final = 0x30
"""The first byte of a PUBLISH with QoS 0, without the retain flag."""
RETAIN_FLAG: Final = 0x01
PUBACK: Final = 0x40


def publish_header(topic: str, size_bytes: int, retain: bool, v5: bool) -> bytes:
    """Return the bytes that precede a payload of this size. `v5` selects MQTT 5 instead of 3.1.1."""
    topic_bytes = topic.encode()
    properties = b"\x00" if v5 else b""
    header = [PUBLISH | RETAIN_FLAG if retain else PUBLISH]
    remaining_length = 2 + len(topic_bytes) + len(properties) + size_bytes
    while remaining_length > 127:
        header.append(remaining_length & 127 | 128)
        remaining_length >>= 7
    return bytes((*header, remaining_length, *divmod(len(topic_bytes), 256))) + topic_bytes + properties


def acknowledged_id(packet: bytes) -> int | None:
    """Return the packet id if this is a PUBACK that reports success and has no properties, and otherwise None.

    Its third field, the reason code, may be left out. Codes from 0x80 on are refusals.
    """
    is_short_puback = packet[0] == PUBACK and packet[1] in (2, 3, 4) and packet[5:] in (b"", b"\x00")
    return int.from_bytes(packet[2:4], "big") if is_short_puback and packet[4:5] < b"\x80" else None


class PacketReader:
    """An incremental parser of MQTT packets.

    It holds only the bytes that have arrived, whatever length is announced.
    """

    def __init__(self, v5: bool) -> None:
        self._v5 = v5
        self._partial_header = b""
        """The start of a packet whose header is not complete yet."""
        self._topic_and_retain: tuple[str, bool] | None = None
        """The topic and retain flag if `_chunks` holds a bulk payload, or None if it holds a raw packet for paho."""
        self._chunks: list[memoryview] = []
        self.missing_bytes = 0
        """The bytes that the current packet still lacks, or 0 if its length is not known yet."""

    def feed(self, data: bytes) -> list[Received | bytes]:
        """Return the bulk messages and raw packets that these bytes complete, in order.

        Raises WireError if a packet's length field has more than four bytes.
        """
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
                if self._topic_and_retain is None:
                    packets.append(content)
                else:
                    topic, retain = self._topic_and_retain
                    packets.append(Received(topic, content, retain))
        return packets

    def _parse_header(self, view: memoryview) -> int:
        """Parse a packet's header, and return the offset of the bytes to keep.

        That is the start of the payload for a bulk message, and 0 for a packet that paho will parse. Raises IndexError
        if the header is incomplete.
        """
        length = 0
        for offset in range(1, 5):
            length |= (view[offset] & 127) << 7 * (offset - 1)
            if view[offset] < 128:
                break
        else:
            raise WireError("the length of an MQTT packet has more than four bytes")
        end = offset + 1 + length
        start = 0
        self._topic_and_retain = None
        if view[0] & ~RETAIN_FLAG == PUBLISH and length > 2:
            topic_start = offset + 3
            topic_end = topic_start + (view[offset + 1] << 8 | view[offset + 2])
            payload_start = topic_end + 1 if self._v5 else topic_end
            if topic_start < topic_end and payload_start <= end:
                # Under MQTT 5 this byte is the length of the properties. It is read under 3.1.1 too, because that
                # raises IndexError if the topic has not fully arrived.
                last_header_byte = view[payload_start - 1]
                has_properties = self._v5 and last_header_byte != 0
                topic = bytes(view[topic_start:topic_end])
                if topic.isascii() and not has_properties:
                    start = payload_start
                    self._topic_and_retain = (topic.decode(), bool(view[0] & RETAIN_FLAG))
        self.missing_bytes = end - start
        return start
