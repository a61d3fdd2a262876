"""The audit log: who asked for a change, and who was refused. The last LONGEST entries, each a row of the journal. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from fog_common.wire.api.access_control import AuditEntry
from fog_common.wire.text import printable
from fog_coordinator.state.effects import EffectQueue, Row

LONGEST: Final = 5000
"""Entries; the oldest go."""
TOGETHER_S: Final = 3600.0
"""Refusals of one user and verb within this time are one entry, so that nobody can push the others out by asking often."""
USERS: Final = 1000
"""Users whose last change is remembered."""
WIDEST: Final = 200
"""Characters of a field."""


decode_entry = msgspec.msgpack.Decoder(AuditEntry).decode


class Audit:
    """The entries of the audit log. It also recognises a request that comes a second time."""

    def __init__(self, rows: Iterable[bytes], out: EffectQueue) -> None:
        """rows: of the journal, in any order."""
        self._out = out
        self._entries = {entry.number: entry for entry in sorted(map(decode_entry, rows), key=lambda entry: entry.number)}
        self._next = max(self._entries, default=-1) + 1
        self._refused: dict[tuple[str, str], int] = {}
        """(user, verb) -> number of its last refusal."""
        self._done: dict[str, tuple[str, str, str]] = {}
        """User -> (id, verb, subject) of its last change: fogctl repeats a request that was not answered in time."""

    def last(self, lines: int) -> tuple[AuditEntry, ...]:
        """The newest entries, the oldest of them first."""
        return tuple(self._entries.values())[-lines:]

    def is_done(self, user: str, request: str, verb: str) -> bool:
        """Whether the request with this id was the user's last change."""
        return self._done.get(user, ())[:2] == (request, verb)

    def changed(self, now: float, user: str, request: str, verb: str, what: str) -> None:
        """request: its id. The user's last change is not logged a second time."""
        if self._done.get(user) == (request, verb, what):
            return
        if len(self._done) >= USERS:
            self._done.clear()
        self._done[user] = (request, verb, what)
        self._add(now, user, verb, what, "done")

    def refused(self, now: float, user: str, verb: str, what: str, why: str) -> None:
        user, verb = printable(user, WIDEST), printable(verb, WIDEST)
        before = self._entries.get(self._refused.get((user, verb), -1))
        if before is None or now - before.at >= TOGETHER_S:
            self._add(now, user, verb, what, why)
            self._refused[user, verb] = self._next - 1
            return
        entry = self._entries[before.number] = replace(before, times=before.times + 1)
        if entry.times & (entry.times - 1) == 0:  # 2, 4, 8 …: a flood must not keep the disk busy
            self._write(entry)

    def _add(self, now: float, user: str, verb: str, what: str, outcome: str) -> None:
        user, verb, what, outcome = (printable(text, WIDEST) for text in (user, verb, what, outcome))
        entry = self._entries[self._next] = AuditEntry(self._next, now, user, verb, what, outcome)
        self._next += 1
        if len(self._entries) > LONGEST:
            gone = self._entries.pop(next(iter(self._entries)))
            if self._refused.get((gone.user, gone.verb)) == gone.number:
                del self._refused[gone.user, gone.verb]
        self._write(entry)

    def _write(self, entry: AuditEntry) -> None:
        self._out.write(Row("audit", (entry.number % LONGEST,), msgspec.msgpack.encode(entry)))
