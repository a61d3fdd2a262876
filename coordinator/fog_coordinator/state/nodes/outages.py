"""What the outages of a node's link have shown: how long they last, and whether the time between them is of any use. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct, field

from fog_common.wire.control.link_report import LinkReport
from fog_common.wire.control.messages import WorkerState

MAX_STALLED_CONNECTIONS: Final = 3
"""Connections in a row without progress, after which the node is no longer worth a long wait."""


class OutageTracker(Struct):
    node_at_fault: bool = field(default=False, name="own")
    """The coordinator had its broker throughout the last outage, so the node's link was at fault."""
    stalled_connections: int = field(default=0, name="fruitless")
    _reconnections: int = 0
    _progress: object = None

    def on_report(self, now: float, link: LinkReport, listening_since: float) -> None:
        """listening_since: the time of the coordinator's last connection to the broker."""
        if link.reconnections != self._reconnections:
            self._reconnections, self.node_at_fault = (
                link.reconnections,
                now - (link.recent_outage_s or 0.0) > listening_since,
            )

    def on_offline(self, link: LinkReport, workers: Iterable[WorkerState]) -> None:
        """Compare the node's last report with that before its previous outage. A task that computes shows no progress, but makes some."""
        tasks = [task for worker in workers for task in worker.tasks]
        progress = [task.round for task in tasks], [transfer.done_bytes for transfer in link.transfers]
        is_computing = not link.transfers and any(task.busy for task in tasks)
        self.stalled_connections = (
            self.stalled_connections + 1 if progress == self._progress and not is_computing else 0
        )
        self._progress = progress
