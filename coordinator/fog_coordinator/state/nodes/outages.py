"""Tracks the outages of a node's link to the broker, so that the coordinator can tell whether to wait for the node."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from fog_common.wire.control.link_report import LinkReport
from fog_common.wire.control.messages import WorkerState

MAX_STALLED_CONNECTIONS: Final = 3
"""After this many consecutive connections without progress, a node is no longer worth a long wait."""
MAX_REMEMBERED_OUTAGES: Final = 10


class OutageTracker(Struct):
    """Whose fault a node's last outage was, and whether the node makes progress between its outages."""

    node_at_fault: bool = False
    """Whether the coordinator was connected throughout the last outage, so that the node's link was at fault."""
    stalled_connections: int = 0
    _reconnections: int = 0
    _ended_at: tuple[float, ...] = ()
    """When the last outages ended for which the node's link was at fault."""
    _progress: object = None
    """The rounds of the node's tasks and the bytes of its transfers when it last went offline."""

    def on_report(self, now: float, link: LinkReport, listening_since: float) -> None:
        """Handle a heartbeat's link report. `listening_since` is when the coordinator last connected to the broker."""
        if link.reconnections != self._reconnections:
            has_reconnected = link.reconnections > self._reconnections  # the count falls if the agent restarts
            self._reconnections = link.reconnections
            # The outage has just ended, so it began about `recent_outage_s` ago.
            self.node_at_fault = now - (link.recent_outage_s or 0.0) > listening_since
            if has_reconnected and self.node_at_fault and link.recent_outage_s is not None:
                self._ended_at = (*self._ended_at, now)[-MAX_REMEMBERED_OUTAGES:]

    def count_in_last_hour(self, now: float) -> int:
        return sum(now - ended_at < 3600.0 for ended_at in self._ended_at)

    def on_offline(self, link: LinkReport, workers: Iterable[WorkerState]) -> None:
        """Count the connection as stalled if the node's last report equals that before its previous outage.

        A task that is computing counts as progress, although its report does not change.
        """
        tasks = [task for worker in workers for task in worker.tasks]
        progress = [task.round for task in tasks], [transfer.done_bytes for transfer in link.transfers]
        is_computing = not link.transfers and any(task.busy for task in tasks)
        if progress == self._progress and not is_computing:
            self.stalled_connections += 1
        else:
            self.stalled_connections = 0
        self._progress = progress
