"""Faults of the coordinator: what is logged of them, and who pays for them when they come again."""

from __future__ import annotations

import logging
import traceback
from typing import Final

from fog_coordinator.core import Core
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry

log = logging.getLogger(__name__)

MAX_FAULTS_PER_JOB: Final = 3
"""Faults while a job was handled that end it."""
MAX_TRACEBACK_LINES: Final = 30
"""Of a traceback in the log, the last ones."""


def job_from_traceback(error: BaseException) -> str:
    """The job that was being handled: that of the innermost call that holds one; '' if none does. So no handler has to keep note of it."""
    job_id = ""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        for name in ("job", "entry"):
            value = frame.f_locals.get(name)
            if isinstance(value, Job | JobEntry):
                job_id = value.id if isinstance(value, Job) else value.job.id
    return job_id


class FaultTracker:
    """note() when a call of the core has raised, settle() once a new core has taken its place."""

    def __init__(self) -> None:
        self._faults_by_location: dict[str, int] = {}
        """place in the code -> faults there"""
        self._faults_by_job: dict[str, int] = {}
        self._senders_by_job: dict[str, set[str]] = {}
        """job -> users whose messages hit a fault while it was handled"""
        self._last_fault = ("", "", "")
        """(user, job, text) of the last fault."""

    def record_fault(self, error: Exception, sender: str) -> str:
        """Log the fault, unless its place was logged often; returns its text in one line. sender: of the message, or ''."""
        text = f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
        *_, frame = traceback.extract_tb(error.__traceback__)
        location = f"{frame.filename}:{frame.lineno}"
        count = self._faults_by_location[location] = self._faults_by_location.get(location, 0) + 1
        self._last_fault = (sender, job_from_traceback(error), text)
        if count & (count - 1) == 0:  # 1, 2, 4, 8 …: a flood must not fill the log
            lines = "".join(traceback.format_exception(error)).splitlines()[-MAX_TRACEBACK_LINES:]
            log.error(
                "internal error, reloading the state from the journal sender=%r count=%d\n%s",
                sender,
                count,
                "\n".join(lines),
            )
        return text

    def attribute_last_fault(self, now: float, core: Core) -> None:
        """A message's fault counts against its sender, any other against the job: at MAX_FAULTS_PER_JOB the one is not heard for a while, the other ends.

        If the messages of several users hit faults in one job, the job is to blame."""
        (sender, job, text), self._last_fault = self._last_fault, ("", "", "")
        self._senders_by_job = {name: users for name, users in self._senders_by_job.items() if name in core.job_table}
        if sender and job:
            self._senders_by_job.setdefault(job, set()).add(sender)
        if sender and len(self._senders_by_job.get(job, ())) < 2:
            if core.refused_senders.record_fault(now, sender):
                log.error("ignoring a user for a while, because its messages caused internal errors user=%r", sender)
        elif job:
            self._faults_by_job[job] = self._faults_by_job.get(job, 0) + 1
            if self._faults_by_job[job] >= MAX_FAULTS_PER_JOB:
                del self._faults_by_job[job]
                core.fail_job(now, job, text)
