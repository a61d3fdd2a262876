"""Measures a node's link to the MQTT broker, for the heartbeats that its agent sends to the coordinator.

The agent and each of its workers have their own connections. Their statistics are combined here. A transfer is one
large message or file that travels in chunks.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from fog_agent.daemon.transfer_progress import TransferTracker, largest_remaining
from fog_agent.shared.policy import Policy
from fog_agent.shared.traffic_budget import TrafficCounter
from fog_common.bus.base import LinkStats
from fog_common.wire.control.link_report import MAX_ABSENCE_LENGTH, LinkReport, TransferState
from fog_common.wire.text import printable

AGENT_CONNECTION: Final = ""
"""The key of the agent's own connection. A worker's connection has the name of its job."""
RECENT_OUTAGE_S: Final = 3600.0


class LinkMonitor:
    """Tracks the node's traffic, bandwidth, outages and transfers for the heartbeat's `LinkReport`."""

    def __init__(self, policy: Policy) -> None:
        """Create a monitor. `policy` has the owner's limits on the node's monthly traffic and on its rate."""
        self.traffic_counter = TrafficCounter(policy.month)
        self.absence_reason = ""
        """Why the node was last offline, or an empty string if it has not been."""
        self._policy = policy
        self._outage_recent_until: float | None = None
        """Until when the last outage is reported as recent, or None if there is no recent one."""
        self._stats: dict[str, LinkStats] = {}
        self._transfer_trackers: dict[str, TransferTracker] = {}
        self._up_bytes_per_s: float | None = None
        self._down_bytes_per_s: float | None = None

    def on_stats(self, now: float, source: str, stats: LinkStats, transfers: Iterable[TransferState]) -> None:
        """Record the current statistics of a connection. `source` is a job's name or `AGENT_CONNECTION`."""
        previous = self._stats.get(source, LinkStats())
        self._stats[source] = stats
        new_bytes = stats.sent_bytes + stats.received_bytes - previous.sent_bytes - previous.received_bytes
        self.traffic_counter.add(max(0, new_bytes))
        # Take a rate only if it is a new measurement, so that one connection's old value cannot replace another's newer
        # one.
        if stats.up_bytes_per_s not in (None, previous.up_bytes_per_s):
            self._up_bytes_per_s = stats.up_bytes_per_s
        if stats.down_bytes_per_s not in (None, previous.down_bytes_per_s):
            self._down_bytes_per_s = stats.down_bytes_per_s
        if source == AGENT_CONNECTION and stats.reconnections > previous.reconnections:
            self.absence_reason = printable(
                f"its link to the broker was down for {stats.outage_s:.0f} s ({stats.outage_reason})",
                MAX_ABSENCE_LENGTH,
            )
            self._outage_recent_until = now + RECENT_OUTAGE_S
        elif self._outage_recent_until is not None and now >= self._outage_recent_until:
            self._outage_recent_until = None
        self._transfer_trackers.setdefault(source, TransferTracker()).update(now, transfers)

    def on_worker_ended(self, job: str) -> None:
        """Forget a worker's connection. Its bytes stay counted, and the job's next worker counts from 0."""
        self._stats.pop(job, None)
        self._transfer_trackers.pop(job, None)

    @property
    def bandwidth_bytes_per_s(self) -> float | None:
        """The harmonic mean of the upload and download rates, which is what a message echoed by the broker would show.

        It is None until an upload has saturated the link, because uploads are usually the slower direction.
        """
        up, down = self._up_bytes_per_s, self._down_bytes_per_s
        return 2 / (1 / up + 1 / down) if up and down else up

    def longest_stall_s(self, now: float) -> float:
        """Return the longest time for which a transfer has made no progress."""
        return max((tracker.longest_stall_s(now) for tracker in self._transfer_trackers.values()), default=0.0)

    def transfers(self, now: float) -> tuple[TransferState, ...]:
        return largest_remaining(state for tracker in self._transfer_trackers.values() for state in tracker.states(now))

    def report(self, metered: bool, transfers: tuple[TransferState, ...] = ()) -> LinkReport | None:
        """Return the report for a heartbeat, or None before the first statistics of the agent's connection.

        `metered` says whether the link is paid by the byte.
        """
        if (agent_stats := self._stats.get(AGENT_CONNECTION)) is None:
            return None
        traffic = self.traffic_counter.traffic
        has_byte_counts = agent_stats.sent_bytes > 0  # only Linux counts a connection's bytes
        return LinkReport(
            metered=metered,
            day_bytes=traffic.day_bytes if has_byte_counts else None,
            month_bytes=traffic.month_bytes if has_byte_counts else None,
            max_month_bytes=self._policy.month.bytes,
            max_bytes_per_s=self._policy.max_bytes_per_s,
            up_bytes_per_s=self._up_bytes_per_s,
            down_bytes_per_s=self._down_bytes_per_s,
            rtt_s=agent_stats.rtt_s,
            reconnections=agent_stats.reconnections,
            recent_outage_s=None if self._outage_recent_until is None else agent_stats.outage_s,
            absence=self.absence_reason,
            transfers=transfers,
        )
