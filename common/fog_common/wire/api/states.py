"""The states of jobs and nodes, as the coordinator tracks them. These strings are both displayed and stored."""

from __future__ import annotations

from typing import Final

WAITING: Final = "waiting_nodes"
QUEUED: Final = "queued"
PREPARING: Final = "preparing"
RUNNING: Final = "running"
PAUSED: Final = "paused"
FINISHED: Final = "finished"
FAILED: Final = "failed"
CANCELLED: Final = "cancelled"
PLACED_STATES: Final = (PREPARING, RUNNING)
"""The states in which a job has nodes assigned to it."""
ENDED_STATES: Final = (FINISHED, FAILED, CANCELLED)
JOB_STATES: Final = (WAITING, QUEUED, *PLACED_STATES, PAUSED, *ENDED_STATES)

ONLINE: Final = "online"
OFFLINE: Final = "offline"
UNKNOWN: Final = "unknown"
"""The node has not been heard from since the coordinator started."""
NODE_STATES: Final = (ONLINE, OFFLINE, UNKNOWN)
