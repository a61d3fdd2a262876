"""Stores the checkpoints of one job on this node's disk.

A checkpoint consists of a small record and of blobs. Checkpoints can share a blob. Each task of the job has its own
checkpoints, and the label -1 stands for the task's initial state.

    {state}/jobs/{job}/blobs/{digest}
    {state}/jobs/{job}/saves/{task}/{label}.save       (the record of a local task's checkpoint)
    {state}/jobs/{job}/saves/{task}/{label}.replica    (the record of a replica from another node)
    {state}/jobs/{job}/logs/{task}/{number}.entry      (data that a task keeps outside its checkpoints)

The blobs are written first and then the record, each under a temporary name that is synced and renamed
(fog_agent.worker.durable_folder). Then both folders are synced. A partly written file is never read, because a record
counts only under its final name, and only if all its blobs exist with the right size. A file that is no
longer needed may be *recycled*: it is kept as a *spare*, which a later write overwrites instead of allocating a file.

File names come from other nodes, so they are built only from validated values: a blob's hash, a task id and an integer.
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
from fog_common.buffers import MappedFile, content_digest, map_file
from fog_common.errors import WireError
from fog_common.files.spill_to_disk import spare_disk_bytes
from fog_common.runtime.checkpoints import record as checkpoints
from fog_common.runtime.checkpoints.index import CheckpointIndex, labels_to_keep
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.effects import Persist
from fog_common.runtime.machine import Blob
from fog_common.system.threads import start_thread
from fog_common.transfer.crc import crc32

BlobReader = Callable[[str], memoryview | None]
"""A function that returns the bytes of a blob by its digest, or None if the worker does not have them."""
_ENTRY_NAME: Final = re.compile(r"(0|[1-9][0-9]*)\.entry")
_CHECKSUM_BYTES: Final = 4


class LogFolder:
    """One task's log, kept in a folder. It is not thread-safe, and no method raises OSError.

    A task uses it for data that must survive a crash, and that a rollback to an earlier checkpoint must not undo.

    Each entry is one file, `NUMBER.entry`, which begins with a CRC-32 of its number and content.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._open_folder: DurableFolder | None = None

    def entry_numbers(self) -> list[int]:
        try:
            return self._list_entry_numbers()
        except OSError:
            return []

    def read(self, number: int) -> bytes | None:
        """Return an entry, or None if it is missing or damaged."""
        try:
            stored = (self._path / _entry_name(number)).read_bytes()
        except OSError:
            return None
        content = stored[_CHECKSUM_BYTES:]
        return content if stored[:_CHECKSUM_BYTES] == _checksum(number, content) else None

    def append(self, number: int, content: bytes | bytearray | memoryview) -> bool:
        """Drop the entries from `number` on, then add this one durably. Return False if the disk refuses."""
        try:
            folder = self._folder()
            superseded = [stored for stored in reversed(self._list_entry_numbers()) if stored >= number]
            for entry_number in superseded:
                folder.remove(_entry_name(entry_number))
            if superseded:
                folder.sync()  # so that a power cut cannot bring back a removed entry after the new one
            folder.write(_entry_name(number), memoryview(content), _checksum(number, content))
            folder.sync()
        except OSError:
            with suppress(OSError):
                self._folder().remove(_entry_name(number))
                self._folder().drop_spares()
            return False
        return True

    def trim(self, first: int) -> None:
        """Drop the entries below `first`. Their files are kept as spares, which later entries overwrite."""
        with suppress(OSError):
            for number in self._list_entry_numbers():
                if number < first:
                    self._folder().recycle(_entry_name(number))

    def erase(self, first: int) -> None:
        """Drop the entries below `first` and keep no spares. This is for entries with secrets."""
        self.trim(first)
        with suppress(OSError):
            self._folder().drop_spares()

    def _list_entry_numbers(self) -> list[int]:
        return sorted(int(match[1]) for name in self._folder().names() if (match := _ENTRY_NAME.fullmatch(name)))

    def _folder(self) -> DurableFolder:
        """Return the folder. On first use, remove the partial and spare files that an earlier process has left."""
        if self._open_folder is None:
            folder = DurableFolder(self._path)
            for name in folder.names():
                if not _ENTRY_NAME.fullmatch(name):
                    folder.remove(name)
            # This folder and its parent may both be new. A new folder survives a power cut once its parent is synced.
            for parent in self._path.parents[:2]:
                DurableFolder(parent).sync()
            self._open_folder = folder
        return self._open_folder


def _entry_name(number: int) -> str:
    return f"{number}.entry"


def _checksum(number: int, content: bytes | bytearray | memoryview) -> bytes:
    return crc32(content, crc32(str(number).encode())).to_bytes(_CHECKSUM_BYTES, "little")


class CheckpointWritten(Struct, frozen=True):
    """The checkpoint is durable. Writing it took `seconds`."""

    persist: Persist
    seconds: float


class CheckpointWriteFailed(Struct, frozen=True):
    """The disk refused the checkpoint, and older ones are unchanged. `reason` is the text of the OSError."""

    reason: str


class CheckpointInvalid(Struct, frozen=True):
    """The checkpoint itself is faulty, so a retry would fail too. `reason` is a message for the user."""

    persist: Persist
    reason: str


class CheckpointThread:
    """The thread that writes checkpoints to disk.

    Any thread may call `put` and `close`. Each `put` of a Persist (a request to write one checkpoint) leads to exactly
    one call of `on_end`, and no error in a checkpoint ends the thread.
    """

    def __init__(
        self,
        store: CheckpointStore,
        read_blob: BlobReader,
        on_end: Callable[[CheckpointWritten | CheckpointWriteFailed | CheckpointInvalid], None],
    ) -> None:
        self._store = store
        self._read_blob = read_blob
        self._on_end = on_end
        self._queue: queue.SimpleQueue[Persist | None] = queue.SimpleQueue()
        self._thread = start_thread("disk", self._run)

    def put(self, persist: Persist) -> None:
        self._queue.put(persist)

    def close(self, wait: bool = False) -> None:
        """End the thread once it has written the queued checkpoints."""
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
    """The checkpoints and replicas of one job on one node.

    Call `load` first. After that, only the disk thread may call `write`, and any thread may call `read`.
    """

    def __init__(self, state_dir: str | Path, job: str) -> None:
        self.folder = Path(state_dir) / "jobs" / job
        self._blobs_dir = self.folder / "blobs"
        self._checkpoints_dir = self.folder / "saves"
        self._blob_files = DurableFolder(self._blobs_dir)
        self._record_files: dict[str, DurableFolder] = {}  # by task
        self._logs: dict[str, LogFolder] = {}  # by task
        self._checkpoints_dir.mkdir(parents=True, exist_ok=True)
        # The blob digests of each record, by task and file name. After `load`, only the disk thread uses it.
        self._digests_by_record: dict[tuple[str, str], set[str]] = {}
        self._verified_blobs: set[str] = set()  # blobs that this process has written, or checked against their hash
        self._mapped_blobs: set[str] = set()  # blobs that may be memory-mapped, so their files are never reused
        self._mapping_lock = threading.Lock()

    @property
    def written_bytes(self) -> int:
        """The bytes of checkpoints and replicas that this process has written."""
        return sum(folder.written_bytes for folder in (self._blob_files, *self._record_files.values()))

    def read(self, digest: str) -> memoryview | None:
        """Return a stored blob as a memory map, or None if it cannot be read."""
        if not _BLOB_NAME.fullmatch(digest):
            return None
        try:
            with self._mapping_lock, open(f"{self._blobs_dir}/{digest}", "rb") as file:
                self._mapped_blobs.add(digest)
                return map_file(file)
        except OSError:
            return None

    def log(self, task: str) -> LogFolder:
        """Return a task's durable log, for use on the thread that runs its computations.

        Raise WireError if the id is not a safe folder name.
        """
        if not _TASK_ID.fullmatch(task):
            raise WireError(f"task {task[:100]!r} cannot name a folder")
        if task not in self._logs:
            self._logs[task] = LogFolder(self.folder / "logs" / task)
        return self._logs[task]

    def load(self) -> CheckpointIndex:
        """Index all complete checkpoints, and remove what a crash has left half written.

        A damaged record is renamed to `NAME.damaged`.

        Raises:
            FormatError: A record has a newer or unknown format version. The disk is left unchanged.
        """
        records_by_path = {
            path: self._read_record(path)
            for path in sorted(self._checkpoints_dir.glob("*/*"))
            if path.suffix in {".save", ".replica"}
        }
        for path in [*self._checkpoints_dir.glob("*/*.part"), *self._checkpoints_dir.glob("*/*.spare")]:
            path.unlink(missing_ok=True)
        records: list[tuple[Path, CheckpointRecord]] = []
        for path, record in records_by_path.items():
            if record is None:
                log.warning("checkpoint unreadable, set aside path=%s", path)
                path.replace(f"{path}.damaged")
            elif self._has_blobs(record):
                records.append((path, record))
            else:
                path.unlink(missing_ok=True)
        checkpoint_index = CheckpointIndex()
        # They are added by label, and a replica before a local checkpoint with the same label.
        for path, record in sorted(records, key=lambda item: (item[1].label, item[0].suffix == ".save")):
            checkpoint_index.add(record, replica=path.suffix == ".replica")
            self._digests_by_record[record.task, path.name] = record.digests()
        self._remove_unreferenced_blobs()
        return checkpoint_index

    def _read_record(self, path: Path) -> CheckpointRecord | None:
        """Return the record in this file, or None if the file is damaged."""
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

    def write(self, record: CheckpointRecord, replica: bool, read_blob: BlobReader) -> None:
        """Make the record and its blobs durable, then remove the task's checkpoints that are no longer needed.

        If the write fails, the older checkpoints are unchanged.

        Raises:
            OSError: The disk refused the write, for example because it is full.
            WireError: A blob is missing or does not match the record, or the record cannot be used as a file name.
        """
        checkpoints.check_blob_names(record)
        if not _TASK_ID.fullmatch(record.task) or record.label < -1:
            raise WireError(f"checkpoint {record.label} of {record.task[:100]!r} cannot name a file")
        if record.task not in self._record_files:
            self._record_files[record.task] = DurableFolder(self._checkpoints_dir / record.task)
        record_folder = self._record_files[record.task]
        record_name = f"{record.label}{'.replica' if replica else '.save'}"
        missing_blobs = {
            blob.digest: _blob_bytes(record, blob, read_blob)
            for blob in record.blobs
            if not self._has_blob(blob, replica)
        }
        try:
            if replica:
                # A memory-mapped blob is on the disk already.
                new_bytes = sum(len(data) for data in missing_blobs.values() if not isinstance(data.obj, MappedFile))
                self._check_free_space(new_bytes)
            for digest, data in missing_blobs.items():
                if isinstance(data.obj, MappedFile):  # the mapped file itself may be linked under this name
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
        kept_labels = labels_to_keep(labels.values(), record.label, record.root_safe_label, record.anchors)
        for name, label in labels.items():
            # The new record also replaces the other file of its label: a .save replaces a .replica, and vice versa.
            is_superseded = label not in kept_labels or label == record.label
            if name != record_name and is_superseded:
                record_folder.recycle(name)
                self._digests_by_record.pop((record.task, name), None)
        self._remove_unreferenced_blobs()

    def _check_free_space(self, size_bytes: int) -> None:
        """Raise OSError if a replica of this size would leave too little disk space for local checkpoints."""
        if size_bytes > spare_disk_bytes(self._blobs_dir):  # the free space minus a reserve
            raise OSError(
                errno.ENOSPC,
                f"no room for a replica of {size_bytes >> 20} MB: "
                "the remaining space is reserved for this node's own checkpoints",
            )

    def _has_blob(self, blob: Blob, replica: bool) -> bool:
        """Whether the blob is on disk with the right size. For a replica, its hash is also verified, once."""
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
    """Measure the fixed cost of writing a checkpoint in this folder. Return None if the disk refuses the writes.

    The result is the shortest time of a few checkpoints with one tiny blob each.
    """
    times = []
    with suppress(OSError), TemporaryDirectory(dir=folder) as scratch:
        store = CheckpointStore(scratch, "trial")
        for label in range(6):
            one_byte_blob = Blob(f"{label:064x}", 1)
            record = CheckpointRecord("trial", "trial", label, 0.0, b"", b"", b"", (one_byte_blob,))
            started_at = time.perf_counter()
            store.write(record, False, lambda _: memoryview(b"0"))
            times.append(time.perf_counter() - started_at)
    return min(times, default=None)


def _blob_bytes(record: CheckpointRecord, blob: Blob, read_blob: BlobReader) -> memoryview:
    data = read_blob(blob.digest)
    if data is None or len(data) != blob.size:
        problem = "is not in memory" if data is None else f"has {len(data)} B instead of {blob.size}"
        raise WireError(
            f"blob {blob.digest[:12]} of {record.task}'s checkpoint {record.label} {problem}", "missing_blob"
        )
    return data
