"""Measures a node's link to the MQTT broker, for the heartbeats that its agent sends to the coordinator.

The agent and each of its workers have their own connections. Their statistics are combined here.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from fog_agent.shared.policy import Policy
from fog_agent.shared.traffic_budget import TrafficCounter
from fog_common.bus.base import LinkStats
from fog_common.wire.control.link_report import MAX_ABSENCE_LENGTH, MAX_TRANSFERS, LinkReport, TransferState
from fog_common.wire.text import printable

AGENT_CONNECTION: Final = ""
"""The key of the agent's own connection. A worker's connection has the name of its job."""
RECENT_OUTAGE_S: Final = 3600.0
MIN_REPORTED_DURATION_S: Final = 1.5
"""Shorter transfers are not reported, because they end before anyone could look at them."""


@dataclass(slots=True)
class _TrackedTransfer:
    state: TransferState
    first_seen_at: float
    initial_done_bytes: int
    last_progress_at: float


class TransferTracker:
    """Follows the transfers of one job's worker process, or the agent's own file download.

    The node's agent reports the largest ones in its heartbeats to the coordinator.
    """

    def __init__(self) -> None:
        self._transfers: dict[tuple[str, bool], _TrackedTransfer] = {}
        """The transfers in progress, by peer and by whether this node is the sender."""

    def update(self, now: float, transfers: Iterable[TransferState]) -> None:
        """Record all transfers in progress. One whose size has changed or whose progress has fallen counts as new."""
        previous = self._transfers
        self._transfers = {}
        for state in transfers:
            key = (state.peer, state.sending)
            tracked = previous.get(key)
            if (
                tracked is None
                or state.size_bytes != tracked.state.size_bytes
                or state.done_bytes < tracked.state.done_bytes
            ):
                tracked = _TrackedTransfer(state, now, state.done_bytes, now)
            elif state.done_bytes > tracked.state.done_bytes:
                tracked.state = state
                tracked.last_progress_at = now
            self._transfers[key] = tracked

    def longest_stall_s(self, now: float) -> float:
        """Return the longest time for which a transfer has made no progress."""
        return max((now - tracked.last_progress_at for tracked in self._transfers.values()), default=0.0)

    def states(self, now: float) -> list[TransferState]:
        """Return the transfers that have run long enough to report, each with its estimated remaining time."""
        states = []
        for tracked in self._transfers.values():
            state = tracked.state
            elapsed_s = now - tracked.first_seen_at
            if elapsed_s >= MIN_REPORTED_DURATION_S:
                transferred_bytes = state.done_bytes - tracked.initial_done_bytes
                left_s: float | None = None
                if transferred_bytes:
                    left_s = round(_remaining_bytes(state) * elapsed_s / transferred_bytes, 0)
                states.append(replace(state, left_s=left_s))
        return states


def _remaining_bytes(state: TransferState) -> int:
    return max(0, state.size_bytes - state.done_bytes)


class LinkMonitor:
    """Tracks the node's traffic, bandwidth, outages and transfers for the heartbeat's `LinkReport`."""

    def __init__(self, policy: Policy) -> None:
        """Create a monitor. `policy` has the owner's limits on the node's monthly traffic and on its rate."""
        self.traffic_counter = TrafficCounter(policy.month)
        self.absence_reason = ""
        """Why the node was last offline, or an empty string if it has not been."""
        self._policy = policy
        self._outage_recent_until = 0.0
        """Until when the last outage is reported as recent, or 0 if there is no recent one."""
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
        elif now >= self._outage_recent_until:
            self._outage_recent_until = 0.0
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
        """Return the transfers with the most bytes left, as many as fit into a heartbeat."""
        states = (state for tracker in self._transfer_trackers.values() for state in tracker.states(now))
        return tuple(sorted(states, key=_remaining_bytes, reverse=True)[:MAX_TRANSFERS])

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
            recent_outage_s=agent_stats.outage_s if self._outage_recent_until else None,
            absence=self.absence_reason,
            transfers=transfers,
        )
