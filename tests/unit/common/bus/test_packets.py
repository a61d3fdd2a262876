"""MQTT packets in a stream of bytes, and the client that reads and writes bulk by itself."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import suppress

import paho.mqtt.client as paho
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_common.bus.base import Received
from fog_common.bus.packets import PacketReader, acknowledged_id, publish_header
from fog_common.bus.paho_client import PahoClient
from fog_common.errors import WireError

Wired = tuple[PahoClient, socket.socket]


@pytest.fixture(params=[paho.MQTTv311, paho.MQTTv5])
def wired(request: pytest.FixtureRequest) -> Iterator[Wired]:
    """A client, and the broker's end of its socket."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        client = PahoClient(paho.CallbackAPIVersion.VERSION2, protocol=request.param)
        client.on_socket_register_write = lambda *_: None
        client._sock = ours
        yield client, theirs


def written(client: PahoClient, broker: socket.socket) -> bytes:
    data = b""
    while client.want_write():
        client.loop_write()
        data += broker.recv(1 << 22)
    return data


@pytest.mark.parametrize("size", [0, 121, 122, 123, 16_378, 16_379, 3 << 20])
def test_a_message_is_written_as_paho_writes_it(wired: Wired, size: int):
    wired[0].publish("a/b", b"x" * size, 0, size % 2 == 0)
    expected = written(*wired)
    wired[0].publish_qos0("a/b", b"x" * size, size % 2 == 0)
    assert written(*wired) == expected


def test_pahos_packets_keep_their_order_and_never_split_a_message(wired: Wired):
    client, long = wired[0], bytes(range(256)) * 8192
    client.publish_qos0("a", long, False)
    client.loop_write()
    assert client.want_write()
    client._send_pingreq()
    client.publish_qos0("b", b"", False)
    assert PacketReader(client.protocol == paho.MQTTv5).feed(written(*wired)) == [
        Received("a", long),
        b"\xc0\0",
        Received("b", b""),
    ]


def test_one_read_takes_many_messages(wired: Wired):
    (client, broker), got = wired, list[Received]()
    broker.sendall((publish_header("a", 1, False, client.protocol == paho.MQTTv5) + b"x") * 100)
    client.read(got.append)
    assert got == [Received("a", b"x")] * 100
    assert client.read_bytes == 100 * (len(publish_header("a", 1, False, client.protocol == paho.MQTTv5)) + 1)


def test_an_endless_length_ends_the_connection(wired: Wired):
    client, broker = wired
    broker.sendall(b"\x30\xff\xff\xff\xff\x01")
    client.read(lambda _: pytest.fail("not a message"))
    assert client.socket() is None and isinstance(client.last_error, WireError)


@pytest.mark.parametrize("step", [1, 2, 3, 7, 1000])
def test_packets_other_than_plain_messages_stay_intact_wherever_the_stream_is_cut(step: int):
    qos_1, properties, not_utf8, long_topic, no_topic = (
        b"2\6\0\1a\0\1\0",
        b"0\6\0\1a\2\1\1",
        b"0\4\0\1\xff\0",
        b"0\3\0\5a",
        b"0\3\0\0\0",
    )
    others = [qos_1, properties, not_utf8, long_topic, no_topic, b"0\0", b"\xd0\0"]
    data = publish_header("a/b", 200, True, True) + bytes(200) + b"".join(others) + publish_header("c", 0, False, True)
    reader = PacketReader(v5=True)
    packets = [packet for at in range(0, len(data), step) for packet in reader.feed(data[at : at + step])]
    assert packets == [Received("a/b", bytes(200), True), *others, Received("c", b"")]


@pytest.mark.thorough
@given(st.lists(st.sampled_from(b"01\0\1\2\4\x80a"), max_size=40).map(bytes), st.booleans())
def test_arbitrary_bytes_parse_the_same_at_once_and_byte_by_byte(data: bytes, v5: bool):
    reader = PacketReader(v5)
    with suppress(WireError):
        assert PacketReader(v5).feed(data) == [packet for byte in data for packet in reader.feed(bytes([byte]))]


@pytest.mark.parametrize(
    ("packet", "packet_id"),
    [
        ("40 02 0102", 258),
        ("40 03 0102 10", 258),  # no subscriber
        ("40 04 0102 00 00", 258),
        ("40 03 0102 87", None),  # not authorised
        ("40 08 0102 00 04 1f000161", None),  # with a reason string
        ("40 01 01", None),
        ("b0 02 0102", None),  # UNSUBACK
        ("d0 00", None),  # PINGRESP
    ],
)
def test_only_a_plain_successful_puback_bypasses_paho(packet: str, packet_id: int | None) -> None:
    assert acknowledged_id(bytes.fromhex(packet)) == packet_id
