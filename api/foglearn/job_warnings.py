"""Picks the warnings and notes in a job's status that the user has not seen yet, for code that polls the status."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.states import PREPARING
from fog_common.wire.text import mask_paths_and_numbers


class WarningDeduplicator:
    """Returns each warning once, even if more nodes report it later."""

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def new_in_status(self, status: JobStatus) -> list[str]:
        """Return the status's new warnings.

        They are held back while the job is preparing, because more nodes may still add theirs as they check the job.
        """
        return [] if status.state == PREPARING else self.new_in_lines(status.warnings)

    def new_in_lines(self, lines: Iterable[str]) -> list[str]:
        """Return the lines that have not been seen yet. They have the format of `JobStatus.warnings`."""
        keyed_lines = [(_deduplication_key(line), line) for line in lines]
        new_lines = [line for key, line in keyed_lines if key not in self._seen]
        self._seen.update(key for key, _ in keyed_lines)
        return new_lines


class NoteDeduplicator:
    """Returns each note on the data once. The coordinator adds new ones at the end, so it is enough to count them."""

    def __init__(self) -> None:
        self._seen_count = 0

    def new_in_status(self, status: JobStatus) -> list[str]:
        """Return the status's new notes. Like warnings, they are held back while the job is preparing."""
        return [] if status.state == PREPARING else self.new_in_lines(status.notes or ())

    def new_in_lines(self, lines: Sequence[str]) -> list[str]:
        """Return the lines that have not been seen yet. `lines` are all the job's notes, as in `JobStatus.notes`."""
        new_lines = list(lines[self._seen_count :])
        self._seen_count += len(new_lines)
        return new_lines


def _deduplication_key(line: str) -> str:
    """Reduce a line such as "NODES: TEXT (on NODE; similar on the others)" to its TEXT, without paths and numbers."""
    text = line.partition(": ")[2].partition(" (on ")[0]
    return mask_paths_and_numbers(text)
