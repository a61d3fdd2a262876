"""The files that jobs leave on this node's disk, and when they are deleted. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from fog_agent.daemon.effects import DeleteJobFiles, Effect, Log, SaveIncarnation
from fog_common.wire.control.messages import DesiredJob

UNASSIGNED_RETENTION_S: Final = 3600.0
"""Seconds on one connection without a Desired that names a job, after which its remains on the disk are removed."""


class JobFileCleanup:
    """A name's incarnation outlives the files of a removed job, so that no peer mistakes a new worker for one of that job."""

    def __init__(
        self, incarnations: dict[str, int], submission_times: Mapping[str, float], effects: list[Effect]
    ) -> None:
        """incarnations: job -> highest incarnation ever started here. submitted: job -> `submitted_at` of the one whose files are here."""
        self.incarnations = incarnations
        self._submission_times = dict.fromkeys(incarnations, 0.0) | dict(
            submission_times
        )  # 0: unknown, written by an earlier version
        self._effects = effects
        self._unassigned_since: dict[str, float] = {}
        """Job -> time since which no Desired names it."""
        self._removed_jobs: Mapping[str, float] = {}

    def next_timer(self) -> float | None:
        return min((since + UNASSIGNED_RETENTION_S for since in self._unassigned_since.values()), default=None)

    def on_desired(self, now: float, assigned_jobs: Collection[str], removed: Mapping[str, float]) -> None:
        """named: jobs that run here, are paused, or may still be adopted. removed: as in Desired."""
        self._unassigned_since = {
            name: self._unassigned_since.get(name, now) for name in self.incarnations if name not in assigned_jobs
        }
        self._removed_jobs = removed

    def on_disconnected(self) -> None:
        """Time without the broker does not count."""
        self._unassigned_since = {}

    def prepare_worker_start(self, job: DesiredJob, incarnation: int, required: bool) -> None:
        """A worker is about to start; it must not find the Saves of another job of this name. needed: as in SaveIncarnation."""
        if self._submission_times.get(job.job, 0.0) not in (0.0, job.submitted_at):
            self._delete(job.job, "a new job has its name")
        self.incarnations[job.job], self._submission_times[job.job] = incarnation, job.submitted_at
        self._effects.append(SaveIncarnation(job.job, incarnation, job.submitted_at, required))

    def delete_removed(self, running_jobs: Collection[str]) -> None:
        """running: jobs whose worker has not ended yet."""
        for name, submitted_at in self._removed_jobs.items():
            if name not in running_jobs and self._submission_times.get(name) in (0.0, submitted_at):
                self._delete(name, "it was removed")

    def delete_unassigned(self, now: float, supervised_jobs: Collection[str]) -> None:
        """present: jobs with a slot. A Desired names a drained node until its successor has its Saves."""
        for name in [name for name, since in self._unassigned_since.items() if now >= since + UNASSIGNED_RETENTION_S]:
            del self._unassigned_since[name]
            if name not in supervised_jobs:
                del self.incarnations[name]
                self._delete(name, f"not assigned to this node for {UNASSIGNED_RETENTION_S:.0f} s")

    def _delete(self, name: str, reason: str) -> None:
        self._submission_times.pop(name, None)
        self._effects += [DeleteJobFiles(name), Log(f"forgotten job={name}: {reason}")]
