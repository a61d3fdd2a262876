"""Picks the warnings of a job that a command has not shown yet."""

from __future__ import annotations

from collections.abc import Iterable

from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.states import PREPARING
from fog_common.wire.text import gist


class NewWarnings:
    """Gives each warning once, although further nodes may report it later."""

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def of(self, status: JobStatus) -> list[str]:
        """Return none during the preflight, whose nodes answer one by one."""
        return [] if status.state == PREPARING else self.among(status.warnings)

    def among(self, lines: Iterable[str]) -> list[str]:
        """Return the new ones of these lines, which are as in `JobStatus.warnings`."""
        found = [(gist(line.partition(": ")[2].partition(" (on ")[0]), line) for line in lines]
        new = [line for kind, line in found if kind not in self._seen]
        self._seen.update(kind for kind, _ in found)
        return new
