"""Faults of the coordinator: what is logged of them, and who pays for them when they come again."""

from __future__ import annotations

import logging
import traceback
from typing import Final

from fog_coordinator.core import Core
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry

log = logging.getLogger(__name__)

MOST_FAULTS: Final = 3
"""Faults while a job was handled that end it."""
LINES: Final = 30
"""Of a traceback in the log, the last ones."""


def culprit(error: BaseException) -> str:
    """The job that was being handled: that of the innermost call that holds one; '' if none does. So no handler has to keep note of it."""
    found = ""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        for name in ("job", "entry"):
            held = frame.f_locals.get(name)
            if isinstance(held, Job | Entry):
                found = held.id if isinstance(held, Job) else held.job.id
    return found


class Blame:
    """note() when a call of the core has raised, settle() once a new core has taken its place."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}
        """place in the code -> faults there"""
        self._jobs: dict[str, int] = {}
        self._senders: dict[str, set[str]] = {}
        """job -> users whose messages hit a fault while it was handled"""
        self._last = ("", "", "")
        """(user, job, text) of the last fault."""

    def note(self, error: Exception, sender: str) -> str:
        """Log the fault, unless its place was logged often; returns its text in one line. sender: of the message, or ''."""
        text = f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
        *_, place = traceback.extract_tb(error.__traceback__)
        where = f"{place.filename}:{place.lineno}"
        count = self._counts[where] = self._counts.get(where, 0) + 1
        self._last = (sender, culprit(error), text)
        if count & (count - 1) == 0:  # 1, 2, 4, 8 …: a flood must not fill the log
            lines = "".join(traceback.format_exception(error)).splitlines()[-LINES:]
            log.error("internal error, reloading the state from the journal sender=%r count=%d\n%s", sender, count, "\n".join(lines))
        return text

    def settle(self, now: float, core: Core) -> None:
        """A message's fault counts against its sender, any other against the job: at MOST_FAULTS the one is not heard for a while, the other ends.

        If the messages of several users hit faults in one job, the job is to blame."""
        (sender, job, text), self._last = self._last, ("", "", "")
        self._senders = {name: users for name, users in self._senders.items() if name in core.book}
        if sender and job:
            self._senders.setdefault(job, set()).add(sender)
        if sender and len(self._senders.get(job, ())) < 2:
            if core.senders.fault(now, sender):
                log.error("ignoring a user for a while, because its messages caused internal errors user=%r", sender)
        elif job:
            self._jobs[job] = self._jobs.get(job, 0) + 1
            if self._jobs[job] >= MOST_FAULTS:
                del self._jobs[job]
                core.fail(now, job, text)
