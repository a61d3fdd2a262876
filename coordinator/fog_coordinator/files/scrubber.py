"""Checks of the coordinator's files against their digests while they are sent, so that damage is blamed on the right disk. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.files.check import DigestCheck
from fog_common.files.store import FileStore

BYTES_PER_S: Final = 100_000_000
"""Mean rate at which one file is read again and again, at most."""
LEAST_PAUSE_S: Final = 1.0


class Scrubber:
    def __init__(self, store: FileStore) -> None:
        self._store = store
        self.damaged: set[str] = set()
        self._checks: dict[str, DigestCheck] = {}
        self._again_at: dict[str, float] = {}
        self._now = 0.0

    def look_at(self, now: float, digest: str) -> None:
        """Begin a check, unless the last one is recent. That of a small file ends at once."""
        if digest not in self._checks and now >= self._again_at.get(digest, now):
            self._checks[digest] = DigestCheck(self._store, digest)
            self._step(now, digest)

    def forget(self, digest: str) -> None:
        """The file was deleted or replaced."""
        self.damaged.discard(digest)
        self._checks.pop(digest, None)
        self._again_at.pop(digest, None)

    def next_timer(self) -> float | None:
        return self._now if self._checks else None

    def on_timer(self, now: float) -> None:
        if self._checks:
            self._step(now, next(iter(self._checks)))

    def _step(self, now: float, digest: str) -> None:
        self._now, check = now, self._checks[digest]
        if (matches := check.step()) is not None:
            self.forget(digest)
            self._again_at[digest] = now + max(LEAST_PAUSE_S, check.read_bytes / BYTES_PER_S)
            if not matches:
                self.damaged.add(digest)
