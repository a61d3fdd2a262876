"""The disk of a simulated node, which survives the node's processes and a power loss.

It mainly holds the checkpoints of this node's tasks, and replicas of other nodes' checkpoints. A checkpoint is a small
record that lists blobs.
"""

from __future__ import annotations

from collections.abc import Callable

from fog_common.errors import WireError
from fog_common.files.store import MemoryFileStore
from fog_common.privacy.ledger import MemoryLedgerStore
from fog_common.runtime.checkpoints.index import CheckpointIndex, labels_to_keep
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.checkpoints.task_log import MemoryLog
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.control.retained_jobs import JobEnd
from fog_common.wire.security.revoked_operators import RevokedOperators


class SimDisk:
    """The contents of one node's disk, mostly keyed by job.

    While `full` is set, writes of checkpoints, files, placement tables and log entries fail.
    """

    def __init__(self) -> None:
        self.incarnations: dict[str, int] = {}
        """The number of each job's latest worker process, which rises with every restart."""
        self.submitted_at: dict[str, float] = {}
        self.tables: dict[str, DesiredJob] = {}
        """Each job's settings and placement table (which task runs on which node), as the coordinator sent them."""
        self.job_ends: tuple[JobEnd, ...] = ()
        self.revoked_operators: RevokedOperators | None = None
        self.blobs: dict[str, dict[str, memoryview]] = {}
        self.records: dict[str, list[tuple[CheckpointRecord, bool]]] = {}
        """Each job's checkpoints, as (record, whether it is a replica)."""
        self.logs: dict[str, dict[str, MemoryLog]] = {}
        """The local storage that tasks write to apart from checkpoints, by job and task."""
        self.ledgers = MemoryLedgerStore()
        """The differential-privacy budget that has been spent."""
        self.files = MemoryFileStore()
        """The node's file store. A capacity of 0 stands for a full disk."""
        self.models: dict[str, bytes] = {}
        """For each job, the file of the personalised model that stays on this node."""

    @property
    def full(self) -> bool:
        return not self.files.capacity_bytes

    @full.setter
    def full(self, full: bool) -> None:
        self.files.capacity_bytes = 0 if full else MemoryFileStore().capacity_bytes

    def write_table(self, job: str, table: DesiredJob | None) -> bool:
        """Store a job's placement table, or delete it if `table` is None. Return whether that succeeded."""
        if table is None:
            self.tables.pop(job, None)
        elif self.full:
            return False
        else:
            self.tables[job] = table
        return True

    def write_ends(self, ends: tuple[JobEnd, ...]) -> bool:
        """Store the records of ended jobs, and return whether that succeeded."""
        if not self.full:
            self.job_ends = ends
        return not self.full

    def log(self, job: str, task: str) -> MemoryLog:
        return self.logs.setdefault(job, {}).setdefault(task, MemoryLog(lambda: self.full))

    def for_job(self, job: str) -> JobDisk:
        return JobDisk(self.blobs.setdefault(job, {}), self.records.setdefault(job, []))


class JobDisk:
    """One job's blobs and checkpoints. Blobs are immutable, so the disk shares their memory with the worker."""

    def __init__(self, blobs: dict[str, memoryview], records: list[tuple[CheckpointRecord, bool]]) -> None:
        self.blobs = blobs
        self.records = records

    def read(self, digest: str) -> memoryview | None:
        return self.blobs.get(digest)

    def load(self) -> CheckpointIndex:
        index = CheckpointIndex()
        for record, replica in self.records:
            index.add(record, replica)
        return index

    def write(self, record: CheckpointRecord, replica: bool, read_blob: Callable[[str], memoryview | None]) -> None:
        """Store a checkpoint and prune old ones, like `CheckpointStore.write`. Raise WireError if a blob is missing."""
        for blob in record.blobs:
            if blob.digest not in self.blobs:
                data = read_blob(blob.digest)
                if data is None:
                    raise WireError(
                        f"blob {blob.digest} of {record.task} is gone before its checkpoint", "missing_blob"
                    )
                self.blobs[blob.digest] = data
        other_tasks_records = [(old, is_replica) for old, is_replica in self.records if old.task != record.task]
        by_label = {old.label: (old, is_replica) for old, is_replica in self.records if old.task == record.task}
        by_label[record.label] = (record, replica)
        kept_labels = labels_to_keep(by_label, record.label, record.root_safe_label, record.anchors)
        self.records[:] = [*other_tasks_records, *(by_label[label] for label in kept_labels)]
        needed = {digest for old, _ in self.records for digest in old.digests()}
        for digest in [digest for digest in self.blobs if digest not in needed]:
            del self.blobs[digest]
