"""Extends paho's MQTT client to report who ended a connection, send large payloads without copies, and tune its socket.

`PahoClient` overrides private methods of paho, so pyproject.toml caps its version.
"""

from __future__ import annotations

import contextlib
import io
import logging
import socket
import ssl
import time
from collections.abc import Callable
from typing import Any, Final

import paho.mqtt.client as paho
from paho.mqtt.enums import MQTTErrorCode
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from fog_common.bus.base import Received
from fog_common.bus.packets import PacketReader, acknowledged_id, publish_header
from fog_common.errors import WireError

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S: Final = 10.0
"""The timeout for each of the TCP handshake, the TLS handshake and the broker's CONNACK."""
READ_AHEAD_BYTES: Final = 64 * 1024
"""How far one read may go beyond the end of the current packet."""
MAX_READ_BYTES: Final = 1 << 20
TLS_RECORD_BYTES: Final = 16 * 1024
"""The maximum content of one TLS record."""
MAX_WRITE_BUFFERS: Final = 512
"""The maximum number of buffers in one write. Linux allows 1 024."""
_TCP_NOTSENT_LOWAT: Final[int | None] = getattr(socket, "TCP_NOTSENT_LOWAT", None)
_TCP_CORK: Final[int | None] = getattr(socket, "TCP_CORK", None)
_SUCCESS: Final = ReasonCode(PacketTypes.PUBACK)
_NO_PROPERTIES: Final = Properties(PacketTypes.PUBACK)  # type: ignore[no-untyped-call]


class PahoClient(paho.Client):
    """A client in which paho keeps the session but QoS 0 messages bypass it (see `fog_common.bus.packets`).

    Call `read` instead of `loop_read`, and `ping` instead of `loop_misc`.
    """

    closed_by_broker = False
    """Whether the broker closed the connection. paho itself reports only that it is lost."""
    last_error: OSError | WireError | None = None
    tcp_connected = False
    """Whether TCP has connected and the TLS handshake has begun."""
    read_bytes = 0

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._v5 = self.protocol == paho.MQTTv5
        self._reader = PacketReader(self._v5)
        self._paho_input = io.BytesIO()
        """A packet that `read` has already taken from the socket. `_sock_recv` gives it to paho to parse."""
        self._low_water = 1
        """The socket's current SO_RCVLOWAT: how many bytes must have arrived before it polls as readable."""
        self._unsent: list[bytes | bytearray | memoryview] = []
        """The headers and payloads that are still to be written. They are older than any packet queued in paho."""

    @property
    def has_partial_packet(self) -> bool:
        """Whether a packet is still arriving, so that reading should go on without a pause."""
        return self._reader.missing_bytes > 0

    def ping(self) -> None:
        self._send_pingreq()

    def adopt_keepalive(self, seconds: int) -> None:
        """Use the broker's Server Keep Alive, as MQTT 5 demands (3.2.2.3.14).

        paho does this itself from 2.2 on. Version 2.1 has no public way to do it while connected.
        """
        self._keepalive = seconds

    def read(self, on_received: Callable[[Received], None], max_bytes: int = MAX_READ_BYTES) -> bool:
        """Read from the socket once and handle the complete packets. Return whether more bytes may be waiting."""
        read_size = min(self._reader.missing_bytes + READ_AHEAD_BYTES, max_bytes)
        try:
            sock = self.socket()
            if isinstance(sock, ssl.SSLSocket):
                data = _read_tls_records(sock, read_size)
            else:
                data = super()._sock_recv(read_size)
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
            if isinstance(packet, Received):  # a parsed QoS 0 message; any other packet is raw bytes for paho
                on_received(packet)
                continue
            # paho takes longer to parse a PUBACK than to publish the message.
            if (packet_id := acknowledged_id(packet)) is not None and packet_id in self._out_messages:
                self._do_on_publish(packet_id, _SUCCESS, _NO_PROPERTIES)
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
        elif isinstance(self.socket(), ssl.SSLSocket):
            # TLS writes one buffer at a time, so the header and the start of the payload are joined into one record.
            header = publish_header(topic, len(payload), retain, self._v5)
            view = memoryview(payload)
            first_record_payload_bytes = TLS_RECORD_BYTES - len(header)
            self._unsent.append(header + view[:first_record_payload_bytes])
            if remainder := view[first_record_payload_bytes:]:
                self._unsent.append(remainder)
        else:
            self._unsent += publish_header(topic, len(payload), retain, self._v5), payload

    def set_read_low_water(self) -> bool:
        """Let the socket poll as readable only once most of the packet is there. Return whether that is in effect.

        Waking for each TCP segment costs more than reading it. TLS may already have taken one record from the socket,
        so the threshold is lower by that much.
        """
        low_water = max(1, min(self._reader.missing_bytes, MAX_READ_BYTES) - TLS_RECORD_BYTES)
        if low_water != self._low_water and isinstance(sock := self.socket(), socket.socket):
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, low_water)
                self._low_water = low_water
        return self._low_water > 1

    def want_write(self) -> bool:
        return bool(self._unsent) or super().want_write()

    def loop_write(self) -> MQTTErrorCode:
        """Write what is queued.

        TLS writes each record separately and paho each packet, so for several the socket is corked to fill segments.
        """
        sock = self.socket()
        has_several_writes = len(self._out_packet) > 1 or (
            isinstance(sock, ssl.SSLSocket) and any(len(buffer) > TLS_RECORD_BYTES for buffer in self._unsent)
        )
        if _TCP_CORK is None or not isinstance(sock, socket.socket) or not has_several_writes:
            return self._write_unsent()
        _set_cork(sock, _TCP_CORK, True)
        try:
            return self._write_unsent()
        finally:
            _set_cork(sock, _TCP_CORK, False)

    def _write_unsent(self) -> MQTTErrorCode:
        unsent = self._unsent
        sock = self.socket()
        while unsent and sock is not None:
            try:
                if type(sock) is socket.socket:  # noqa: SIM108 - too long for one line
                    sent = sock.sendmsg(unsent[:MAX_WRITE_BUFFERS])
                else:  # a TLS socket has no sendmsg
                    sent = sock.send(unsent[0])  # type: ignore[arg-type]
            except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
                return MQTTErrorCode.MQTT_ERR_SUCCESS
            except OSError as error:
                return self._fail_connection(error)
            while unsent and sent >= len(unsent[0]):
                sent -= len(unsent.pop(0))
            if sent:
                unsent[0] = memoryview(unsent[0])[sent:]
        return super().loop_write() if super().want_write() else MQTTErrorCode.MQTT_ERR_SUCCESS

    def _ssl_wrap_socket(self, tcp_sock: socket.socket) -> ssl.SSLSocket:
        """Give the TLS handshake the full timeout, even if TCP had a short one.

        The broker may be busy with the handshakes of all nodes at once.
        """
        self.tcp_connected = True
        self._connect_timeout = CONNECT_TIMEOUT_S
        return super()._ssl_wrap_socket(tcp_sock)

    def _sock_recv(self, bufsize: int) -> bytes:
        if data := self._paho_input.read(bufsize):
            return data
        raise BlockingIOError

    def _sock_send(self, buf: bytes | bytearray) -> int:
        """Write to the socket, and look for a TLS alert if that fails.

        Under TLS 1.3 a broker refuses a certificate after the handshake, so its alert is still unread when writing the
        CONNECT fails.
        """
        try:
            return super()._sock_send(buf)
        except BlockingIOError:
            raise
        except OSError:
            try:
                super()._sock_recv(1)
            except OSError as error:
                if isinstance(error, ssl.SSLError):
                    self.last_error = error
            raise

    def _fail_connection(self, error: OSError | WireError | None) -> MQTTErrorCode:
        self.last_error = error
        return self._loop_rc_handle(MQTTErrorCode.MQTT_ERR_CONN_LOST)


def _set_cork(sock: socket.socket, option: int, enabled: bool) -> None:
    with contextlib.suppress(OSError):  # a write may have closed the socket
        sock.setsockopt(socket.IPPROTO_TCP, option, enabled)


def _read_tls_records(sock: ssl.SSLSocket, remaining_bytes: int) -> bytes:
    """Read all TLS records that have arrived. `recv` would return only one. Raises BlockingIOError if there is none."""
    records: list[bytes] = []
    try:
        while remaining_bytes and (record := sock.read(min(remaining_bytes, TLS_RECORD_BYTES))):
            records.append(record)
            remaining_bytes -= len(record)
    except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
        if not records:
            raise BlockingIOError from None
    except OSError:
        if not records:  # otherwise the next read finds that the connection has ended
            raise
    return b"".join(records)


def set_no_delay(client: paho.Client, userdata: Any, sock: Any) -> None:
    """Turn off Nagle's algorithm, so that small messages leave at once. This is paho's `on_socket_open` callback."""
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    except OSError as error:
        log.debug("socket option not set: %s", error)


def limit_unsent(sock: Any, size_bytes: int) -> None:
    """Limit the unsent bytes that the kernel holds for a socket."""
    if _TCP_NOTSENT_LOWAT is not None:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size_bytes)


def drain_before_close(client: paho.Client, userdata: Any, sock: Any) -> None:
    """Read the remaining bytes before the socket closes. This is paho's `on_socket_close` callback.

    Unread bytes would turn the close into a reset, and the broker might then miss the DISCONNECT.
    """
    try:
        sock.setblocking(True)
        sock.settimeout(0.2)
        sock.shutdown(socket.SHUT_WR)
        deadline = time.monotonic() + 0.5
        while sock.recv(65536) and time.monotonic() < deadline:
            pass
    except OSError:
        pass
