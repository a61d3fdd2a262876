"""Decides what a node's agent stores about the jobs assigned to it, so that it can resume them after a restart.

An assignment is stored as a *table*: the `DesiredJob` that the coordinator last sent, with the job's spec and the
placement of its tasks on nodes. A table is written only when it changes in substance, because many nodes run on SD
cards. A serving job's new table replaces the stored one only when its model is on disk, so a power cut during a
download leaves the node with a version that it can serve.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_agent.daemon.effects import Effect, StoreJobEnds, StoreTable
from fog_common.wire.control.messages import Desired, DesiredJob
from fog_common.wire.control.retained_jobs import MAX_JOB_ENDS, JobEnd, RetainedJob
from fog_common.wire.security.revoked_operators import RevokedOperators
from fog_common.wire.serving.deployment import Release
from fog_common.wire.serving.devices import DeviceTable

WRITE_RETRY_S: Final = 30.0


class StoredAssignments(Struct, frozen=True):
    """What a starting agent finds on disk: tables, records of ended jobs, and the highest coordinator term.

    The term is a number that rises with each start or takeover of a coordinator.
    """

    tables: tuple[DesiredJob, ...] = ()
    job_ends: tuple[JobEnd, ...] = ()
    term: int = 0
    revoked_operators: RevokedOperators | None = None


def is_serving_entry(table: DesiredJob) -> bool:
    """Return whether this node is an entry point for inference requests, which it can answer without any other node.

    A helper takes no requests: it only computes some layers of the model for other nodes. Nor does a paused job, whose
    table has `pause` set.
    """
    return table.entry_deployment is not None and table.pause is UNSET


class AssignmentTracker:
    """Mirrors the stored tables in memory, and emits effects that update them on disk."""

    def __init__(self, effects: list[Effect], has_release_files: Callable[[Release], bool]) -> None:
        """Create a tracker that appends to `effects`.

        `has_release_files` says whether the files of a release are on disk.
        """
        self.tables: dict[str, DesiredJob] = {}
        """The stored tables by job. They do not say which of the job's files are present on this node."""
        self.job_ends: tuple[JobEnd, ...] = ()
        self.retry_at: float | None = None
        self._effects = effects
        self._has_release_files = has_release_files
        self._awaiting_model: dict[str, DesiredJob] = {}
        """The new tables that are not stored yet, because their model is still being downloaded."""
        self._failed_writes: set[str] = set()
        """The jobs whose last write failed. The empty name stands for the records of ended jobs."""

    def restore(self, stored: StoredAssignments) -> None:
        self.tables = {table.job: table for table in stored.tables}
        self.job_ends = stored.job_ends
        self._drop_ended((end.job, end.submitted_at) for end in self.job_ends)

    def retained_jobs(self, running_jobs: Collection[str]) -> tuple[RetainedJob, ...]:
        """Return, for the heartbeat, a summary of each stored table whose job is not in `running_jobs`.

        It has the placement's version (`view`), whether that lists only some tasks (`partial`), and its MAC.
        """
        return tuple(
            RetainedJob(table.job, table.submitted_at, table.placement.view, table.placement.partial, table.mac)
            for table in self.tables.values()
            if table.job not in running_jobs
        )

    def fallback_table(self, job: str) -> DesiredJob | None:
        """Return the job's stored table if its newest one is still waiting for a model, and otherwise None."""
        return self.tables[job] if job in self._awaiting_model else None

    def on_desired(
        self, desired: Desired, tables: Collection[DesiredJob], devices: DeviceTable, draining: bool
    ) -> None:
        """Update what is stored from a `Desired` message, the coordinator's list of this node's jobs.

        `tables` are the assignments to store, each in full even if the message carried only its changes. `devices` is
        no assignment, but the list of clients that may send inference requests. The message's `untouched_jobs` have no
        table in it, and continue as they are. Its `removed_jobs` are those that a user has deleted.

        While the agent is `draining` (handing over its work before it exits), the coordinator withdraws all its jobs,
        so their tables are kept for the next start.
        """
        # A coordinator with an older database may assign a job that is recorded here as ended. It counts as live again.
        live_jobs = {(table.job, table.submitted_at) for table in tables}
        valid_ends = (end for end in self.job_ends if (end.job, end.submitted_at) not in live_jobs)
        ends_by_job = {(end.job, end.submitted_at): end for end in (*valid_ends, *desired.ended_jobs)}
        newest_ends = tuple(ends_by_job.values())[-MAX_JOB_ENDS:]
        if newest_ends != self.job_ends:
            self.job_ends = newest_ends
            self._effects.append(StoreJobEnds(newest_ends))
        ended_jobs = [(end.job, end.submitted_at) for end in desired.ended_jobs]
        self._drop_ended([*ended_jobs, *desired.removed_jobs.items()])  # both are (name, submission time)
        self._store_tables(tables)
        serving_tables = {
            job: table for job, table in (self.tables | self._awaiting_model).items() if is_serving_entry(table)
        }
        self._store_tables(
            [replace(table, devices=devices) for job, table in serving_tables.items() if job in desired.untouched_jobs]
        )
        assigned_jobs = {*(table.job for table in tables), *desired.untouched_jobs}
        # `paused_jobs` only names the paused jobs. A table from before the pause does not have `pause` set, so the node
        # would serve its model after a restart. Drop it unless a new table has replaced it.
        self.drop(job for job in serving_tables if job in desired.paused_jobs and job not in assigned_jobs)
        if not draining:
            self.drop(job for job in self.tables if job not in assigned_jobs and job not in desired.paused_jobs)

    def on_files_changed(self) -> None:
        self._store_tables(list(self._awaiting_model.values()))

    def drop(self, jobs: Iterable[str]) -> None:
        for job in list(jobs):
            del self.tables[job]
            self._awaiting_model.pop(job, None)
            self._effects.append(StoreTable(job, None))

    def on_written(self, job: str, written: bool, now: float) -> None:
        """Record the outcome of a `StoreTable`, or of a `StoreJobEnds` if `job` is empty."""
        if written:
            self._failed_writes.discard(job)
        else:
            self._failed_writes.add(job)
        if not self._failed_writes:
            self.retry_at = None
        elif not self.retry_at:
            self.retry_at = now + WRITE_RETRY_S

    def on_timer(self, now: float) -> None:
        if self.retry_at is not None and now >= self.retry_at:
            self.retry_at = now + WRITE_RETRY_S
            self._effects += [
                StoreTable(job, self.tables.get(job)) if job else StoreJobEnds(self.job_ends)
                for job in sorted(self._failed_writes)
            ]

    def _store_tables(self, tables: Iterable[DesiredJob]) -> None:
        for received_table in tables:
            table = received_table
            self._awaiting_model.pop(table.job, None)
            stored_table = self.tables.get(table.job)
            if stored_table is not None and self._would_stop_serving(table, stored_table):
                self._awaiting_model[table.job] = table
                table = replace(stored_table, devices=table.devices)
            if stored_table is None or _stable_fields(stored_table) != _stable_fields(table):
                self.tables[table.job] = table
                self._effects.append(StoreTable(table.job, table))

    def _drop_ended(self, jobs: Iterable[tuple[str, float]]) -> None:
        """Drop the tables of these jobs, each given as its name and submission time."""
        for job, submitted_at in jobs:
            if job in self.tables and self.tables[job].submitted_at == submitted_at:
                self.drop([job])

    def _would_stop_serving(self, table: DesiredJob, stored_table: DesiredJob) -> bool:
        """Return whether the new table needs missing model files that the stored one does not need."""
        is_same_job = table.submitted_at == stored_table.submitted_at
        if not (is_same_job and is_serving_entry(table) and is_serving_entry(stored_table)):
            return False
        new, old = table.deployment, stored_table.deployment
        assert new is not None and old is not None
        # With `falls_back`, the standby version answers requests if the active one cannot be loaded.
        usable_releases = (new.active, new.standby) if new.falls_back and new.standby is not None else (new.active,)
        return not any(
            release.files == old.active.files or self._has_release_files(release) for release in usable_releases
        )


def _stable_fields(table: DesiredJob) -> tuple[object, ...]:
    """Return the parts of a table whose change is worth a write.

    Left out are the job's progress, its memory estimate, and two bounds on the incarnation of its worker process: the
    lowest that a new worker may take, and the highest that is stale, so that its worker must be replaced. The grant
    delivers the job's encryption key to this node. Only the wrapped key in it counts, because that changes when the
    node gets a new key.
    """
    stable = replace(
        table, min_incarnation=0, stale_incarnation=0, stored_rounds=0, age_s=0.0, memory_bytes=0, grant=None
    )
    wrapped_key = None if table.grant is None else table.grant.wrapped
    return stable, wrapped_key
