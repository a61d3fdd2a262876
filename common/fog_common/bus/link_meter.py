"""Estimates the bandwidth and round trip of the link to the MQTT broker, from the traffic that flows over it anyway.

A rate can be measured only while the link is the bottleneck. For the uplink that is while bytes wait in the kernel, and
for the downlink while a message is arriving. At other times the throughput is only a lower bound, which can raise an
estimate but not lower it. This module does no I/O: the connection passes in the kernel's TCP counters.
"""

from __future__ import annotations

from typing import Final

from fog_common.bus.base import LinkStats
from fog_common.bus.tcp_info import TcpInfo

AVERAGING_WINDOW_S: Final = 2.0
"""The busy time over which one measurement is averaged."""
MIN_WINDOW_S: Final = 0.02
MIN_SAMPLE_BYTES: Final = 24 * 1024
"""Fewer bytes than this are sent within TCP's first round trips, and say nothing about the rate."""
BURST_BYTES: Final = 128 * 1024
"""If this many bytes were sent between two calls of `sample`, the link counts as busy even if none are waiting now."""


class RateEstimate:
    """A moving average of the rate in one direction. `bytes_per_s` is None until the first measurement."""

    def __init__(self) -> None:
        self.bytes_per_s: float | None = None
        self._bytes = 0
        self._seconds = 0.0

    def record_busy(self, size_bytes: int, seconds: float) -> None:
        """Record an interval in which the link was the bottleneck."""
        self._bytes += size_bytes
        self._seconds += seconds
        if size_bytes and self._seconds >= AVERAGING_WINDOW_S and self._bytes >= MIN_SAMPLE_BYTES:
            self._finish_window()

    def record_idle(self, size_bytes: int, seconds: float) -> None:
        """Record an interval in which the link could have carried more.

        This ends the current measurement, which counts only if it is large enough. The interval itself can only raise
        the estimate.
        """
        if self._bytes >= BURST_BYTES and self._seconds >= MIN_WINDOW_S:
            self._finish_window()
        self.reset_window()
        if self.bytes_per_s is None or size_bytes < MIN_SAMPLE_BYTES:
            return
        expected_bytes = self.bytes_per_s * seconds
        if 0 < expected_bytes < size_bytes:
            self._update_average(size_bytes / seconds)

    def reset_window(self) -> None:
        """Forget an unfinished measurement."""
        self._bytes = 0
        self._seconds = 0.0

    def _finish_window(self) -> None:
        self._update_average(self._bytes / self._seconds)
        self.reset_window()

    def _update_average(self, bytes_per_s: float) -> None:
        self.bytes_per_s = bytes_per_s if self.bytes_per_s is None else (self.bytes_per_s + bytes_per_s) / 2


class LinkMeter:
    """Collects `LinkStats` over all the successive connections of one MQTT client.

    Only the client's network thread calls the methods, but any thread may read `stats`.
    """

    def __init__(self) -> None:
        self.stats = LinkStats()
        self._up_rate = RateEstimate()
        self._down_rate = RateEstimate()
        self._earlier_sent_bytes = self._earlier_received_bytes = 0
        """The bytes, including IP and TCP headers, of the connections that have ended."""
        self._last_sample = TcpInfo()
        self._last_sample_at = 0.0
        self._was_receiving = False
        self._rtt_s: float | None = None
        self._reconnections = 0
        self._current_outage: tuple[float, str] | None = None
        """The start time and the reason of the current outage."""
        self._last_outage = (0.0, "")
        """The duration in seconds and the reason of the last outage that has ended."""

    def sample(self, now: float, info: TcpInfo, receiving: bool) -> None:
        """Record the kernel's counters for the open connection.

        `receiving` means that a message has partly arrived, and is being read as fast as it comes.
        """
        previous = self._last_sample
        seconds = now - self._last_sample_at
        acked = info.acked_bytes - previous.acked_bytes
        received = info.received_bytes - previous.received_bytes
        if previous.unsent_bytes or info.unsent_bytes or acked >= BURST_BYTES:
            # `busy_s` counts the time during which bytes were waiting or in flight.
            self._up_rate.record_busy(acked, info.busy_s - previous.busy_s)
        else:
            self._up_rate.record_idle(acked, seconds)
        if receiving and self._was_receiving:
            self._down_rate.record_busy(received, seconds)
        else:
            self._down_rate.record_idle(received, seconds)
        self._last_sample = info
        self._last_sample_at = now
        self._was_receiving = receiving
        self._rtt_s = info.min_rtt_s or self._rtt_s
        self._update_stats()

    def on_connected(self, now: float) -> None:
        if self._current_outage is not None:
            since, reason = self._current_outage
            self._current_outage = None
            self._last_outage = (now - since, reason)
            self._reconnections += 1
            self._update_stats()

    def on_closed(self) -> None:
        """Add the bytes of a connection that has ended, for whatever reason, to the totals."""
        self._earlier_sent_bytes += self._last_sample.ip_sent_bytes
        self._earlier_received_bytes += self._last_sample.ip_received_bytes
        self._last_sample = TcpInfo()
        self._was_receiving = False
        self._up_rate.reset_window()
        self._down_rate.reset_window()

    def on_connection_lost(self, since: float, reason: str) -> None:
        """Start an outage, because an established connection has failed. `since` is its last sign of life."""
        self._current_outage = (since, reason)

    def _update_stats(self) -> None:
        outage_s, outage_reason = self._last_outage
        self.stats = LinkStats(
            sent_bytes=self._earlier_sent_bytes + self._last_sample.ip_sent_bytes,
            received_bytes=self._earlier_received_bytes + self._last_sample.ip_received_bytes,
            up_bytes_per_s=self._up_rate.bytes_per_s,
            down_bytes_per_s=self._down_rate.bytes_per_s,
            rtt_s=self._rtt_s,
            reconnections=self._reconnections,
            outage_s=outage_s,
            outage_reason=outage_reason,
        )
