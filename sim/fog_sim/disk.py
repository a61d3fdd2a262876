"""The simulated disk of a node, which survives its processes and a power loss."""

from __future__ import annotations

from collections.abc import Callable

from fog_common.errors import WireError
from fog_common.files.store import MemoryFiles
from fog_common.privacy.ledger import MemoryLedgers
from fog_common.runtime.checkpoints.index import CheckpointIndex, kept
from fog_common.runtime.checkpoints.record import Record
from fog_common.runtime.checkpoints.task_log import MemoryLog
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.control.retained_jobs import JobEnd


class SimDisk:
    """Content of one node's disk by job. full: the disk refuses Saves, files, assignments and entries of logs."""

    def __init__(self) -> None:
        self.incarnations: dict[str, int] = {}
        self.submitted: dict[str, float] = {}
        self.tables: dict[str, DesiredJob] = {}
        self.ends: tuple[JobEnd, ...] = ()
        self.blobs: dict[str, dict[str, memoryview]] = {}
        self.records: dict[str, list[tuple[Record, bool]]] = {}
        self.logs: dict[str, dict[str, MemoryLog]] = {}
        """By job and task."""
        self.ledgers = MemoryLedgers()
        self.files = MemoryFiles()
        self.models: dict[str, bytes] = {}
        """Job -> the file of the model that stays here."""

    @property
    def full(self) -> bool:
        return not self.files.capacity_bytes

    @full.setter
    def full(self, full: bool) -> None:
        self.files.capacity_bytes = 0 if full else MemoryFiles().capacity_bytes

    def write_table(self, job: str, table: DesiredJob | None) -> bool:
        """None deletes it. Returns whether the disk has taken that."""
        if table is None:
            self.tables.pop(job, None)
        elif self.full:
            return False
        else:
            self.tables[job] = table
        return True

    def write_ends(self, ends: tuple[JobEnd, ...]) -> bool:
        """Returns as `write_table`."""
        if not self.full:
            self.ends = ends
        return not self.full

    def log(self, job: str, task: str) -> MemoryLog:
        return self.logs.setdefault(job, {}).setdefault(task, MemoryLog(lambda: self.full))

    def view(self, job: str) -> JobDisk:
        return JobDisk(self.blobs.setdefault(job, {}), self.records.setdefault(job, []))


class JobDisk:
    """One job's blobs and Saves. Blobs never change, so that the disk shares their bytes with the worker."""

    def __init__(self, blobs: dict[str, memoryview], records: list[tuple[Record, bool]]) -> None:
        self.blobs = blobs
        self.records = records

    def read(self, digest: str) -> memoryview | None:
        return self.blobs.get(digest)

    def load(self) -> CheckpointIndex:
        shelf = CheckpointIndex()
        for record, replica in self.records:
            shelf.add(record, replica)
        return shelf

    def write(self, record: Record, replica: bool, content: Callable[[str], memoryview | None]) -> None:
        """As CheckpointStore.write; WireError if a blob is missing."""
        for blob in record.blobs:
            if blob.digest not in self.blobs:
                held = content(blob.digest)
                if held is None:
                    raise WireError(f"blob {blob.digest} of {record.task} is gone before its checkpoint", "missing_blob")
                self.blobs[blob.digest] = held
        others = [(old, flag) for old, flag in self.records if old.task != record.task]
        mine = {old.label: (old, flag) for old, flag in self.records if old.task == record.task} | {record.label: (record, replica)}
        self.records[:] = [*others, *(mine[label] for label in kept(mine, record.label, record.covered))]
        needed = {digest for old, _ in self.records for digest in old.digests()}
        for digest in [digest for digest in self.blobs if digest not in needed]:
            del self.blobs[digest]
