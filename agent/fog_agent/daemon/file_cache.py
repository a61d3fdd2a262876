"""The stored files of a node, for all its jobs: which is fetched next, when one is checked again, and which go. Pure, apart from the store.

The agent imports this module when a job first names a file. A file counts as present once this process has checked it. Files are fetched one
at a time, in the order in which the jobs name them; a file that fails does not hold up the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from fog_agent.daemon.effects import Effect, Log, SendFileFrame, UnsealChunks
from fog_common.files.fetch import FileFetch
from fog_common.files.sealed_chunks import ChunkPolicy
from fog_common.files.store import FileStore, MemoryFileStore, digest_from_name
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.serving.deployment import FileState, StoredFile

MAX_UNUSED_FILES: Final = 4
"""Files that stay although no job names them, the last used ones: a rollback fetches nothing. They go when the disk is full."""
MAX_FETCH_FAILURES: Final = 3
"""Failed tries in a row after which the node refuses a job whose worker needs the file to start."""
REQUEUE_AFTER_STALL_S: Final = 120.0
"""Time without new bytes after which a file goes to the end of the queue."""
BACKOFF_S: Final = 2.0
BACKOFF_MAX_S: Final = 3600.0
NO_TRAFFIC_BACKOFF_MAX_S: Final = 60.0
"""Longest pause after a try that has moved no bytes."""


@dataclass(slots=True)
class _CacheEntry:
    state: FileState
    fetch: FileFetch | None = None
    next_attempt_at: float | None = None
    """Time of the next try."""
    present: bool = False
    corruption_count: int = 0


class FileCache:
    def __init__(self, store: FileStore | None, effects: list[Effect], has_identity: bool, sealed_only: bool) -> None:
        """store: None: one in memory. effects: list to which effects are appended. certified: the node has an identity."""
        self._store, self._effects = store or MemoryFileStore(), effects
        self._chunk_policy = ChunkPolicy(allow_plaintext=not sealed_only, spool_sealed=has_identity)
        self._unsealing: set[str] = set()
        """Digests of the files whose spools are being opened."""
        self._entries: dict[StoredFile, _CacheEntry] = {}
        self._job_attempts: dict[str, tuple[float, int]] = {}
        self._active_entry: _CacheEntry | None = None
        """The file whose pieces are asked for; checks of others go on beside it."""
        self.max_payload_bytes = 0
        """As in ChunkQuery."""
        self.rtt_s = 0.0
        self.max_bytes_per_s: float | None = None
        """As in FileFetch."""
        self._offline = False
        self._suspension_reason: str | None = None
        """Why nothing may be fetched."""

    # -- out ---------------------------------------------------------------------------------

    def has(self, file: StoredFile) -> bool:
        return (entry := self._entries.get(file)) is not None and entry.present

    @property
    def download(self) -> FileFetch | None:
        """The try that is under way."""
        return None if self._active_entry is None else self._active_entry.fetch

    def missing_files(self, files: Iterable[StoredFile]) -> tuple[FileState, ...]:
        """The state of those that are wanted and not present."""
        missing = (entry for file in files if (entry := self._entries.get(file)) is not None and not entry.present)
        return tuple(
            replace(entry.state, reason=self._suspension_reason or entry.state.reason)
            if entry.fetch is None
            else replace(entry.state, received_bytes=entry.fetch.stored_bytes)
            for entry in missing
        )

    def start_blocker(self, job: DesiredJob) -> tuple[str | None, bool]:
        """(why the job's worker cannot start yet, or None; True if the node refuses the job for that)."""
        if missing := self.missing_files(job.files):
            most_failed = max(missing, key=lambda state: state.failures)
            return (
                most_failed.text
                if most_failed.reason
                else f"fetching file {most_failed.file.digest[:12]} of {most_failed.file.size_bytes / 1000000.0:.1f} MB",
                most_failed.failures >= MAX_FETCH_FAILURES,
            )
        is_rechecking = any(
            entry.present and entry.fetch is not None for entry in filter(None, map(self._entries.get, job.all_files))
        )
        return "checking its files" if is_rechecking else None, False

    def with_file_presence(self, job: DesiredJob) -> DesiredJob:
        """The job with `Release.is_stored` as it is here."""
        if (deployment := job.deployment) is None:
            return job
        active, *others = (
            release.mark_stored_files(self.has) for release in (deployment.active, *deployment.other_releases)
        )
        standby = deployment.standby.mark_stored_files(self.has) if deployment.standby is not None else None
        return replace(
            job, deployment=replace(deployment, active=active, standby=standby, other_releases=tuple(others))
        )

    def next_timer(self) -> float | None:
        times = [
            entry.fetch.next_timer()
            for entry in self._entries.values()
            if entry.fetch is not None and self._can_run(entry.fetch)
        ]
        if self._can_start_download:
            times += [entry.next_attempt_at for entry in self._entries.values() if entry.fetch is None]
        return min((time for time in times if time is not None), default=None)

    # -- in ----------------------------------------------------------------------------------

    def on_desired(self, now: float, jobs: Sequence[DesiredJob]) -> None:
        """All jobs that may run here. For a new job or rollout, files are checked again, and their failures are forgotten."""
        self._set_needed_files(now, [file for job in jobs for file in job.all_files])
        attempts = {
            job.job: (job.submitted_at, job.deployment.attempt if job.deployment is not None else 0) for job in jobs
        }
        for file in [
            file for job in jobs if attempts[job.job] != self._job_attempts.get(job.job) for file in job.all_files
        ]:
            entry = self._entries[file]
            entry.state, entry.next_attempt_at, entry.corruption_count = (
                FileState(file),
                None if entry.next_attempt_at is None else now,
                0,
            )
            self.recheck(now, [file])
        self._job_attempts = attempts

    def recheck(self, now: float, files: Iterable[StoredFile]) -> None:
        """Check those of the files that should be on the disk; a present one stays present meanwhile."""
        for file in files:
            entry = self._entries.get(file)
            if (
                entry is not None
                and entry.fetch is None
                and (entry.present or self._store.size(file.digest) is not None)
            ):
                entry.fetch, entry.next_attempt_at = (
                    FileFetch(now, self._store, file, check_first=True, policy=self._chunk_policy),
                    None,
                )

    def on_connected(self, now: float) -> None:
        """Call once the coordinator can know of the connection: it sends nothing to a node that is offline."""
        if self._offline and (download := self.download) is not None:
            download.on_connected(now)
        self._offline = False

    def on_disconnected(self) -> None:
        self._offline = True

    def set_suspension(self, now: float, reason: str | None) -> None:
        """Fetch nothing for this reason, or with None go on where the download stopped. Files that are here are still checked."""
        self._suspension_reason = reason
        if reason and (entry := self._active_entry) is not None and entry.fetch is not None:
            entry.state = replace(entry.state, received_bytes=entry.fetch.stored_bytes)
            self._active_entry, entry.fetch, entry.next_attempt_at = None, None, now

    def on_frame(self, now: float, payload: bytes) -> bool:
        """A payload of the coordinator; returns whether a try has ended. WireError for a malformed one."""
        if (entry := self._active_entry) is None or entry.fetch is None:
            return False
        self._apply_link_limits(entry.fetch)
        entry.fetch.on_frame(now, payload)
        return self._process_fetch(now, entry, entry.fetch)

    def on_unsealed(self, now: float, digest: str, reason: str | None) -> bool:
        """The answer to UnsealChunks; returns whether a try has ended."""
        self._unsealing.discard(digest)
        ended = False
        for file, entry in self._entries.items():
            if file.digest == digest and (fetch := entry.fetch) is not None and fetch.awaits_unsealing:
                fetch.on_unsealed(now, reason)
                ended |= self._process_fetch(now, entry, fetch)
        return ended

    def on_timer(self, now: float) -> bool:
        """Returns whether a try or a check has ended."""
        ended = False
        self._requeue_if_stalled(now)
        for file, entry in self._entries.items():
            if self._can_start_download and entry.next_attempt_at is not None and now >= entry.next_attempt_at:
                self._active_entry, entry.fetch, entry.next_attempt_at = (
                    entry,
                    FileFetch(now, self._store, file, policy=self._chunk_policy),
                    None,
                )
            if (fetch := entry.fetch) is not None and self._can_run(fetch):
                self._apply_link_limits(fetch)
                fetch.on_timer(now)
                ended |= self._process_fetch(now, entry, fetch)
        return ended

    # -- inside ------------------------------------------------------------------------------

    @property
    def _can_start_download(self) -> bool:
        return self._active_entry is None and not self._suspension_reason

    def _can_run(self, fetch: FileFetch) -> bool:
        return not (self._offline and fetch.awaits_chunk)

    def _apply_link_limits(self, fetch: FileFetch) -> None:
        fetch.max_payload_bytes, fetch.rtt_s, fetch.max_bytes_per_s = (
            self.max_payload_bytes,
            self.rtt_s,
            self.max_bytes_per_s,
        )

    def _set_needed_files(self, now: float, files: Iterable[StoredFile]) -> None:
        previous_entries = self._entries
        self._entries = {
            file: previous_entries.get(file) or _CacheEntry(FileState(file), next_attempt_at=now) for file in files
        }
        if self._entries.keys() == previous_entries.keys():
            return
        if self._active_entry is not None and self._active_entry.state.file not in self._entries:
            self._active_entry = None
        for file in previous_entries:
            self._store.touch(file.digest)
        self._delete_unused(MAX_UNUSED_FILES)
        self.recheck(now, [file for file in self._entries if file not in previous_entries])

    def _requeue_if_stalled(self, now: float) -> None:
        entry = self._active_entry
        stalled = (
            not self._offline
            and entry is not None
            and entry.fetch is not None
            and now >= entry.fetch.progress_at + REQUEUE_AFTER_STALL_S
        )
        if (
            entry is not None
            and stalled
            and any(
                other.next_attempt_at is not None and now >= other.next_attempt_at for other in self._entries.values()
            )
        ):
            self._active_entry, entry.fetch, entry.next_attempt_at = None, None, now
            self._entries[entry.state.file] = self._entries.pop(entry.state.file)

    def _process_fetch(self, now: float, entry: _CacheEntry, fetch: FileFetch) -> bool:
        self._effects += map(SendFileFrame, fetch.take_frames())
        if fetch.awaits_unsealing and fetch.file.digest not in self._unsealing:
            self._unsealing.add(fetch.file.digest)
            self._effects.append(UnsealChunks(fetch.file.digest))
        if not (fetch.ended or fetch.found_damaged):
            return False
        entry.fetch, entry.present = None, fetch.done
        if self._active_entry is entry:
            self._active_entry = None
        if fetch.done:
            entry.state = FileState(fetch.file)
            if fetch.received_bytes:
                self._effects.append(Log(f"file fetched digest={fetch.file.digest[:12]} bytes={fetch.received_bytes}"))
        elif fetch.found_damaged:
            entry.corruption_count += 1
            self._schedule_retry(
                now,
                entry,
                FileState(fetch.file, 0, "it was damaged or lost on this node's disk", entry.corruption_count),
                BACKOFF_MAX_S,
            )
        elif fetch.disk_full and self._delete_unused(0):
            entry.next_attempt_at = now
        else:
            state = FileState(fetch.file, fetch.stored_bytes, fetch.error or "", entry.state.failures + 1)
            self._schedule_retry(now, entry, state, BACKOFF_MAX_S if fetch.received_bytes else NO_TRAFFIC_BACKOFF_MAX_S)
        return True

    def _schedule_retry(self, now: float, entry: _CacheEntry, state: FileState, max_backoff_s: float) -> None:
        if state.reason != entry.state.reason:
            self._effects.append(Log(f"{state.text}; trying again", warning=True))
        entry.state, entry.next_attempt_at = (
            state,
            now + min(max_backoff_s, BACKOFF_S * 2 ** min(state.failures - 1, 16)),
        )

    def _delete_unused(self, keep_count: int) -> bool:
        """Returns whether a file has gone."""
        needed_digests = {file.digest for file in self._entries}
        surplus = [name for name in reversed(self._store.names()) if digest_from_name(name) not in needed_digests][
            keep_count:
        ]
        for name in surplus:
            self._store.delete(name)
        return any(self._store.size(name) is None for name in surplus)
