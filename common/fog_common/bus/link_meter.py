"""Measures a link from the traffic that flows over it anyway. Pure.

A rate can only be measured while the link is the bottleneck: upwards while bytes wait in the kernel, and downwards while a message is arriving.
At other times the throughput is only a lower bound, which can raise an estimate but not lower it.
"""

from __future__ import annotations

from typing import Final

from fog_common.bus.base import LinkStats
from fog_common.bus.tcp_info import TcpInfo

SPAN_S: Final = 2.0
"""Busy time over which one rate is averaged."""
MIN_SPAN_S: Final = 0.02
MIN_BYTES: Final = 24 * 1024
"""Fewer bytes leave within TCP's first round trips, and say nothing about the rate."""
BURST_BYTES: Final = 128 * 1024
"""So many bytes between two samples have kept the link busy, even if none waits now."""


class RateEstimate:
    """The rate of one direction in bytes per second; None until it is measured."""

    def __init__(self) -> None:
        self.bytes_per_s: float | None = None
        self._bytes, self._seconds = 0, 0.0

    def busy(self, size_bytes: int, seconds: float) -> None:
        """Record an interval in which the link was the bottleneck."""
        self._bytes += size_bytes
        self._seconds += seconds
        if size_bytes and self._seconds >= SPAN_S and self._bytes >= MIN_BYTES:
            self._conclude()

    def idle(self, size_bytes: int, seconds: float) -> None:
        """Record an interval in which the link could have carried more."""
        if self._bytes >= BURST_BYTES and self._seconds >= MIN_SPAN_S:
            self._conclude()
        self.interrupt()
        if self.bytes_per_s is not None and size_bytes >= MIN_BYTES and size_bytes > self.bytes_per_s * seconds > 0:
            self._average(size_bytes / seconds)

    def interrupt(self) -> None:
        """Forget an unfinished measurement."""
        self._bytes, self._seconds = 0, 0.0

    def _conclude(self) -> None:
        self._average(self._bytes / self._seconds)
        self.interrupt()

    def _average(self, bytes_per_s: float) -> None:
        self.bytes_per_s = bytes_per_s if self.bytes_per_s is None else (self.bytes_per_s + bytes_per_s) / 2


class LinkMeter:
    """Follows all connections of one bus. The bus's thread calls the methods, and any thread may read `stats`."""

    def __init__(self) -> None:
        self.stats = LinkStats()
        self._up, self._down = RateEstimate(), RateEstimate()
        self._sent_before = self._received_before = 0
        """IP bytes of earlier connections."""
        self._last, self._last_at, self._was_receiving = TcpInfo(), 0.0, False
        self._rtt_s: float | None = None
        self._reconnections = 0
        self._lost: tuple[float, str] | None = None
        """(since when, reason) of the present outage."""
        self._outage = (0.0, "")

    def sample(self, now: float, info: TcpInfo, receiving: bool) -> None:
        """Record the counters of the open connection. receiving: a message has partly arrived, and is read as fast as it comes."""
        last, seconds = self._last, now - self._last_at
        acked, received = info.acked_bytes - last.acked_bytes, info.received_bytes - last.received_bytes
        if last.unsent_bytes or info.unsent_bytes or acked >= BURST_BYTES:
            self._up.busy(acked, info.busy_s - last.busy_s)
        else:
            self._up.idle(acked, seconds)
        if receiving and self._was_receiving:
            self._down.busy(received, seconds)
        else:
            self._down.idle(received, seconds)
        self._last, self._last_at, self._was_receiving = info, now, receiving
        self._rtt_s = info.min_rtt_s or self._rtt_s
        self._publish()

    def connected(self, now: float) -> None:
        if self._lost is not None:
            since, reason = self._lost
            self._lost, self._outage = None, (now - since, reason)
            self._reconnections += 1
            self._publish()

    def closed(self) -> None:
        """The connection has ended, for whatever reason."""
        self._sent_before += self._last.ip_sent_bytes
        self._received_before += self._last.ip_received_bytes
        self._last, self._was_receiving = TcpInfo(), False
        self._up.interrupt()
        self._down.interrupt()

    def lost(self, since: float, reason: str) -> None:
        """A connection that stood has failed. since: its last sign of life."""
        self._lost = (since, reason)

    def _publish(self) -> None:
        self.stats = LinkStats(
            sent_bytes=self._sent_before + self._last.ip_sent_bytes,
            received_bytes=self._received_before + self._last.ip_received_bytes,
            up_bytes_per_s=self._up.bytes_per_s,
            down_bytes_per_s=self._down.bytes_per_s,
            rtt_s=self._rtt_s,
            reconnections=self._reconnections,
            outage_s=self._outage[0],
            outage_reason=self._outage[1],
        )
