"""Decides which files a node downloads, verifies again and deletes, for all of its jobs.

The files, such as models and user code, come from the coordinator and are named by their digests. The node's agent
imports this module when a job first needs one. Apart from the file store, it does no I/O: it emits effects, which ask
the daemon to do it. A `FileFetch` is one attempt to verify a file on disk or to download it.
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
from fog_common.wire.clocks import earliest
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.serving.deployment import FileState, StoredFile

MAX_UNUSED_FILES: Final = 4
"""How many recently used files are kept although no job needs them, so that a rollback downloads nothing. They are
deleted when the disk is full.
"""
MAX_FETCH_FAILURES: Final = 3
"""The number of consecutive failed downloads after which the node refuses a job that cannot start without the file."""
REQUEUE_AFTER_STALL_S: Final = 120.0
"""How long a download may receive nothing before it moves to the end of the queue."""
BACKOFF_S: Final = 2.0
BACKOFF_MAX_S: Final = 3600.0
NO_TRAFFIC_BACKOFF_MAX_S: Final = 60.0
"""The longest backoff after an attempt that received no bytes."""


@dataclass(slots=True)
class _CacheEntry:
    """One file that a job needs. `state` is what heartbeats report while it is missing."""

    state: FileState
    fetch: FileFetch | None = None
    next_attempt_at: float | None = None
    """When the next download may begin, or None if none is scheduled."""
    present: bool = False
    corruption_count: int = 0


class FileCache:
    """Downloads the files that jobs need from the coordinator, and tracks which are present.

    A file counts as present only after this process has verified it. Files are downloaded one at a time, in the order
    in which the jobs list them. A file that fails is retried after a backoff, and does not hold up the others.
    """

    def __init__(self, store: FileStore | None, effects: list[Effect], has_identity: bool, sealed_only: bool) -> None:
        """Create a cache that appends its effects to `effects`.

        If `store` is None, files are kept in memory. `has_identity` says whether the node has a key to decrypt sealed
        (end-to-end encrypted) chunks, and `sealed_only` makes it refuse all others.
        """
        self._store = store or MemoryFileStore()
        self._effects = effects
        # Sealed chunks are spooled: kept on disk as they are, until a child process decrypts them.
        self._chunk_policy = ChunkPolicy(allow_plaintext=not sealed_only, spool_sealed=has_identity)
        self._unsealing: set[str] = set()
        """The digests of the files whose downloaded chunks are being decrypted."""
        self._entries: dict[StoredFile, _CacheEntry] = {}
        self._job_attempts: dict[str, tuple[float, int]] = {}
        """Each job's submission time and rollout number (`attempt`), by which a new job or rollout is recognised."""
        self._active_entry: _CacheEntry | None = None
        """The file that is being downloaded. Other files may be verified at the same time."""
        self.max_payload_bytes = 0
        """The largest payload that the broker delivers, or 0 if no limit is known."""
        self.rtt_s = 0.0
        self.max_bytes_per_s: float | None = None
        """The rate limit for downloads, or None if there is none."""
        self._offline = False
        self._suspension_reason: str | None = None
        """Why downloads are suspended, or None if they are allowed."""

    # -- out ---------------------------------------------------------------------------------

    def has(self, file: StoredFile) -> bool:
        entry = self._entries.get(file)
        return entry is not None and entry.present

    @property
    def download(self) -> FileFetch | None:
        """The download in progress, if any."""
        return None if self._active_entry is None else self._active_entry.fetch

    def missing_files(self, files: Iterable[StoredFile]) -> tuple[FileState, ...]:
        """Return the states of those `files` that are needed but not present."""
        states: list[FileState] = []
        for file in files:
            entry = self._entries.get(file)
            if entry is None or entry.present:
                continue
            if entry.fetch is None:
                states.append(replace(entry.state, reason=self._suspension_reason or entry.state.reason))
            else:
                states.append(replace(entry.state, received_bytes=entry.fetch.stored_bytes))
        return tuple(states)

    def start_blocker(self, job: DesiredJob) -> tuple[str | None, bool]:
        """Return why the job's worker cannot start yet (None if it can), and whether the node refuses the job."""
        if missing := self.missing_files(job.files):
            most_failed = max(missing, key=lambda state: state.failures)
            is_refusal = most_failed.failures >= MAX_FETCH_FAILURES
            if most_failed.reason:
                return most_failed.text, is_refusal
            file = most_failed.file
            return f"fetching file {file.digest[:12]} of {file.size_bytes / 1000000.0:.1f} MB", is_refusal
        entries = (self._entries.get(file) for file in job.all_files)
        if any(entry is not None and entry.present and entry.fetch is not None for entry in entries):
            return "checking its files", False
        return None, False

    def with_file_presence(self, job: DesiredJob) -> DesiredJob:
        """Return the job with each release marked as present on this node or not.

        The `standby` release is loaded beside the active one, as a rollout's candidate or as the target of a rollback.
        """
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
        return earliest(times)

    # -- in ----------------------------------------------------------------------------------

    def on_desired(self, now: float, jobs: Sequence[DesiredJob]) -> None:
        """Set the jobs that the coordinator wants this node to run, and whose files are therefore needed.

        A new job, or one that begins a new rollout of a model version, has its files verified and their failures reset.
        """
        self._set_needed_files(now, [file for job in jobs for file in job.all_files])
        submissions_and_rollouts = {
            job.job: (job.submitted_at, job.deployment.attempt if job.deployment is not None else 0) for job in jobs
        }
        new_jobs = [job for job in jobs if submissions_and_rollouts[job.job] != self._job_attempts.get(job.job)]
        for file in [file for job in new_jobs for file in job.all_files]:
            entry = self._entries[file]
            entry.state = FileState(file)
            entry.corruption_count = 0
            if entry.next_attempt_at is not None:
                entry.next_attempt_at = now
            self.recheck(now, [file])
        self._job_attempts = submissions_and_rollouts

    def recheck(self, now: float, files: Iterable[StoredFile]) -> None:
        """Verify those `files` that should be on disk. A present file counts as present until the check fails."""
        for file in files:
            entry = self._entries.get(file)
            if entry is None or entry.fetch is not None:
                continue
            if entry.present or self._store.size(file.digest) is not None:
                entry.fetch = FileFetch(now, self._store, file, check_first=True, policy=self._chunk_policy)
                entry.next_attempt_at = None

    def on_connected(self, now: float) -> None:
        """Resume the download. Call this after the node has announced itself, as an offline node is sent nothing."""
        download = self.download
        if self._offline and download is not None:
            download.on_connected(now)
        self._offline = False

    def on_disconnected(self) -> None:
        self._offline = True

    def set_suspension(self, now: float, reason: str | None) -> None:
        """Suspend downloads for `reason`, or resume them if it is None. Files on disk are still verified."""
        self._suspension_reason = reason
        entry = self._active_entry
        if reason and entry is not None and entry.fetch is not None:
            entry.state = replace(entry.state, received_bytes=entry.fetch.stored_bytes)
            self._interrupt_download(now, entry)

    def on_frame(self, now: float, payload: bytes) -> bool:
        """Handle a message of the download, and return whether a fetch has ended. Raises WireError if malformed."""
        entry = self._active_entry
        if entry is None or entry.fetch is None:
            return False
        self._apply_link_limits(entry.fetch)
        entry.fetch.on_frame(now, payload)
        return self._process_fetch(now, entry, entry.fetch)

    def on_unsealed(self, now: float, digest: str, reason: str | None) -> bool:
        """Handle the outcome of decrypting a file's chunks, and return whether a fetch has ended."""
        self._unsealing.discard(digest)
        ended = False
        for file, entry in self._entries.items():
            fetch = entry.fetch
            if file.digest == digest and fetch is not None and fetch.awaits_unsealing:
                fetch.on_unsealed(now, reason)
                ended |= self._process_fetch(now, entry, fetch)
        return ended

    def on_timer(self, now: float) -> bool:
        """Start and advance downloads and checks, and return whether any has ended."""
        ended = False
        self._requeue_if_stalled(now)
        for file, entry in self._entries.items():
            if self._can_start_download and entry.next_attempt_at is not None and now >= entry.next_attempt_at:
                entry.fetch = FileFetch(now, self._store, file, policy=self._chunk_policy)
                entry.next_attempt_at = None
                self._active_entry = entry
            fetch = entry.fetch
            if fetch is not None and self._can_run(fetch):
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
        fetch.max_payload_bytes = self.max_payload_bytes
        fetch.rtt_s = self.rtt_s
        fetch.max_bytes_per_s = self.max_bytes_per_s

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
            self._store.touch(file.digest)  # marks it as recently used
        self._delete_unused(MAX_UNUSED_FILES)
        self.recheck(now, [file for file in self._entries if file not in previous_entries])

    def _requeue_if_stalled(self, now: float) -> None:
        entry = self._active_entry
        if self._offline or entry is None or entry.fetch is None:
            return
        stalled = now >= entry.fetch.progress_at + REQUEUE_AFTER_STALL_S
        if stalled and any(
            other.next_attempt_at is not None and now >= other.next_attempt_at for other in self._entries.values()
        ):
            self._interrupt_download(now, entry)
            self._entries[entry.state.file] = self._entries.pop(entry.state.file)  # to the end of the queue

    def _interrupt_download(self, now: float, entry: _CacheEntry) -> None:
        """End the download in progress without counting a failure, so that it can resume at any time."""
        self._active_entry = None
        entry.fetch = None
        entry.next_attempt_at = now

    def _process_fetch(self, now: float, entry: _CacheEntry, fetch: FileFetch) -> bool:
        """Emit the effects of a fetch, record its outcome if it has ended, and return whether it has."""
        self._effects += map(SendFileFrame, fetch.take_frames())
        if fetch.awaits_unsealing and fetch.file.digest not in self._unsealing:
            self._unsealing.add(fetch.file.digest)
            self._effects.append(UnsealChunks(fetch.file.digest))
        if not (fetch.ended or fetch.found_damaged):
            return False
        entry.fetch = None
        entry.present = fetch.done  # it has ended with success
        if self._active_entry is entry:
            self._active_entry = None
        if fetch.done:
            entry.state = FileState(fetch.file)
            if fetch.received_bytes:
                self._effects.append(Log(f"file fetched digest={fetch.file.digest[:12]} bytes={fetch.received_bytes}"))
        elif fetch.found_damaged:
            entry.corruption_count += 1
            state = FileState(fetch.file, 0, "it was damaged or lost on this node's disk", entry.corruption_count)
            self._schedule_retry(now, entry, state, BACKOFF_MAX_S)
        elif fetch.disk_full and self._delete_unused(keep_count=0):
            entry.next_attempt_at = now
        else:
            state = FileState(fetch.file, fetch.stored_bytes, fetch.error or "", entry.state.failures + 1)
            self._schedule_retry(now, entry, state, BACKOFF_MAX_S if fetch.received_bytes else NO_TRAFFIC_BACKOFF_MAX_S)
        return True

    def _schedule_retry(self, now: float, entry: _CacheEntry, state: FileState, max_backoff_s: float) -> None:
        if state.reason != entry.state.reason:
            self._effects.append(Log(f"{state.text}; trying again", warning=True))
        entry.state = state
        entry.next_attempt_at = now + min(max_backoff_s, BACKOFF_S * 2 ** min(state.failures - 1, 16))

    def _delete_unused(self, keep_count: int) -> bool:
        """Delete all but the newest `keep_count` unused files, and return whether any was deleted."""
        needed_digests = {file.digest for file in self._entries}
        unused = [name for name in reversed(self._store.names()) if digest_from_name(name) not in needed_digests]
        surplus = unused[keep_count:]
        for name in surplus:
            self._store.delete(name)
        # `delete` ignores errors, so check that a file is really gone.
        return any(self._store.size(name) is None for name in surplus)
