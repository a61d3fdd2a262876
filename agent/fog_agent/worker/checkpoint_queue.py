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
        self.says: str | None = None
        """Reason for which the disk refuses Saves; None while it takes them."""
        self.retry_at: float | None = None
        self._own: list[Persist] = []
        self._copies: list[Persist] = []
        self._writing: Persist | None = None
        self._since: float | None = None
        self._copy = False
        """It was a copy that the disk refused last."""
        self._copy_next = False
        """A copy has waited for the own Save that ended last."""

    def add(self, persist: Persist) -> None:
        (self._copies if persist.replica else self._own).append(persist)

    def following(self, needed: Callable[[Persist], bool]) -> Persist | None:
        """The Save to be written now; None if one is being written, or none may be. needed: whether it is still to be written."""
        while (self._own or self._copies) and self._writing is None and (queue := self._ready()):
            if needed(persist := queue.pop(0)):
                self._writing, self._copy_next = persist, False
                return persist
            if self._copy:  # it may be the one that was refused
                self.says, self._since, self._copy = None, None, False
        return None

    def take_own(self) -> list[Persist]:
        """The waiting checkpoints of this node's tasks, for a worker that ends."""
        own, self._own = self._own, []
        return own

    def _ready(self) -> list[Persist]:
        free = self.retry_at is None
        if free and self._copy_next and self._copies and all(own.record.task != self._copies[0].record.task for own in self._own):
            return self._copies
        return self._own if self._own and (free or self._copy) else self._copies if free else []

    def ended(self) -> None:
        """The Save is on the disk, or never will be."""
        assert self._writing is not None
        if self._writing.replica or not self._copy:
            self.says, self._since = None, None
        self._copy_next = bool(self._copies) and not self._writing.replica
        self._writing = None

    def refused(self, now: float, why: str) -> None:
        """The disk did not take the Save; it is offered again. why: the text of the OSError."""
        assert self._writing is not None
        self._copy = self._writing.replica
        (self._copies if self._copy else self._own).insert(0, self._writing)
        self._writing, self.says, self.retry_at = None, why, now + RETRY_S
        self._since = now if self._since is None else self._since

    def on_timer(self, now: float) -> None:
        if self.retry_at is not None and now >= self.retry_at:
            self.retry_at = None

    def waits(self, now: float) -> tuple[float, float] | tuple[None, None]:
        """(seconds for which the disk has refused Saves, seconds until it is tried again); (None, None) while it takes them."""
        if self._since is None:
            return None, None
        return now - self._since, max(0.0, (self.retry_at or now) - now)
