"""Decides which checkpoint a worker writes to disk next. This module does no I/O.

The worker writes one checkpoint at a time. There are two queues: one for the checkpoints of its local tasks, and one
for replicas.

- Local checkpoints are written in order, because an older one that was written after a newer one would undo it. For the
  same reason, a replica never overtakes a local checkpoint of the same task.
- While both queues have work, they take turns. A local checkpoint is thus delayed by at most one replica, and replicas
  are still stored when the disk is busy.
- A write that the disk refuses, for example because it is full, is retried every RETRY_S seconds without limit. Until
  the retry no replica is written, and local checkpoints are written only if the refused write was a replica.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from fog_common.runtime.effects import Persist

RETRY_S: Final = 2.0
"""The number of seconds after which a write that the disk refused is retried."""


class CheckpointQueue:
    """The checkpoints and replicas that wait to be written, each as a Persist (a request to write one)."""

    def __init__(self) -> None:
        self.disk_error: str | None = None
        """The reason why the disk refuses checkpoints, or None while it accepts them."""
        self.retry_at: float | None = None
        self._local: list[Persist] = []
        self._replicas: list[Persist] = []
        self._writing: Persist | None = None
        self._failing_since: float | None = None
        self._refused_was_replica = False
        """Whether the last write that the disk refused was a replica."""
        self._replica_goes_next = False
        """Whether a replica was waiting when the last local checkpoint finished, so that it is now its turn."""

    def add(self, persist: Persist) -> None:
        self._queue_for(persist).append(persist)

    def start_next(self, is_needed: Callable[[Persist], bool]) -> Persist | None:
        """Return the checkpoint to write now, or None if a write is in progress or nothing may be written.

        Checkpoints for which `is_needed` returns False are dropped.
        """
        while (self._local or self._replicas) and self._writing is None:
            queue = self._pick_queue()
            if not queue:
                break
            persist = queue.pop(0)
            if is_needed(persist):
                self._writing = persist
                self._replica_goes_next = False
                return persist
            if self._refused_was_replica:  # the dropped one may be that replica, so its error no longer holds
                self.disk_error = None
                self._failing_since = None
                self._refused_was_replica = False
        return None

    def take_local(self) -> list[Persist]:
        """Remove and return the waiting checkpoints of local tasks, for a worker that is shutting down."""
        local, self._local = self._local, []
        return local

    def _queue_for(self, persist: Persist) -> list[Persist]:
        return self._replicas if persist.replica else self._local

    def _pick_queue(self) -> list[Persist]:
        disk_accepts_writes = self.retry_at is None
        if disk_accepts_writes and self._replica_goes_next and self._replicas:
            replica_task = self._replicas[0].record.task
            if all(local.record.task != replica_task for local in self._local):
                return self._replicas
        if self._local and (disk_accepts_writes or self._refused_was_replica):
            return self._local
        return self._replicas if disk_accepts_writes else []

    def on_write_ended(self) -> None:
        """Record that the current write has ended, either on disk or with an error that no retry can fix."""
        assert self._writing is not None
        # A local checkpoint does not clear the error of a refused replica, which still awaits its retry.
        if self._writing.replica or not self._refused_was_replica:
            self.disk_error = None
            self._failing_since = None
        self._replica_goes_next = bool(self._replicas) and not self._writing.replica
        self._writing = None

    def on_write_refused(self, now: float, reason: str) -> None:
        """Put the current checkpoint back at the front of its queue. `reason` is the text of the OSError."""
        assert self._writing is not None
        self._refused_was_replica = self._writing.replica
        self._queue_for(self._writing).insert(0, self._writing)
        self._writing = None
        self.disk_error = reason
        self.retry_at = now + RETRY_S
        if self._failing_since is None:
            self._failing_since = now

    def on_timer(self, now: float) -> None:
        if self.retry_at is not None and now >= self.retry_at:
            self.retry_at = None

    def retry_status(self, now: float) -> tuple[float, float] | tuple[None, None]:
        """Return the seconds since writes began to fail and until the next retry, or (None, None) if they succeed."""
        if self._failing_since is None:
            return None, None
        return now - self._failing_since, max(0.0, (self.retry_at or now) - now)
