"""paho's client with what it does not tell or do by itself: who ended the connection, bulk without copies, and the options of its socket.

`PahoClient` overrides private methods of paho. If they are missing, `client_class` gives `PlainClient`, which works without them.
"""

from __future__ import annotations

import contextlib
import io
import logging
import select
import socket
import ssl
import time
from collections.abc import Callable
from functools import cache
from typing import Any, Final

import paho.mqtt.client as paho
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode

from fog_common.bus.base import Received
from fog_common.bus.packets import PacketReader, publish_header
from fog_common.errors import WireError

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S: Final = 10.0
"""Timeout of TCP, TLS and CONNACK, each."""
READ_AHEAD_BYTES: Final = 64 * 1024
"""Bytes that one read takes beyond the end of the begun packet."""
MAX_READ_BYTES: Final = 1 << 20
TLS_RECORD_BYTES: Final = 16 * 1024
"""Most that one TLS record holds."""
MAX_WRITE_BUFFERS: Final = 512
"""Buffers in one write; Linux takes 1 024."""
_TCP_NOTSENT_LOWAT: Final[int | None] = getattr(socket, "TCP_NOTSENT_LOWAT", None)
_TCP_CORK: Final[int | None] = getattr(socket, "TCP_CORK", None)


class PlainClient(paho.Client):
    """paho reads and writes every packet. It copies payloads several times, and does not report the error that ended a connection."""

    closed_by_broker = False
    """The broker closed the connection; paho reports only that it is lost."""
    last_error: OSError | WireError | None = None
    tcp_connected = False
    """TCP has connected, and the TLS handshake has begun."""
    read_bytes = 0
    """Bytes read so far; 0 if paho reads."""

    @property
    def has_partial_packet(self) -> bool:
        """Whether reading should go on without a pause."""
        if (sock := self.socket()) is None:
            return False
        poll = select.poll()
        poll.register(sock, select.POLLIN)
        return (isinstance(sock, ssl.SSLSocket) and sock.pending() > 0) or bool(poll.poll(0))

    def read(self, on_received: Callable[[Received], None], max_bytes: int = MAX_READ_BYTES) -> bool:
        """Read from the socket; all messages go to `on_message`. True if more bytes may wait."""
        if self.loop_read() == MQTTErrorCode.MQTT_ERR_CONN_LOST:
            self.closed_by_broker = True
        return self.has_partial_packet

    def publish_qos0(self, topic: str, payload: bytes | bytearray, retain: bool) -> None:
        """Queue a message with QoS 0, behind all packets that wait."""
        self.publish(topic, payload, 0, retain)

    def _ssl_wrap_socket(self, tcp_sock: socket.socket) -> ssl.SSLSocket:
        """TCP may have a short timeout, but a broker that is busy with a whole fleet's handshakes gets the full time."""
        self.tcp_connected, self._connect_timeout = True, CONNECT_TIMEOUT_S
        return super()._ssl_wrap_socket(tcp_sock)

    def set_read_low_water(self) -> bool:
        """Before a poll: let the socket count as readable only when most of the begun packet is there. True if it does so now."""
        return False

    def adopt_keepalive(self, seconds: int) -> None:
        """Use the broker's Server Keep Alive, as MQTT 5 demands (3.2.2.3.14). paho does so from 2.2 on; 2.1 has no public way while connected."""
        self._keepalive = seconds


class PahoClient(PlainClient):
    """paho keeps the session; messages with QoS 0 pass it by (fog_common.bus.packets). Call `read` instead of `loop_read`, and `ping` instead of
    `loop_misc`."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._v5 = self.protocol == paho.MQTTv5
        self._reader = PacketReader(self._v5)
        self._paho_input = io.BytesIO()
        self._low_water = 1
        self._unsent: list[bytes | bytearray | memoryview] = []
        """Heads and payloads; they are older than all packets that wait in paho."""

    @property
    def has_partial_packet(self) -> bool:
        return self._reader.missing_bytes > 0

    def ping(self) -> None:
        self._send_pingreq()

    def read(self, on_received: Callable[[Received], None], max_bytes: int = MAX_READ_BYTES) -> bool:
        """Read from the socket once, and handle the complete packets. True if more bytes may wait."""
        read_size = min(self._reader.missing_bytes + READ_AHEAD_BYTES, max_bytes)
        try:
            data = (
                _read_tls_records(sock, read_size)
                if isinstance(sock := self.socket(), ssl.SSLSocket)
                else super()._sock_recv(read_size)
            )
            packets = self._reader.feed(data)
        except BlockingIOError:
            return False
        except (OSError, WireError) as error:
            self._fail_connection(error)
            return False
        if not data:
            self.closed_by_broker = True
            self._fail_connection(None)
        self.read_bytes += len(data)
        for packet in packets:
            if isinstance(packet, Received):
                on_received(packet)
                continue
            self._paho_input = io.BytesIO(packet)
            self.loop_read()
            if self.socket() is None:
                return False
        return len(data) == read_size

    def publish_qos0(self, topic: str, payload: bytes | bytearray, retain: bool) -> None:
        """Queue a message with QoS 0, behind all packets that wait."""
        if super().want_write():
            self.publish(topic, payload, 0, retain)
        elif isinstance(
            self.socket(), ssl.SSLSocket
        ):  # it writes one buffer at a time, so the head is joined with the first record's worth
            header, view = publish_header(topic, len(payload), retain, self._v5), memoryview(payload)
            self._unsent += filter(
                None, (header + view[: TLS_RECORD_BYTES - len(header)], view[TLS_RECORD_BYTES - len(header) :])
            )
        else:
            self._unsent += publish_header(topic, len(payload), retain, self._v5), payload

    def set_read_low_water(self) -> bool:
        """Waking for each segment costs more than reading it. TLS may have taken a record from the socket already, so that is not waited for."""
        low_water = max(1, min(self._reader.missing_bytes, MAX_READ_BYTES) - TLS_RECORD_BYTES)
        if low_water != self._low_water and isinstance(sock := self.socket(), socket.socket):
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, low_water)
                self._low_water = low_water
        return self._low_water > 1

    def want_write(self) -> bool:
        return bool(self._unsent) or super().want_write()

    def loop_write(self) -> MQTTErrorCode:
        """TLS writes each record by itself; corked, they leave in whole segments, which costs both ends less."""
        sock = self.socket()
        if (
            _TCP_CORK is None
            or not isinstance(sock, ssl.SSLSocket)
            or not any(len(each) > TLS_RECORD_BYTES for each in self._unsent)
        ):
            return self._write_unsent()
        _set_cork(sock, _TCP_CORK, True)
        try:
            return self._write_unsent()
        finally:
            _set_cork(sock, _TCP_CORK, False)

    def _write_unsent(self) -> MQTTErrorCode:
        unsent, sock = self._unsent, self.socket()
        while unsent and sock is not None:
            try:
                sent = sock.sendmsg(unsent[:MAX_WRITE_BUFFERS]) if type(sock) is socket.socket else sock.send(unsent[0])  # type: ignore[arg-type]
            except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
                return MQTTErrorCode.MQTT_ERR_SUCCESS
            except OSError as error:
                return self._fail_connection(error)
            while unsent and sent >= len(unsent[0]):
                sent -= len(unsent.pop(0))
            if sent:
                unsent[0] = memoryview(unsent[0])[sent:]
        return super().loop_write() if super().want_write() else MQTTErrorCode.MQTT_ERR_SUCCESS

    def _sock_recv(self, bufsize: int) -> bytes:
        if data := self._paho_input.read(bufsize):
            return data
        raise BlockingIOError

    def _sock_send(self, buf: bytes | bytearray) -> int:
        """Under TLS 1.3 a broker refuses a certificate after the handshake: its alert waits to be read when the CONNECT cannot be written."""
        try:
            return super()._sock_send(buf)
        except BlockingIOError:
            raise
        except OSError:
            try:
                super()._sock_recv(1)
            except OSError as error:
                self.last_error = error if isinstance(error, ssl.SSLError) else self.last_error
            raise

    def _fail_connection(self, error: OSError | WireError | None) -> MQTTErrorCode:
        self.last_error = error
        return self._loop_rc_handle(MQTTErrorCode.MQTT_ERR_CONN_LOST)


@cache
def client_class() -> type[PlainClient]:
    """Return `PahoClient`, or `PlainClient` with a warning if the installed paho lacks a private name that the former needs."""
    probe = paho.Client(CallbackAPIVersion.VERSION2)
    if missing := [
        name for name in ("_sock_recv", "_sock_send", "_loop_rc_handle", "_send_pingreq") if not hasattr(probe, name)
    ]:
        log.warning(
            "this paho-mqtt has no %s, so large messages cost more CPU and thin links fail; install the version in foglearn's constraints.txt",
            missing[0],
        )
        return PlainClient
    return PahoClient


def _set_cork(sock: socket.socket, option: int, enabled: bool) -> None:
    with contextlib.suppress(OSError):  # a write may have closed the socket
        sock.setsockopt(socket.IPPROTO_TCP, option, enabled)


def _read_tls_records(sock: ssl.SSLSocket, remaining_bytes: int) -> bytes:
    """As `recv`, but of all TLS records that have arrived: one `recv` gives one record. BlockingIOError if there is none."""
    records: list[bytes] = []
    try:
        while remaining_bytes and (record := sock.read(min(remaining_bytes, TLS_RECORD_BYTES))):
            records.append(record)
            remaining_bytes -= len(record)
    except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
        if not records:
            raise BlockingIOError from None
    except OSError:
        if not records:  # otherwise the next read meets the end
            raise
    return b"".join(records)


def set_no_delay(client: paho.Client, userdata: Any, sock: Any) -> None:
    """on_socket_open: small messages leave at once."""
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    except OSError as error:
        log.debug("socket option not set: %s", error)


def limit_unsent(sock: Any, size_bytes: int) -> None:
    """Let the kernel hold at most so many bytes that it cannot send yet."""
    if _TCP_NOTSENT_LOWAT is not None:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size_bytes)


def drain_before_close(client: paho.Client, userdata: Any, sock: Any) -> None:
    """on_socket_close: read the remaining bytes, because unread ones would turn the close into a reset, and the broker might miss the DISCONNECT."""
    try:
        sock.setblocking(True)
        sock.settimeout(0.2)
        sock.shutdown(socket.SHUT_WR)
        deadline = time.monotonic() + 0.5
        while sock.recv(65536) and time.monotonic() < deadline:
            pass
    except OSError:
        pass
