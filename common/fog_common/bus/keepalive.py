"""Decides when an MQTT connection sends a ping, and when it counts as dead. This module does no I/O.

MQTT's rule that a ping must be answered in time fails on a slow link, where the ping is queued behind data. So a
backlog that the other end keeps acknowledging also counts as a sign of life. Conversely, TCP packets that stay
unacknowledged end the connection early, because TCP would retry at ever longer intervals and be slow to notice that the
link is back.
"""

from __future__ import annotations

from typing import Final, Literal

from fog_common.bus.tcp_info import TcpInfo

MAX_IDLE_S: Final = 50.0
"""The longest silence, whatever the keepalive interval is.

Some NATs forget a connection after 60 s, and the broker's messages then no longer arrive.
"""
STALLED_READ_S: Final = 4.0
"""The silence in the middle of a message after which a ping tests the link."""
MIN_ACK_TIMEOUT_S: Final = 8.0
MAX_ACK_TIMEOUT_S: Final = 60.0
ACK_TIMEOUT_ROUND_TRIPS: Final = 16
"""The link counts as down after this many round trips without a TCP acknowledgement, within the two bounds above.

TCP has retried about three times by then.
"""
SUSPECT_IDLE_S: Final = 20.0
"""A connection that fails at its first packet after a silence this long may have been forgotten by a NAT."""
NAT_MEMORY_S: Final = 86_400.0
"""How long a shorter NAT timeout is remembered once it has been observed."""

KeepaliveAction = Literal["alive", "ping", "dead"]


class Keepalive:
    """The keepalive timers of one connection.

    It pings after `interval_s` of silence, and gives the broker at least `timeout_s` to answer.
    """

    def __init__(self, now: float, interval_s: float, timeout_s: float) -> None:
        self.interval_s = interval_s
        self._timeout_s = timeout_s
        self.alive_at = now
        """The time of the last sign of life."""
        self.idle_before_s = 0.0
        """How long the connection was silent before the packets that now await an answer, or 0 if there are none."""
        self._received_at = self._sent_at = now
        self._pinged_at: float | None = None
        self._unacked_since: float | None = None
        self._last_sample = TcpInfo()

    def record_received(self, now: float) -> None:
        self._received_at = self.alive_at = now
        self._pinged_at = None
        self.idle_before_s = 0.0

    def record_sent(self, now: float) -> None:
        if not self.idle_before_s:
            self.idle_before_s = now - self.active_at
        self._sent_at = now

    def check(self, now: float, info: TcpInfo | None, receiving: bool) -> KeepaliveAction:
        """Return what to do now.

        After "ping", the caller must send one. `info` holds the kernel's TCP counters, if the system provides them.
        `receiving` means that a message has partly arrived.
        """
        ack_timeout_s = MIN_ACK_TIMEOUT_S
        if info is not None:
            ack_timeout_s = min(MAX_ACK_TIMEOUT_S, max(MIN_ACK_TIMEOUT_S, ACK_TIMEOUT_ROUND_TRIPS * info.rtt_s))
            self._track_acks(now, info)
        if self._unacked_since is not None and now - max(self._unacked_since, self._received_at) >= ack_timeout_s:
            return "dead"
        if self._pinged_at is not None:
            is_slow_link = ack_timeout_s > MIN_ACK_TIMEOUT_S
            timeout_s = max(self._timeout_s, ack_timeout_s if is_slow_link else 0.0)
            return "dead" if now - self._pinged_at >= timeout_s else "alive"
        silence_s = min(self.interval_s, STALLED_READ_S) if receiving else self.interval_s
        if now - self._received_at >= silence_s or now - self._sent_at >= self.interval_s:
            self.record_sent(now)
            self._pinged_at = now
            return "ping"
        return "alive"

    @property
    def quiet_until(self) -> float:
        """Until when `check` has nothing to do, if nothing has been sent or received since its last call."""
        if self._pinged_at is not None or self._unacked_since is not None:
            return 0.0
        return min(self._received_at, self._sent_at) + self.interval_s

    @property
    def active_at(self) -> float:
        return max(self._received_at, self._sent_at)

    def is_answered_since(self, since: float) -> bool:
        return since <= self._sent_at <= self._received_at

    def _track_acks(self, now: float, info: TcpInfo) -> None:
        if info.acked_bytes > self._last_sample.acked_bytes:
            self.alive_at = now
            self._unacked_since = None
            self.idle_before_s = 0.0
            # Restart the ping's timeout only if it is queued behind other data. Acknowledgements alone prove too
            # little, because the kernel of a frozen broker still acknowledges small messages.
            if self._pinged_at is not None and (info.unsent_bytes or self._last_sample.unsent_bytes):
                self._pinged_at = now
        if not info.unacked_packets:
            self._unacked_since = None
        elif self._unacked_since is None:
            self._unacked_since = now
        self._last_sample = info


class NatTimeout:
    """Learns that a NAT on the path forgets silent connections sooner than MAX_IDLE_S, and remembers that for a day."""

    def __init__(self) -> None:
        self._idle_s = MAX_IDLE_S
        self._expires_at = 0.0

    def max_idle_s(self, now: float) -> float:
        return self._idle_s if now < self._expires_at else MAX_IDLE_S

    def record_quick_reconnect(self, now: float, idle_before_s: float) -> None:
        """Record that a connection failed after `idle_before_s` of silence, although the link itself was up.

        The link counts as up if the very next attempt to connect succeeded.
        """
        if idle_before_s >= SUSPECT_IDLE_S:
            self._idle_s = min(self.max_idle_s(now), idle_before_s / 2)
            self._expires_at = now + NAT_MEMORY_S
