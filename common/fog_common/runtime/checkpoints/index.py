"""Saves on this node's disk: those of its own tasks, and replicas of tasks of other nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from fog_common.runtime.checkpoints.record import CheckpointRecord

KEPT_CHECKPOINTS: Final = 2
"""Labels kept per task: other tasks may be one label behind."""
MAX_LOCKSTEP_CHECKPOINTS: Final = 16
"""Labels kept per task of a lockstep method, at most."""


def labels_to_keep(labels: Iterable[int], written_label: int, root_safe_label: int | None = None) -> tuple[int, ...]:
    """Labels of a task that stay after `written_label`, oldest first. Labels above it are from before a Rewind.

    covered: as in the written Record. With it, those since the label before the newest one that it covers stay, too: the root may begin again at
    the covered one, and ask all others back by one more, because a task may lack it. If these are more than MOST, the two oldest and the newest stay.
    """
    retained = tuple(sorted({label for label in labels if label <= written_label} | {written_label}))
    if root_safe_label is None:
        return retained[-KEPT_CHECKPOINTS:]
    covered_index = max((index for index, label in enumerate(retained) if label <= root_safe_label), default=0)
    retained = retained[max(0, min(covered_index - 1, len(retained) - KEPT_CHECKPOINTS)) :]
    return (
        retained
        if len(retained) <= MAX_LOCKSTEP_CHECKPOINTS
        else (*retained[:2], *retained[2 - MAX_LOCKSTEP_CHECKPOINTS :])
    )


class CheckpointIndex:
    """The newest labels of every task, as `labels_to_keep` says. The store fills it at start, oldest first; the host keeps it up to date."""

    def __init__(self) -> None:
        self._records: dict[str, dict[int, CheckpointRecord]] = {}
        self._replica_tasks: set[str] = set()

    def add(self, record: CheckpointRecord, replica: bool) -> None:
        labels = self._records.setdefault(record.task, {})
        labels[record.label] = record
        self._records[record.task] = {
            label: labels[label] for label in labels_to_keep(labels, record.label, record.root_safe_label)
        }
        if replica:
            self._replica_tasks.add(record.task)
        else:
            self._replica_tasks.discard(record.task)

    def convert(self, transform: Callable[[CheckpointRecord], CheckpointRecord]) -> None:
        """Replace every record by one of the same task and label."""
        self._records = {
            task: {label: transform(record) for label, record in labels.items()}
            for task, labels in self._records.items()
        }

    def newest(self, task: str, at_most: int | None = None) -> CheckpointRecord | None:
        labels = [label for label in self._records.get(task, {}) if at_most is None or label <= at_most]
        return self._records[task][max(labels)] if labels else None

    def oldest_between(self, task: str, after: int, before: int) -> CheckpointRecord | None:
        """The oldest Save of the task between two labels; None without one."""
        labels = [label for label in self._records.get(task, {}) if after < label < before]
        return self._records[task][min(labels)] if labels else None

    def drop_above(self, task: str, above: int) -> None:
        """Forget labels above `above`, to which the task has gone back."""
        for label in [label for label in self._records.get(task, {}) if label > above]:
            del self._records[task][label]

    def labels(self, task: str) -> tuple[int, ...]:
        return tuple(sorted(self._records.get(task, {})))

    def replicas(self) -> Iterator[tuple[str, tuple[int, ...]]]:
        for task in sorted(self._replica_tasks):
            yield task, self.labels(task)

    def total_bytes_with(self, record: CheckpointRecord, tasks: set[str]) -> int:
        """Bytes of the copies of these tasks' Saves, once this one is among them."""
        labels = labels_to_keep(self._records.get(record.task, {}), record.label, record.root_safe_label)
        other_tasks_records = [each for task in tasks - {record.task} for each in self._records.get(task, {}).values()]
        same_task_records = [
            each
            for label, each in self._records.get(record.task, {}).items()
            if label in labels and label != record.label
        ]
        return sum(
            {
                blob.digest: blob.size
                for each in (*other_tasks_records, *same_task_records, record)
                for blob in each.blobs
            }.values()
        )

    def local_tasks(self) -> set[str]:
        return set(self._records) - self._replica_tasks
