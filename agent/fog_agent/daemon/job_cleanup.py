"""Decides when the checkpoints and logs that jobs leave on this node's disk are deleted.

It is part of the node's agent, and does no I/O itself: it appends effects, which ask the daemon to do it. A name can be
used again by a later job, so jobs are told apart by their submission times.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from fog_agent.daemon.effects import DeleteJobFiles, Effect, Log, SaveIncarnation
from fog_common.wire.control.messages import DesiredJob

UNASSIGNED_RETENTION_S: Final = 3600.0
"""How long a job must be missing from the coordinator's list of jobs for this node before its files are deleted.
Only the time in which the node is connected counts.
"""
UNKNOWN_TIME: Final = 0.0
"""The submission time of a job whose files were written by an earlier version of the agent, which did not store it."""


class JobFileCleanup:
    """Deletes a job's files when it is removed, when a new job takes its name, or when it has long been unassigned.

    The incarnation outlives the files of a removed job, so that no peer mistakes a new worker for one of the old job.
    """

    def __init__(
        self, incarnations: dict[str, int], submission_times: Mapping[str, float], effects: list[Effect]
    ) -> None:
        """Create the clean-up from what is on disk.

        `incarnations` maps each job to the highest incarnation ever started here. `submission_times` maps each job name
        to the `submitted_at` of the job whose files are here.
        """
        self.incarnations = incarnations
        self._submission_times = dict.fromkeys(incarnations, UNKNOWN_TIME) | dict(submission_times)
        self._effects = effects
        self._unassigned_since: dict[str, float] = {}
        """For each job, the time since which the coordinator has not assigned it to this node."""
        self._unassigned_before_s: dict[str, float] = {}
        """During an outage, how long each job had been unassigned when it began."""
        self._last_connected_at = 0.0
        self._removed_jobs: Mapping[str, float] = {}

    def next_timer(self) -> float | None:
        return min((since + UNASSIGNED_RETENTION_S for since in self._unassigned_since.values()), default=None)

    def on_desired(self, now: float, assigned_jobs: Collection[str], removed: Mapping[str, float]) -> None:
        """Record which jobs the coordinator wants here, from the desired state that it has sent.

        `assigned_jobs` are those that run here, are paused, or may still be taken over by a restarted coordinator.
        `removed` maps the names of the jobs that the coordinator has deleted to their submission times.
        """
        self._unassigned_since = {
            name: self._unassigned_since.get(name, now - self._unassigned_before_s.get(name, 0.0))
            for name in self.incarnations
            if name not in assigned_jobs
        }
        self._unassigned_before_s = {}
        self._last_connected_at = now
        self._removed_jobs = removed

    def on_disconnected(self) -> None:
        """Pause the retention timers. If they began anew, a node with a bad link would never delete anything."""
        for name, since in self._unassigned_since.items():
            self._unassigned_before_s[name] = self._last_connected_at - since
        self._unassigned_since = {}

    def has_started(self, job: DesiredJob) -> bool:
        """Return whether the job has had a worker here, and so has its folder."""
        return self._submission_times.get(job.job) in (UNKNOWN_TIME, job.submitted_at)

    def prepare_worker_start(self, job: DesiredJob, incarnation: int, required: bool) -> None:
        """Store a new worker's incarnation, after deleting the files of any earlier job of the same name.

        With `required`, the worker starts only if the incarnation could be written to disk.
        """
        stored_time = self._submission_times.get(job.job, UNKNOWN_TIME)
        if stored_time not in (UNKNOWN_TIME, job.submitted_at):
            self._delete(job.job, "a new job has its name")
        self.incarnations[job.job] = incarnation
        self._submission_times[job.job] = job.submitted_at
        self._effects.append(SaveIncarnation(job.job, incarnation, job.submitted_at, required))

    def delete_removed(self, running_jobs: Collection[str]) -> None:
        """Delete the files of removed jobs, except for `running_jobs`, whose workers have not exited yet."""
        for name, submitted_at in self._removed_jobs.items():
            if name not in running_jobs and self._submission_times.get(name) in (UNKNOWN_TIME, submitted_at):
                self._delete(name, "it was removed")

    def delete_unassigned(self, now: float, supervised_jobs: Collection[str]) -> None:
        """Delete the files of jobs whose retention has run out, except for `supervised_jobs`, which the agent manages.

        When a job is moved off this node, it stays assigned here until the new node has the checkpoints, so none is
        deleted too early.
        """
        self._last_connected_at = now
        expired_jobs = [name for name, since in self._unassigned_since.items() if now >= since + UNASSIGNED_RETENTION_S]
        for name in expired_jobs:
            del self._unassigned_since[name]
            if name not in supervised_jobs:
                del self.incarnations[name]
                self._delete(name, f"not assigned to this node for {UNASSIGNED_RETENTION_S:.0f} s")

    def _delete(self, name: str, reason: str) -> None:
        self._submission_times.pop(name, None)
        self._effects += [DeleteJobFiles(name), Log(f"forgotten job={name}: {reason}")]
