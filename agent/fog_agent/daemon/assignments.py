"""What the coordinator last wanted of this node, as it is kept on the disk for a restart (ADR 54). Pure.

A table is written only when it says something new, because nodes run on SD cards. The table of a serving job replaces the stored one only
once its model is on the disk, so that a power cut during a download leaves the node with a version that it can serve.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_agent.daemon.effects import Effect, StoreEnds, StoreTable
from fog_common.wire.control.messages import Desired, DesiredJob
from fog_common.wire.control.retained_jobs import MOST_ENDS, HeldJob, JobEnd
from fog_common.wire.serving.deployment import Release
from fog_common.wire.serving.devices import DeviceTable

AGAIN_S: Final = 30.0
"""Time after which a write that has failed is tried again."""


class Stored(Struct, frozen=True):
    """What an agent finds on its disk."""

    tables: tuple[DesiredJob, ...] = ()
    ends: tuple[JobEnd, ...] = ()
    term: int = 0


def takes_requests(table: DesiredJob) -> bool:
    """Whether the node answers for this job, which it can do without any other node."""
    return table.deployment is not None and not table.deployment.segment and table.pause is UNSET


class Assignments:
    def __init__(self, effects: list[Effect], has: Callable[[Release], bool]) -> None:
        """effects: list to which effects are appended. has: whether the node has the files of a version."""
        self.tables: dict[str, DesiredJob] = {}
        """By job, without the agent's marks of the files."""
        self.ends: tuple[JobEnd, ...] = ()
        self.retry_at: float | None = None
        self._effects, self._has = effects, has
        self._waiting: dict[str, DesiredJob] = {}
        """Tables whose model is still being fetched."""
        self._unwritten: set[str] = set()
        """Jobs whose last write has failed; '' stands for the ends."""

    def restore(self, stored: Stored) -> None:
        self.tables = {table.job: table for table in stored.tables}
        self.ends = stored.ends
        self._drop_ended((end.job, end.submitted_at) for end in self.ends)

    def held(self, running: Collection[str]) -> tuple[HeldJob, ...]:
        """The stored tables of all other jobs than these."""
        others = (table for name, table in self.tables.items() if name not in running)
        return tuple(HeldJob(each.job, each.submitted_at, each.placement.view, each.placement.partial, each.seal) for each in others)

    def fallback(self, job: str) -> DesiredJob | None:
        """The stored table of a job whose newest one names a model that is not here yet; otherwise None."""
        return self.tables[job] if job in self._waiting else None

    def on_desired(self, desired: Desired, tables: Collection[DesiredJob], devices: DeviceTable, draining: bool) -> None:
        """tables: those of the Desired, with all their rows. draining: the agent shuts down, so the coordinator takes all jobs from it."""
        living = {(table.job, table.submitted_at) for table in tables}  # also after their end, if the journal is an older one
        standing = (end for end in self.ends if (end.job, end.submitted_at) not in living)
        known = {(end.job, end.submitted_at): end for end in (*standing, *desired.ended)}
        if (newest := tuple(known.values())[-MOST_ENDS:]) != self.ends:
            self.ends = newest
            self._effects.append(StoreEnds(newest))
        self._drop_ended([*((end.job, end.submitted_at) for end in desired.ended), *desired.removed.items()])
        self._keep(tables)
        serving = {job: table for job, table in (self.tables | self._waiting).items() if takes_requests(table)}
        self._keep([replace(table, devices=devices) for job, table in serving.items() if job in desired.untouched])
        staying = {*(table.job for table in tables), *desired.untouched}
        self.drop(job for job in serving if job in desired.paused and job not in staying)  # or it would serve after a restart
        if not draining:
            self.drop(job for job in self.tables if job not in staying and job not in desired.paused)

    def on_files(self) -> None:
        self._keep(list(self._waiting.values()))

    def drop(self, jobs: Iterable[str]) -> None:
        for job in list(jobs):
            del self.tables[job]
            self._waiting.pop(job, None)
            self._effects.append(StoreTable(job, None))

    def on_written(self, job: str, written: bool, now: float) -> None:
        """The outcome of a StoreTable, or with the job '' of a StoreEnds."""
        (self._unwritten.discard if written else self._unwritten.add)(job)
        self.retry_at = (self.retry_at or now + AGAIN_S) if self._unwritten else None

    def on_timer(self, now: float) -> None:
        if self.retry_at is not None and now >= self.retry_at:
            self.retry_at = now + AGAIN_S
            self._effects += [StoreTable(job, self.tables.get(job)) if job else StoreEnds(self.ends) for job in sorted(self._unwritten)]

    def _keep(self, tables: Iterable[DesiredJob]) -> None:
        for told in tables:
            self._waiting.pop(told.job, None)
            table, before = told, self.tables.get(told.job)
            if before is not None and self._would_be_dark(told, before):
                self._waiting[told.job], table = told, replace(before, devices=told.devices)
            if before is None or _gist(before) != _gist(table):
                self.tables[table.job] = table
                self._effects.append(StoreTable(table.job, table))

    def _drop_ended(self, jobs: Iterable[tuple[str, float]]) -> None:
        """jobs: (name, time of submission)."""
        self.drop({job: None for job, at in jobs if job in self.tables and self.tables[job].submitted_at == at})

    def _would_be_dark(self, table: DesiredJob, before: DesiredJob) -> bool:
        """Whether the table needs files that are not here, and that the stored one does without."""
        if table.submitted_at != before.submitted_at or not (takes_requests(table) and takes_requests(before)):
            return False
        new, old = table.deployment, before.deployment
        assert new is not None and old is not None
        usable = (new.active, new.standby) if new.falls_back and new.standby is not None else (new.active,)
        return not any(release.files == old.active.files or self._has(release) for release in usable)


def _gist(table: DesiredJob) -> tuple[object, ...]:
    """A table without the fields that change while the job stays as it is. The wrapped key counts, because the node may have a new key."""
    return replace(table, floor=0, stale=0, history_seen=0, age_s=0.0, memory_bytes=0, grant=None), table.grant and table.grant.wrapped
