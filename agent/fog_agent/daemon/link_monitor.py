"""What the connections of the agent and its workers have measured, as one view of the node's link. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from fog_agent.daemon.transfer_progress import TransferWatch, longest
from fog_agent.shared.policy import Policy
from fog_agent.shared.traffic_budget import TrafficCount
from fog_common.bus.base import LinkStats
from fog_common.wire.control.link_report import ABSENCE_LENGTH, LinkReport, TransferState
from fog_common.wire.text import printable

AGENT: Final = ""
"""Names the agent's own connection, where others have the name of their job."""
RECENT_S: Final = 3600.0


class LinkMonitor:
    def __init__(self, policy: Policy) -> None:
        self.count = TrafficCount(policy.month)
        self.absence = ""
        """See LinkReport."""
        self._policy = policy
        self._recent_until: float | None = None
        """Set while the last outage counts as recent."""
        self._stats: dict[str, LinkStats] = {}
        self._watches: dict[str, TransferWatch] = {}
        self._up_bytes_per_s: float | None = None
        self._down_bytes_per_s: float | None = None

    def on_stats(self, now: float, source: str, stats: LinkStats, transfers: Iterable[TransferState]) -> None:
        """Record the present state of a connection. source: a job, or AGENT."""
        last, self._stats[source] = self._stats.get(source, LinkStats()), stats
        self.count.add(max(0, stats.sent_bytes + stats.received_bytes - last.sent_bytes - last.received_bytes))
        if stats.up_bytes_per_s not in (None, last.up_bytes_per_s):
            self._up_bytes_per_s = stats.up_bytes_per_s
        if stats.down_bytes_per_s not in (None, last.down_bytes_per_s):
            self._down_bytes_per_s = stats.down_bytes_per_s
        if source == AGENT and stats.reconnections > last.reconnections:
            self.absence = printable(f"its link to the broker was down for {stats.outage_s:.0f} s ({stats.outage_reason})", ABSENCE_LENGTH)
            self._recent_until = now + RECENT_S
        elif self._recent_until is not None and now >= self._recent_until:
            self._recent_until = None
        self._watches.setdefault(source, TransferWatch()).update(now, transfers)

    def on_worker_ended(self, job: str) -> None:
        """Its bytes stay counted, and the job's next worker begins at 0."""
        self._stats.pop(job, None)
        self._watches.pop(job, None)

    @property
    def bandwidth_bytes_per_s(self) -> float | None:
        """One rate for both directions, as a probe would measure it. None until an upload has filled the link, which is usually slower upwards."""
        up, down = self._up_bytes_per_s, self._down_bytes_per_s
        return 2 / (1 / up + 1 / down) if up and down else up

    def still_s(self, now: float) -> float:
        """Return the longest time for which a transfer has made no progress."""
        return max((watch.still_s(now) for watch in self._watches.values()), default=0.0)

    def transfers(self, now: float) -> tuple[TransferState, ...]:
        return longest(state for watch in self._watches.values() for state in watch.states(now))

    def report(self, metered: bool, transfers: tuple[TransferState, ...] = ()) -> LinkReport | None:
        """None until the agent's connection has been looked at."""
        if (own := self._stats.get(AGENT)) is None:
            return None
        traffic, counted = self.count.traffic, own.sent_bytes > 0  # only Linux counts
        return LinkReport(
            metered=metered,
            day_bytes=traffic.day_bytes if counted else None,
            month_bytes=traffic.month_bytes if counted else None,
            max_month_bytes=self._policy.month.bytes,
            max_bytes_per_s=self._policy.max_bytes_per_s,
            up_bytes_per_s=self._up_bytes_per_s,
            down_bytes_per_s=self._down_bytes_per_s,
            rtt_s=own.rtt_s,
            reconnections=own.reconnections,
            recent_outage_s=None if self._recent_until is None else own.outage_s,
            absence=self.absence,
            transfers=transfers,
        )
