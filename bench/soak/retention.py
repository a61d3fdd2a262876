"""The limits on what a fleet keeps on disk. Three are set lower than by default, so that a run reaches them."""

from __future__ import annotations

from typing import Final, NamedTuple

from fog_agent.daemon.node.worker_logs import MAX_LOG_BYTES
from fog_agent.shared.alarm_store import MAX_TABLE_BYTES
from fog_agent.worker.events.disk_queue import MAX_QUEUE_BYTES, SEGMENTS_PER_QUEUE
from fog_coordinator.registry.registry import MAX_TOMBSTONES

KEEP_JOBS: Final = 10
KEEP_VERSIONS: Final = 3
CAPTURE_MB: Final = 1


class Bound(NamedTuple):
    """A part of a state folder that fills up to a limit, and may therefore grow while it is below that."""

    limit: float
    reason: str


BOUNDS: Final = {
    "agent.log MB": Bound(2 * MAX_LOG_BYTES / 1e6, "rotated between two files"),
    "logs MB": Bound(2 * 2 * MAX_LOG_BYTES / 1e6, "rotated between two files for each of the two served models"),
    "alarms MB": Bound(
        3 * MAX_TABLE_BYTES / 1e6, "the limits on evidence, curves and samples, which a run does not reach"
    ),
    "jobs MB": Bound(0.25 * KEEP_JOBS, "keep_jobs, if all kept jobs are of the largest kind"),
    "files MB": Bound(0.06 * KEEP_JOBS, "keep_jobs, if all kept jobs are of the largest kind"),
    "captured MB": Bound(1.25 * CAPTURE_MB, "policy.capture.max_mb, and a quarter for the database's own pages"),
    "events MB": Bound(2 * MAX_QUEUE_BYTES / SEGMENTS_PER_QUEUE / 1e6, "one segment of the queue for each source"),
    "journal.sqlite-wal MB": Bound(4.5, "SQLite's checkpoint after 1000 pages"),
    "tombstones": Bound(MAX_TOMBSTONES + 1, "the removed versions that the coordinator remembers of one model"),
}
"""By quantity. All others must level off."""
