"""Reads the kernel's counters for a TCP connection (`struct tcp_info` in linux/tcp.h).

The MQTT client uses them to measure its link to the broker, and to notice early that the link is down.
"""

from __future__ import annotations

import socket
import struct
import sys
from typing import Any, Final, NamedTuple

_FIELDS: Final = struct.Struct("=5xB18xI40xI48xQQIIII16xQ24xQ")
"""The fields that are read.

They are options, unacked, rtt, bytes_acked, bytes_received, segs_out, segs_in, notsent_bytes, min_rtt, busy_time and
bytes_sent. Linux has all of these since 4.19.
"""
_HAS_TIMESTAMPS: Final = 1
_TCP_HEADER_BYTES: Final = 20
_TIMESTAMP_BYTES: Final = 12


class TcpInfo(NamedTuple):
    """A snapshot of a connection's counters. Totals count from the time when it was opened."""

    acked_bytes: int = 0
    """Payload that the other end has acknowledged."""
    received_bytes: int = 0
    unsent_bytes: int = 0
    """Payload that waits in the kernel, because the link or the other end takes no more."""
    unacked_packets: int = 0
    busy_s: float = 0.0
    """The time during which payload was waiting or in flight."""
    rtt_s: float = 0.0
    """The smoothed round trip, which includes the time in queues."""
    min_rtt_s: float = 0.0
    ip_sent_bytes: int = 0
    """The bytes sent, including IP and TCP headers, acknowledgements and retransmissions."""
    ip_received_bytes: int = 0


def tcp_info(sock: Any) -> TcpInfo | None:
    """Return the counters of a connected socket, or None where the system does not give them."""
    if sys.platform != "linux" or not isinstance(sock, socket.socket):
        return None
    try:
        raw = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _FIELDS.size)
    except OSError:
        return None
    if len(raw) < _FIELDS.size:
        return None
    options, unacked, rtt_us, acked, received, packets_out, packets_in, unsent, min_rtt_us, busy_us, sent = (
        _FIELDS.unpack(raw)
    )
    ip_header_bytes = 40 if sock.family == socket.AF_INET6 else 20
    header_bytes = ip_header_bytes + _TCP_HEADER_BYTES + (_TIMESTAMP_BYTES if options & _HAS_TIMESTAMPS else 0)
    return TcpInfo(
        acked_bytes=acked,
        received_bytes=received,
        unsent_bytes=unsent,
        unacked_packets=unacked,
        busy_s=busy_us / 1e6,
        rtt_s=rtt_us / 1e6,
        min_rtt_s=min(min_rtt_us, rtt_us) / 1e6,  # the kernel's minimum is 2**32 - 1 until it has a sample
        ip_sent_bytes=sent + packets_out * header_bytes,
        ip_received_bytes=received + packets_in * header_bytes,
    )
