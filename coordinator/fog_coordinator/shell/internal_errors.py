"""Logs the coordinator's faults (unexpected exceptions), and isolates the user or job that keeps causing them.

After a fault it is replaced by a new one, which is loaded from the journal.
"""

from __future__ import annotations

import logging
import traceback
from collections import Counter
from typing import Final

from fog_coordinator.core import Core
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry

log = logging.getLogger(__name__)

MAX_FAULTS_PER_JOB: Final = 3
"""A job fails once this many faults have been attributed to it."""
MAX_TRACEBACK_LINES: Final = 30
"""Only this many lines from the end of a traceback are logged."""


def job_from_traceback(error: BaseException) -> str:
    """Return the id of the job that was being handled, or an empty string if there was none.

    It comes from the innermost frame with a local `job` or `entry` (a job's record in the job table), so that no
    handler has to record its current job.
    """
    job_id = ""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        for name in ("job", "entry"):
            value = frame.f_locals.get(name)
            if isinstance(value, Job | JobEntry):
                job_id = value.id if isinstance(value, Job) else value.job.id
    return job_id


class FaultTracker:
    """Counts faults, and attributes each to a sender or a job.

    Call `record_fault` when the core has raised, and `attribute_last_fault` once a new core has replaced it.
    """

    def __init__(self) -> None:
        self._faults_by_location = Counter[str]()
        """The number of faults at each file and line."""
        self._faults_by_job = Counter[str]()
        self._senders_by_job: dict[str, set[str]] = {}
        """For each job, the users whose messages caused a fault while it was being handled."""
        self._last_fault = ("", "", "")
        """(user, job, text) of the last fault."""

    def record_fault(self, error: Exception, sender: str) -> str:
        """Log the fault, unless its location has been logged often, and return its text as one line.

        `sender` is the user whose message was being handled, and is empty if there was no message.
        """
        text = f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
        *_, frame = traceback.extract_tb(error.__traceback__)
        location = f"{frame.filename}:{frame.lineno}"
        self._faults_by_location[location] += 1
        count = self._faults_by_location[location]
        self._last_fault = (sender, job_from_traceback(error), text)
        if count & (count - 1) == 0:  # only at powers of two, so that a flood does not fill the log
            lines = "".join(traceback.format_exception(error)).splitlines()[-MAX_TRACEBACK_LINES:]
            log.error(
                "internal error, reloading the state from the journal sender=%r count=%d\n%s",
                sender,
                count,
                "\n".join(lines),
            )
        return text

    def attribute_last_fault(self, now: float, core: Core) -> None:
        """Count the last fault against the sender of its message, or else against the job.

        If messages of several users cause faults in one job, the job is blamed. After repeated faults a sender is
        quarantined for a while, and a job fails.
        """
        sender, job, text = self._last_fault
        self._last_fault = ("", "", "")
        self._senders_by_job = {name: users for name, users in self._senders_by_job.items() if name in core.job_table}
        if sender and job:
            self._senders_by_job.setdefault(job, set()).add(sender)
        if sender and len(self._senders_by_job.get(job, ())) < 2:
            if core.refused_senders.record_fault(now, sender):
                log.error("ignoring a user for a while, because its messages caused internal errors user=%r", sender)
        elif job:
            self._faults_by_job[job] += 1
            if self._faults_by_job[job] >= MAX_FAULTS_PER_JOB:
                del self._faults_by_job[job]
                core.fail_job(now, job, text)
