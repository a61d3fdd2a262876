"""An in-memory index of the checkpoints on this node's disk, and the rule for which of them are retained.

The index covers the checkpoints of a job's local tasks and the replicas of tasks on other nodes. A checkpoint is
identified by its task and its label. In a *lockstep* learning method, all tasks must resume from the same label, so
they retain more checkpoints.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from typing import Final

from fog_common.runtime.checkpoints.record import CheckpointRecord

KEPT_CHECKPOINTS: Final = 2
"""How many checkpoints a task normally retains. Other tasks may be one label behind."""
MAX_LOCKSTEP_CHECKPOINTS: Final = 16
"""The most checkpoints that a task of a lockstep method retains."""


def labels_to_keep(
    labels: Iterable[int], written_label: int, root_safe_label: int | None = None, anchors: Container[int] | None = None
) -> tuple[int, ...]:
    """Return the labels that a task retains after writing a checkpoint, oldest first.

    Args:
        labels: The labels on the disk. Those above `written_label` were undone by a rollback, and are dropped.
        written_label: The label of the new checkpoint.
        root_safe_label: For a lockstep method, the label of the root task's newest replicated checkpoint. The root may
            restart from there. If another task lacks that label, all tasks go back one checkpoint further, so
            everything from that earlier checkpoint on is retained. If that exceeds `MAX_LOCKSTEP_CHECKPOINTS`, the two
            oldest stay, and the newest fill the remaining places.
        anchors: If given, these stay beside the newest two, and no others.
    """
    retained = tuple(sorted({label for label in labels if label <= written_label} | {written_label}))
    if root_safe_label is None or anchors is not None:
        return tuple(label for label in retained if label in retained[-KEPT_CHECKPOINTS:] or label in (anchors or ()))
    safe_index = max((index for index, label in enumerate(retained) if label <= root_safe_label), default=0)
    first_index = max(0, min(safe_index - 1, len(retained) - KEPT_CHECKPOINTS))
    retained = retained[first_index:]
    if len(retained) <= MAX_LOCKSTEP_CHECKPOINTS:
        return retained
    newest_count = MAX_LOCKSTEP_CHECKPOINTS - 2
    return (*retained[:2], *retained[-newest_count:])


class CheckpointIndex:
    """The retained checkpoint records of every task, as chosen by `labels_to_keep`.

    The checkpoint store fills the index at start-up, oldest first, and the runtime keeps it up to date.
    """

    def __init__(self) -> None:
        self._records: dict[str, dict[int, CheckpointRecord]] = {}
        self._replica_tasks: set[str] = set()

    def add(self, record: CheckpointRecord, replica: bool) -> None:
        record_by_label = self._records.setdefault(record.task, {})
        record_by_label[record.label] = record
        kept_labels = labels_to_keep(record_by_label, record.label, record.root_safe_label, record.anchors)
        self._records[record.task] = {label: record_by_label[label] for label in kept_labels}
        if replica:
            self._replica_tasks.add(record.task)
        else:
            self._replica_tasks.discard(record.task)

    def convert(self, transform: Callable[[CheckpointRecord], CheckpointRecord]) -> None:
        """Replace every record by `transform(record)`, which must have the same task and label."""
        self._records = {
            task: {label: transform(record) for label, record in record_by_label.items()}
            for task, record_by_label in self._records.items()
        }

    def newest(self, task: str, at_most: int | None = None) -> CheckpointRecord | None:
        labels = [label for label in self._records.get(task, {}) if at_most is None or label <= at_most]
        return self._records[task][max(labels)] if labels else None

    def newest_anchor(self, task: str) -> CheckpointRecord | None:
        anchors = (record for record in self._records.get(task, {}).values() if record.is_replicated)
        return max(anchors, key=lambda record: record.label, default=None)

    def oldest_between(self, task: str, after: int, before: int, replicated: bool = False) -> CheckpointRecord | None:
        """Return the task's oldest checkpoint strictly between two labels. With `replicated`, it must be an anchor."""
        records = self._records.get(task, {})
        labels = [each for each in records if after < each < before and (records[each].is_replicated or not replicated)]
        return records[min(labels)] if labels else None

    def drop_above(self, task: str, above: int) -> None:
        """Forget the checkpoints above the label to which the task has rolled back."""
        for label in [label for label in self._records.get(task, {}) if label > above]:
            del self._records[task][label]

    def labels(self, task: str) -> tuple[int, ...]:
        return tuple(sorted(self._records.get(task, {})))

    def replicas(self) -> Iterator[tuple[str, tuple[int, ...]]]:
        """Yield each task of another node that has replicas here, with their labels."""
        for task in sorted(self._replica_tasks):
            yield task, self.labels(task)

    def total_bytes_with(self, record: CheckpointRecord, tasks: set[str]) -> int:
        """Return the total size of the distinct blobs in these tasks' checkpoints once `record` has been added."""
        kept_labels = labels_to_keep(self.labels(record.task), record.label, record.root_safe_label, record.anchors)
        records = [stored for task in tasks - {record.task} for stored in self._records.get(task, {}).values()]
        own = self._records.get(record.task, {})
        records += [own[label] for label in kept_labels if label != record.label]
        size_by_digest = {blob.digest: blob.size for stored in (*records, record) for blob in stored.blobs}
        return sum(size_by_digest.values())

    def local_tasks(self) -> set[str]:
        return set(self._records) - self._replica_tasks
