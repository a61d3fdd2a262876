"""The coordinator's audit log, which records who changed something, saw examples or was refused. It does no I/O.

The last MAX_ENTRIES entries are kept, each as a row of the journal. Writes go into the `EffectQueue`, and the caller
carries them out. An entry's `verb` is the request's command, and its subject is what the command acted on.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from fog_common.wire.api.access_control import AuditEntry
from fog_common.wire.text import printable
from fog_coordinator.state.effects import EffectQueue, JournalRow

MAX_ENTRIES: Final = 5000
MERGE_WINDOW_S: Final = 3600.0
"""Refusals of the same user and command within this time share an entry, so that a flood cannot push out the others."""
MAX_SERIES_S: Final = 86_400.0
"""A series of looks or labels gets a new entry after this long, or after a pause of `MERGE_WINDOW_S`."""
MAX_SERIES_PER_USER: Final = 200
"""A user's further series share one entry for each command, so that made-up subjects cannot flood the log."""
MAX_TRACKED_USERS: Final = 1000
"""The number of users whose last change is remembered."""
MAX_FIELD_CHARS: Final = 200


class AuditTrail:
    """The entries of the audit log. It also recognises a request that comes a second time."""

    def __init__(self, rows: Iterable[AuditEntry], effects: EffectQueue) -> None:
        """Load the entries from the journal's rows, which may come in any order."""
        self._effects = effects
        self._entries = {entry.number: entry for entry in sorted(rows, key=lambda entry: entry.number)}
        self._next_number = max(self._entries, default=-1) + 1
        self._last_refusals: dict[tuple[str, str], int] = {}
        """The entry number of the last refusal, by user and command."""
        self._series: dict[tuple[str, str, str, bool], tuple[int, float]] = {}
        """The entry number and the last time of each series, by user, command, subject and whether it was done."""
        self._last_changes: dict[str, tuple[str, str, str]] = {}
        """Each user's last change as (request id, command, subject).

        The command-line client repeats a request that is not answered in time, which must not be logged twice.
        """

    def last_entries(self, lines: int) -> tuple[AuditEntry, ...]:
        """Return the last `lines` entries, oldest first."""
        return tuple(self._entries.values())[-lines:]

    def is_repeat(self, user: str, request_id: str, command: str) -> bool:
        """Whether the request with this id was the user's last change."""
        return self._last_changes.get(user, ())[:2] == (request_id, command)

    def record_change(self, now: float, user: str, request_id: str, command: str, subject: str) -> None:
        """Log a change, unless it repeats the user's last one."""
        if self._last_changes.get(user) == (request_id, command, subject):
            return
        if len(self._last_changes) >= MAX_TRACKED_USERS:
            self._last_changes.clear()
        self._last_changes[user] = (request_id, command, subject)
        self._add(now, user, command, subject, "done")

    def record_refusal(self, now: float, user: str, command: str, subject: str, reason: str) -> None:
        user = printable(user, MAX_FIELD_CHARS)
        command = printable(command, MAX_FIELD_CHARS)
        previous = self._entries.get(self._last_refusals.get((user, command), -1))
        if previous is None or now - previous.at >= MERGE_WINDOW_S:
            self._add(now, user, command, subject, reason)
            self._last_refusals[user, command] = self._next_number - 1
            return
        entry = self._entries[previous.number] = replace(previous, times=previous.times + 1)
        if entry.times & (entry.times - 1) == 0:  # only at powers of two, so that a flood does not keep the disk busy
            self._write(entry)

    def record_series(
        self, now: float, user: str, command: str, subject: str, outcome: str, count: int = 1, is_change: bool = False
    ) -> None:
        """Log something that a user does again and again, such as labelling, by adding `count` to one entry."""
        self._series = {key: series for key, series in self._series.items() if now < series[1] + MERGE_WINDOW_S}
        key = (user, command, subject, outcome == "done")
        if key not in self._series and sum(other[0] == user for other in self._series) >= MAX_SERIES_PER_USER:
            subject = "other models or nodes"
            key = (user, command, subject, outcome == "done")
        number, _ = self._series.get(key, (-1, now))
        previous = self._entries.get(number)
        if previous is None or now >= previous.at + MAX_SERIES_S:
            number = self._next_number
            self._add(now, user, command, subject, outcome, count)
        else:
            entry = self._entries[number] = replace(previous, times=previous.times + count)
            if is_change or entry.times & (entry.times - 1) == 0:
                self._write(entry)
        self._series[key] = (number, now)

    def _add(self, now: float, user: str, command: str, subject: str, outcome: str, times: int = 1) -> None:
        user, command, subject, outcome = (
            printable(text, MAX_FIELD_CHARS) for text in (user, command, subject, outcome)
        )
        entry = AuditEntry(self._next_number, now, user, command, subject, outcome, times)
        self._entries[entry.number] = entry
        self._next_number += 1
        if len(self._entries) > MAX_ENTRIES:
            oldest = self._entries.pop(next(iter(self._entries)))
            if self._last_refusals.get((oldest.user, oldest.verb)) == oldest.number:
                del self._last_refusals[oldest.user, oldest.verb]
        self._write(entry)

    def _write(self, entry: AuditEntry) -> None:
        # The row keys form a ring, so a new entry overwrites the oldest.
        self._effects.write(JournalRow("audit", (entry.number % MAX_ENTRIES,), msgspec.msgpack.encode(entry)))
