"""The queue of model checks, which a child process of the coordinator runs one at a time. Does no I/O.

A check exports a model version to ONNX, or validates a file that a user has pushed (uploaded) or an export that a node
claims to have made. It stays in the journal until it is done, so it survives a restart.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Final, Literal

import msgspec
from msgspec import Struct

from fog_common.grouping import drop_oldest
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.serving.deployment import Export
from fog_coordinator.state.effects import CheckModel, EffectQueue, JournalRow, StoredRows

RETRY_S: Final = 5.0
"""How long the verdict "unknown" is remembered. A request after that starts a new attempt."""
MAX_REMEMBERED_FAILURES: Final = 100


class CheckOutcome(Struct, frozen=True):
    """The result of a check."""

    check: CheckModel
    verdict: Literal["sound", "broken", "unknown"]
    """"sound" means valid. "unknown" means that this machine lacked a package, disk space or time for the check."""
    export: Export | None = None
    """The export, if any. A valid result of a user's custom module has none."""
    card: ModelCard | None = None
    """The model card, if the file was a pushed training result."""
    reason: str = ""


class CheckQueue:
    """The checks that wait or run, in order, and the reasons of those that have failed lately."""

    def __init__(self, tables: StoredRows, effects: EffectQueue) -> None:
        self._effects = effects
        self._checks: dict[int, CheckModel] = tables["checks"]
        self._failures: dict[tuple[str, int, str], tuple[str, float]] = {}
        """The reason of each failure and when it expires, by the check's subject: (name, version number, file digest).

        Failures are not journalled, because the check may succeed on another installation.
        """
        self._started = False

    def __iter__(self) -> Iterator[CheckModel]:
        return iter(self._checks.values())

    @property
    def running(self) -> CheckModel | None:
        return next(iter(self), None)

    def has(self, check: CheckModel) -> bool:
        return any((other.subject, other.claimed_export) == (check.subject, check.claimed_export) for other in self)

    def recent_failure(self, check: CheckModel) -> str | None:
        """Return why the same check failed recently, or None if it did not."""
        reason, _ = self._failures.get(check.subject, (None, 0.0))
        return reason

    def add(self, check: CheckModel) -> None:
        """Queue a check, unless it is queued already."""
        if self.has(check):
            return
        number = max(self._checks, default=0) + 1
        self._checks[number] = check
        self._effects.write(JournalRow("checks", (number,), msgspec.json.encode(check)))

    def finish(self, now: float, outcome: CheckOutcome) -> None:
        """Remove the running check from the queue, and remember its reason if it failed."""
        number = next(iter(self._checks))
        check = self._checks.pop(number)
        self._started = False
        self._effects.write(JournalRow("checks", (number,), None))
        self._failures.pop(check.subject, None)
        if outcome.verdict != "sound" and (check.claimed_export is None or check.cuts_again):
            # A pushed file has the version number 0 until it has passed.
            may_retry = outcome.verdict == "unknown" and check.number != 0 and not check.cuts_again
            expires_at = now + RETRY_S if may_retry else inf
            self._failures[check.subject] = (outcome.reason, expires_at)
            drop_oldest(self._failures, keep=MAX_REMEMBERED_FAILURES)

    def start_next(self) -> None:
        """Start the first check unless it is running.

        Do not call this while the coordinator is still handling a message or timer, because emitting an effect ends the
        journal's current transaction.
        """
        if self._checks and not self._started:
            self._started = True
            self._effects.emit(next(iter(self)))

    def on_timer(self, now: float) -> None:
        self._failures = {subject: failure for subject, failure in self._failures.items() if now < failure[1]}
