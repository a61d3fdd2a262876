"""Saves and their blobs on this node's disk: one folder per job, content-addressed, temp name + fsync + rename.

    {state}/jobs/{job}/blobs/{digest}
    {state}/jobs/{job}/saves/{task}/{label}.save       (replicas of other nodes' tasks: saves/{task}/{label}.replica)
    {state}/jobs/{job}/logs/{task}/{number}.entry      (fog_agent.worker.task_log_folder)

The blobs of a Save are written first, then its record (fog_agent.worker.durable_folder); then both folders are fsynced. A torn
file is never read, because a record counts only under its final name and if all its blobs are there with their size.

Names of files come from other nodes. They are made of checked values only: the hash of a blob, the id of a task, a whole number.
"""

from __future__ import annotations

import errno
import logging
import os
import queue
import re
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from msgspec import Struct

from fog_agent.worker.durable_folder import DurableFolder
from fog_agent.worker.task_log_folder import LogFolder
from fog_common.buffers import MappedFile, content_digest, map_file
from fog_common.errors import WireError
from fog_common.files.spill_to_disk import spare_disk_bytes
from fog_common.runtime.checkpoints import record as checkpoints
from fog_common.runtime.checkpoints.index import CheckpointIndex, labels_to_keep
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.effects import Persist
from fog_common.runtime.machine import Blob

BlobReader = Callable[[str], memoryview | None]
"""digest -> bytes of a blob that the worker holds in memory."""


class CheckpointWritten(Struct, frozen=True):
    """The Save is durable after `seconds` of writing."""

    persist: Persist
    seconds: float


class CheckpointWriteFailed(Struct, frozen=True):
    """The disk refused the Save; the older Saves are unchanged. why: text of the OSError."""

    reason: str


class CheckpointInvalid(Struct, frozen=True):
    """Something is wrong with the Save itself: another try would end as this one. why: for a person."""

    persist: Persist
    reason: str


class CheckpointThread:
    """put() and close() from any thread; every put ends as one Saved, CheckpointWriteFailed or CheckpointInvalid, and no Save ends the thread."""

    def __init__(
        self,
        store: CheckpointStore,
        read_blob: BlobReader,
        on_end: Callable[[CheckpointWritten | CheckpointWriteFailed | CheckpointInvalid], None],
    ) -> None:
        self._store, self._read_blob, self._on_end = store, read_blob, on_end
        self._queue: queue.SimpleQueue[Persist | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="disk", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def put(self, persist: Persist) -> None:
        self._queue.put(persist)

    def close(self, wait: bool = False) -> None:
        """End the thread after the Saves that wait."""
        self._queue.put(None)
        if wait:
            self._thread.join()

    def _run(self) -> None:
        while (persist := self._queue.get()) is not None:
            started_at = time.perf_counter()
            try:
                self._store.write(persist.record, persist.replica, self._read_blob)
            except OSError as error:
                self._on_end(CheckpointWriteFailed(str(error)))
            except Exception as error:
                self._on_end(CheckpointInvalid(persist, str(error) or type(error).__name__))
            else:
                self._on_end(CheckpointWritten(persist, time.perf_counter() - started_at))


log = logging.getLogger(__name__)

_BLOB_NAME: Final = re.compile(r"[0-9a-f]{64}")
_RECORD_NAME: Final = re.compile(r"(-1|[0-9]+)\.(?:save|replica)")
_TASK_ID: Final = re.compile(r"[a-z0-9][a-z0-9_-]{0,95}")


class CheckpointStore:
    """Saves of one job on one node. `write` runs on the disk thread, `read` on any thread, `load` before both."""

    def __init__(self, state_dir: str | Path, job: str) -> None:
        self.folder = Path(state_dir) / "jobs" / job
        self._blobs_dir = self.folder / "blobs"
        self._checkpoints_dir = self.folder / "saves"
        self._blob_files = DurableFolder(self._blobs_dir)
        self._record_files: dict[str, DurableFolder] = {}  # by task
        self._logs: dict[str, LogFolder] = {}  # by task
        self._checkpoints_dir.mkdir(parents=True, exist_ok=True)
        self._digests_by_record: dict[
            tuple[str, str], set[str]
        ] = {}  # (task, record file) -> digests of its blobs; used by the disk thread after load()
        self._verified_blobs: set[str] = set()  # blobs whose bytes this process has written or compared with their name
        self._mapped_blobs: set[str] = set()  # blobs that were read: their files are never written again
        self._mapping_lock = threading.Lock()

    @property
    def written_bytes(self) -> int:
        """Of checkpoints and replicas, by this process."""
        return sum(folder.written_bytes for folder in (self._blob_files, *self._record_files.values()))

    def read(self, digest: str) -> memoryview | None:
        """The bytes of a durable blob, mapped; None without them."""
        if not _BLOB_NAME.fullmatch(digest):
            return None
        try:
            with self._mapping_lock, open(f"{self._blobs_dir}/{digest}", "rb") as file:
                self._mapped_blobs.add(digest)
                return map_file(file)
        except OSError:
            return None

    def log(self, task: str) -> LogFolder:
        """The log of a task, for the thread of the ops. WireError for an id that cannot name a folder."""
        if not _TASK_ID.fullmatch(task):
            raise WireError(f"task {task[:100]!r} cannot name a folder")
        if task not in self._logs:
            self._logs[task] = LogFolder(self.folder / "logs" / task)
        return self._logs[task]

    def load(self) -> CheckpointIndex:
        """Read all whole checkpoints, and remove what a crash has left half written. A damaged record is renamed to `NAME.damaged`.

        Raises:
            FormatError: A record has a newer or unknown version. Nothing on the disk has changed then.
        """
        records_by_path = {
            path: self._read_record(path)
            for path in sorted(self._checkpoints_dir.glob("*/*"))
            if path.suffix in {".save", ".replica"}
        }
        for path in [*self._checkpoints_dir.glob("*/*.part"), *self._checkpoints_dir.glob("*/*.spare")]:
            path.unlink(missing_ok=True)
        records: list[tuple[int, bool, Path, CheckpointRecord]] = []
        for path, record in records_by_path.items():
            if record is None:
                log.warning("checkpoint unreadable, set aside path=%s", path)
                path.replace(f"{path}.damaged")
            elif self._has_blobs(record):
                records.append((record.label, path.suffix == ".save", path, record))
            else:
                path.unlink(missing_ok=True)
        checkpoint_index = CheckpointIndex()
        for _, is_local, path, record in sorted(records, key=lambda item: item[:2]):
            checkpoint_index.add(record, replica=not is_local)
            self._digests_by_record[record.task, path.name] = record.digests()
        self._remove_unreferenced_blobs()
        return checkpoint_index

    def _read_record(self, path: Path) -> CheckpointRecord | None:
        """None if the file is damaged."""
        try:
            record = checkpoints.read(path.read_bytes(), f"the checkpoint {path}")
        except (WireError, OSError):
            return None
        return record if (record.task, str(record.label)) == (path.parent.name, path.stem) else None

    def _has_blobs(self, record: CheckpointRecord) -> bool:
        try:
            return all((self._blobs_dir / blob.digest).stat().st_size == blob.size for blob in record.blobs)
        except OSError:
            return False

    def write(self, record: CheckpointRecord, replica: bool, read_blob: Callable[[str], memoryview | None]) -> None:
        """Make the record and its blobs durable. content: bytes by digest.

        OSError (disk full, …) or WireError (a blob is missing, or has another size or hash than the record says) leave the older Saves unchanged.
        """
        checkpoints.check_blob_names(record)
        if not _TASK_ID.fullmatch(record.task) or record.label < -1:
            raise WireError(f"checkpoint {record.label} of {record.task[:100]!r} cannot name a file")
        if record.task not in self._record_files:
            self._record_files[record.task] = DurableFolder(self._checkpoints_dir / record.task)
        record_folder, record_name = (
            self._record_files[record.task],
            f"{record.label}{'.replica' if replica else '.save'}",
        )
        missing_blobs = {
            blob.digest: _blob_bytes(record, blob, read_blob)
            for blob in record.blobs
            if not self._has_blob(blob, replica)
        }
        try:
            if replica:
                self._check_free_space(
                    sum(len(each) for each in missing_blobs.values() if not isinstance(each.obj, MappedFile))
                )
            for digest, data in missing_blobs.items():
                if isinstance(data.obj, MappedFile):  # that very file may get the name
                    self._mapped_blobs.add(digest)
                self._blob_files.write(digest, data)
            record_folder.write(record_name, checkpoints.encode(record))
        except OSError:
            self._remove_unreferenced_blobs()
            for folder in (self._blob_files, *self._record_files.values()):
                folder.drop_spares()
            raise
        self._digests_by_record[record.task, record_name] = record.digests()
        if missing_blobs:
            self._blob_files.sync()
        record_folder.sync()
        self._verified_blobs |= record.digests()
        labels = {name: int(match[1]) for name in record_folder.names() if (match := _RECORD_NAME.fullmatch(name))}
        kept_labels = labels_to_keep(labels.values(), record.label, record.root_safe_label)
        for name, label in labels.items():
            if name != record_name and (label not in kept_labels or label == record.label):
                record_folder.recycle(name)
                self._digests_by_record.pop((record.task, name), None)
        self._remove_unreferenced_blobs()

    def _check_free_space(self, size_bytes: int) -> None:
        """OSError if a copy of so many bytes would leave too little of the disk to this node's own Saves."""
        if size_bytes > spare_disk_bytes(self._blobs_dir):
            raise OSError(
                errno.ENOSPC,
                f"no room for a replica of {size_bytes >> 20} MB: the remaining space is reserved for this node's own checkpoints",
            )

    def _has_blob(self, blob: Blob, replica: bool) -> bool:
        """Whether the blob is on the disk as its name says. The bytes are read for copies only, and once."""
        path = f"{self._blobs_dir}/{blob.digest}"
        try:
            if not os.path.isfile(path) or os.path.getsize(path) != blob.size:
                return False
        except FileNotFoundError:
            return False
        if replica and blob.digest not in self._verified_blobs:
            stored = self.read(blob.digest)
            return stored is not None and content_digest(stored) == blob.digest
        return True

    def _remove_unreferenced_blobs(self) -> None:
        """Remove blobs that no Save names."""
        referenced = {digest for digests in self._digests_by_record.values() for digest in digests}
        for name in self._blob_files.names():
            if name not in referenced:
                with self._mapping_lock:
                    if name in self._verified_blobs and name not in self._mapped_blobs:
                        self._blob_files.recycle(name)
                    else:
                        self._blob_files.remove(name)
                    self._mapped_blobs.discard(name)
                self._verified_blobs.discard(name)


def measure_checkpoint_seconds(folder: Path) -> float | None:
    """Fixed cost of a durable Save on the disk of this folder: the fastest of a few with one small blob. None if the disk refuses them."""
    times = []
    with suppress(OSError), TemporaryDirectory(dir=folder) as scratch:
        store = CheckpointStore(scratch, "trial")
        for label in range(6):
            record = CheckpointRecord("trial", "trial", label, 0.0, b"", b"", b"", (Blob(f"{label:064x}", 1),))
            started_at = time.perf_counter()
            store.write(record, False, lambda _: memoryview(b"0"))
            times.append(time.perf_counter() - started_at)
    return min(times, default=None)


def _blob_bytes(record: CheckpointRecord, blob: Blob, read_blob: Callable[[str], memoryview | None]) -> memoryview:
    data = read_blob(blob.digest)
    if data is None or len(data) != blob.size:
        problem = "is not in memory" if data is None else f"has {len(data)} B instead of {blob.size}"
        raise WireError(
            f"blob {blob.digest[:12]} of {record.task}'s checkpoint {record.label} {problem}", "missing_blob"
        )
    return data
