"""Saves of a worker on their way to the disk, one at a time. Pure.

A task's own Saves are written in order: an older one written after a newer one would undo it, and so no copy overtakes one of its task.
Copies for other nodes have a queue of their own. While both queues wait they take turns: neighbours delay an own Save by one copy at most,
and a busy disk still keeps copies.

What a full disk refuses is tried again after RETRY_S, for ever;
meanwhile no copy is written, and an own Save only if it was a copy that was refused.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from fog_common.runtime.effects import Persist

RETRY_S: Final = 2.0
"""Seconds until a Save that the disk refused (full) is tried again."""


class CheckpointQueue:
    def __init__(self) -> None:
        self.disk_error: str | None = None
        """Reason for which the disk refuses Saves; None while it takes them."""
        self.retry_at: float | None = None
        self._local: list[Persist] = []
        self._replicas: list[Persist] = []
        self._writing: Persist | None = None
        self._failing_since: float | None = None
        self._refused_was_replica = False
        """It was a copy that the disk refused last."""
        self._replica_goes_next = False
        """A copy has waited for the own Save that ended last."""

    def add(self, persist: Persist) -> None:
        (self._replicas if persist.replica else self._local).append(persist)

    def start_next(self, is_needed: Callable[[Persist], bool]) -> Persist | None:
        """The Save to be written now; None if one is being written, or none may be. needed: whether it is still to be written."""
        while (self._local or self._replicas) and self._writing is None and (queue := self._pick_queue()):
            if is_needed(persist := queue.pop(0)):
                self._writing, self._replica_goes_next = persist, False
                return persist
            if self._refused_was_replica:  # it may be the one that was refused
                self.disk_error, self._failing_since, self._refused_was_replica = None, None, False
        return None

    def take_local(self) -> list[Persist]:
        """The waiting checkpoints of this node's tasks, for a worker that ends."""
        local, self._local = self._local, []
        return local

    def _pick_queue(self) -> list[Persist]:
        disk_accepts_writes = self.retry_at is None
        if (
            disk_accepts_writes
            and self._replica_goes_next
            and self._replicas
            and all(local.record.task != self._replicas[0].record.task for local in self._local)
        ):
            return self._replicas
        return (
            self._local
            if self._local and (disk_accepts_writes or self._refused_was_replica)
            else self._replicas
            if disk_accepts_writes
            else []
        )

    def on_write_ended(self) -> None:
        """The Save is on the disk, or never will be."""
        assert self._writing is not None
        if self._writing.replica or not self._refused_was_replica:
            self.disk_error, self._failing_since = None, None
        self._replica_goes_next = bool(self._replicas) and not self._writing.replica
        self._writing = None

    def on_write_refused(self, now: float, reason: str) -> None:
        """The disk did not take the Save; it is offered again. why: the text of the OSError."""
        assert self._writing is not None
        self._refused_was_replica = self._writing.replica
        (self._replicas if self._refused_was_replica else self._local).insert(0, self._writing)
        self._writing, self.disk_error, self.retry_at = None, reason, now + RETRY_S
        self._failing_since = now if self._failing_since is None else self._failing_since

    def on_timer(self, now: float) -> None:
        if self.retry_at is not None and now >= self.retry_at:
            self.retry_at = None

    def retry_status(self, now: float) -> tuple[float, float] | tuple[None, None]:
        """(seconds for which the disk has refused Saves, seconds until it is tried again); (None, None) while it takes them."""
        if self._failing_since is None:
            return None, None
        return now - self._failing_since, max(0.0, (self.retry_at or now) - now)
