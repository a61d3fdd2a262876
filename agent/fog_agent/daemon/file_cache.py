"""The stored files of a node, for all its jobs: which is fetched next, when one is checked again, and which go. Pure, apart from the store.

The agent imports this module when a job first names a file. A file counts as present once this process has checked it. Files are fetched one
at a time, in the order in which the jobs name them; a file that fails does not hold up the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from fog_agent.daemon.effects import Effect, Say, SendFileFrame, UnsealPieces
from fog_common.files.fetch import FileFetch
from fog_common.files.sealed_chunks import PieceTerms
from fog_common.files.store import FileStore, MemoryFiles, digest_in
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.serving.deployment import FileState, StoredFile

KEEP_UNUSED: Final = 4
"""Files that stay although no job names them, the last used ones: a rollback fetches nothing. They go when the disk is full."""
PATIENCE: Final = 3
"""Failed tries in a row after which the node refuses a job whose worker needs the file to start."""
GIVE_WAY_S: Final = 120.0
"""Time without new bytes after which a file goes to the end of the queue."""
BACKOFF_S: Final = 2.0
BACKOFF_MAX_S: Final = 3600.0
FREE_BACKOFF_MAX_S: Final = 60.0
"""Longest pause after a try that has moved no bytes."""


@dataclass(slots=True)
class _Wanted:
    state: FileState
    fetch: FileFetch | None = None
    due: float | None = None
    """Time of the next try."""
    present: bool = False
    damages: int = 0


class FileCache:
    def __init__(self, store: FileStore | None, effects: list[Effect], certified: bool, sealed_only: bool) -> None:
        """store: None: one in memory. effects: list to which effects are appended. certified: the node has an identity."""
        self._store, self._effects = store or MemoryFiles(), effects
        self._terms = PieceTerms(plain=not sealed_only, spools=certified)
        self._unsealing: set[str] = set()
        """Digests of the files whose spools are being opened."""
        self._wanted: dict[StoredFile, _Wanted] = {}
        self._attempts: dict[str, tuple[float, int]] = {}
        self._fetching: _Wanted | None = None
        """The file whose pieces are asked for; checks of others go on beside it."""
        self.payload_bytes = 0
        """As in PieceQuery."""
        self.rtt_s = 0.0
        self.max_bytes_per_s: float | None = None
        """As in FileFetch."""
        self._offline = False
        self._barred: str | None = None
        """Why nothing may be fetched."""

    # -- out ---------------------------------------------------------------------------------

    def has(self, file: StoredFile) -> bool:
        return (wanted := self._wanted.get(file)) is not None and wanted.present

    @property
    def download(self) -> FileFetch | None:
        """The try that is under way."""
        return None if self._fetching is None else self._fetching.fetch

    def lacking(self, files: Iterable[StoredFile]) -> tuple[FileState, ...]:
        """The state of those that are wanted and not present."""
        absent = (wanted for file in files if (wanted := self._wanted.get(file)) is not None and not wanted.present)
        return tuple(
            replace(each.state, why=self._barred or each.state.why) if each.fetch is None else replace(each.state, have_bytes=each.fetch.have_bytes)
            for each in absent
        )

    def blocked(self, job: DesiredJob) -> tuple[str | None, bool]:
        """(why the job's worker cannot start yet, or None; True if the node refuses the job for that)."""
        if lacking := self.lacking(job.files):
            worst = max(lacking, key=lambda state: state.failures)
            return (
                worst.text if worst.why else f"fetching file {worst.file.digest[:12]} of {worst.file.size_bytes / 1000000.0:.1f} MB",
                worst.failures >= PATIENCE,
            )
        doubted = any(wanted.present and wanted.fetch is not None for wanted in filter(None, map(self._wanted.get, job.all_files)))
        return "checking its files" if doubted else None, False

    def marked(self, job: DesiredJob) -> DesiredJob:
        """The job with `Release.present` as it is here."""
        if (deployment := job.deployment) is None:
            return job
        active, *others = (release.marked(self.has) for release in (deployment.active, *deployment.others))
        standby = deployment.standby.marked(self.has) if deployment.standby is not None else None
        return replace(job, deployment=replace(deployment, active=active, standby=standby, others=tuple(others)))

    def next_timer(self) -> float | None:
        times = [each.fetch.next_timer() for each in self._wanted.values() if each.fetch is not None and self._may_run(each.fetch)]
        if self._may_begin:
            times += [each.due for each in self._wanted.values() if each.fetch is None]
        return min((time for time in times if time is not None), default=None)

    # -- in ----------------------------------------------------------------------------------

    def on_desired(self, now: float, jobs: Sequence[DesiredJob]) -> None:
        """All jobs that may run here. For a new job or rollout, files are checked again, and their failures are forgotten."""
        self._want(now, [file for job in jobs for file in job.all_files])
        attempts = {job.job: (job.submitted_at, job.deployment.attempt if job.deployment is not None else 0) for job in jobs}
        for file in [file for job in jobs if attempts[job.job] != self._attempts.get(job.job) for file in job.all_files]:
            wanted = self._wanted[file]
            wanted.state, wanted.due, wanted.damages = FileState(file), None if wanted.due is None else now, 0
            self.doubt(now, [file])
        self._attempts = attempts

    def doubt(self, now: float, files: Iterable[StoredFile]) -> None:
        """Check those of the files that should be on the disk; a present one stays present meanwhile."""
        for file in files:
            wanted = self._wanted.get(file)
            if wanted is not None and wanted.fetch is None and (wanted.present or self._store.size(file.digest) is not None):
                wanted.fetch, wanted.due = FileFetch(now, self._store, file, check_first=True, terms=self._terms), None

    def on_connected(self, now: float) -> None:
        """Call once the coordinator can know of the connection: it sends nothing to a node that is offline."""
        if self._offline and (download := self.download) is not None:
            download.on_connected(now)
        self._offline = False

    def on_disconnected(self) -> None:
        self._offline = True

    def bar(self, now: float, reason: str | None) -> None:
        """Fetch nothing for this reason, or with None go on where the download stopped. Files that are here are still checked."""
        self._barred = reason
        if reason and (wanted := self._fetching) is not None and wanted.fetch is not None:
            wanted.state = replace(wanted.state, have_bytes=wanted.fetch.have_bytes)
            self._fetching, wanted.fetch, wanted.due = None, None, now

    def on_frame(self, now: float, payload: bytes) -> bool:
        """A payload of the coordinator; returns whether a try has ended. WireError for a malformed one."""
        if (wanted := self._fetching) is None or wanted.fetch is None:
            return False
        self._fit(wanted.fetch)
        wanted.fetch.on_frame(now, payload)
        return self._settle(now, wanted, wanted.fetch)

    def on_unsealed(self, now: float, digest: str, why: str | None) -> bool:
        """The answer to UnsealPieces; returns whether a try has ended."""
        self._unsealing.discard(digest)
        ended = False
        for file, wanted in self._wanted.items():
            if file.digest == digest and (fetch := wanted.fetch) is not None and fetch.awaits_opening:
                fetch.on_opened(now, why)
                ended |= self._settle(now, wanted, fetch)
        return ended

    def on_timer(self, now: float) -> bool:
        """Returns whether a try or a check has ended."""
        ended = False
        self._give_way(now)
        for file, wanted in self._wanted.items():
            if self._may_begin and wanted.due is not None and now >= wanted.due:
                self._fetching, wanted.fetch, wanted.due = wanted, FileFetch(now, self._store, file, terms=self._terms), None
            if (fetch := wanted.fetch) is not None and self._may_run(fetch):
                self._fit(fetch)
                fetch.on_timer(now)
                ended |= self._settle(now, wanted, fetch)
        return ended

    # -- inside ------------------------------------------------------------------------------

    @property
    def _may_begin(self) -> bool:
        return self._fetching is None and not self._barred

    def _may_run(self, fetch: FileFetch) -> bool:
        return not (self._offline and fetch.awaits_piece)

    def _fit(self, fetch: FileFetch) -> None:
        fetch.payload_bytes, fetch.rtt_s, fetch.max_bytes_per_s = self.payload_bytes, self.rtt_s, self.max_bytes_per_s

    def _want(self, now: float, files: Iterable[StoredFile]) -> None:
        before = self._wanted
        self._wanted = {file: before.get(file) or _Wanted(FileState(file), due=now) for file in files}
        if self._wanted.keys() == before.keys():
            return
        if self._fetching is not None and self._fetching.state.file not in self._wanted:
            self._fetching = None
        for file in before:
            self._store.touch(file.digest)
        self._delete_unused(KEEP_UNUSED)
        self.doubt(now, [file for file in self._wanted if file not in before])

    def _give_way(self, now: float) -> None:
        wanted = self._fetching
        stalled = not self._offline and wanted is not None and wanted.fetch is not None and now >= wanted.fetch.progress_at + GIVE_WAY_S
        if wanted is not None and stalled and any(each.due is not None and now >= each.due for each in self._wanted.values()):
            self._fetching, wanted.fetch, wanted.due = None, None, now
            self._wanted[wanted.state.file] = self._wanted.pop(wanted.state.file)

    def _settle(self, now: float, wanted: _Wanted, fetch: FileFetch) -> bool:
        self._effects += map(SendFileFrame, fetch.take())
        if fetch.awaits_opening and fetch.file.digest not in self._unsealing:
            self._unsealing.add(fetch.file.digest)
            self._effects.append(UnsealPieces(fetch.file.digest))
        if not (fetch.ended or fetch.found_damaged):
            return False
        wanted.fetch, wanted.present = None, fetch.done
        if self._fetching is wanted:
            self._fetching = None
        if fetch.done:
            wanted.state = FileState(fetch.file)
            if fetch.came_bytes:
                self._effects.append(Say(f"file fetched digest={fetch.file.digest[:12]} bytes={fetch.came_bytes}"))
        elif fetch.found_damaged:
            wanted.damages += 1
            self._fail(now, wanted, FileState(fetch.file, 0, "it was damaged or lost on this node's disk", wanted.damages), BACKOFF_MAX_S)
        elif fetch.disk_full and self._delete_unused(0):
            wanted.due = now
        else:
            state = FileState(fetch.file, fetch.have_bytes, fetch.why or "", wanted.state.failures + 1)
            self._fail(now, wanted, state, BACKOFF_MAX_S if fetch.came_bytes else FREE_BACKOFF_MAX_S)
        return True

    def _fail(self, now: float, wanted: _Wanted, state: FileState, longest_s: float) -> None:
        if state.why != wanted.state.why:
            self._effects.append(Say(f"{state.text}; trying again", warning=True))
        wanted.state, wanted.due = state, now + min(longest_s, BACKOFF_S * 2 ** min(state.failures - 1, 16))

    def _delete_unused(self, keep: int) -> bool:
        """Returns whether a file has gone."""
        used = {file.digest for file in self._wanted}
        surplus = [name for name in reversed(self._store.names()) if digest_in(name) not in used][keep:]
        for name in surplus:
            self._store.delete(name)
        return any(self._store.size(name) is None for name in surplus)
