"""Saves on this node's disk: those of its own tasks, and replicas of tasks of other nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from fog_common.runtime.checkpoints.record import Record

KEPT: Final = 2
"""Labels kept per task: other tasks may be one label behind."""
MOST: Final = 16
"""Labels kept per task of a lockstep method, at most."""


def kept(labels: Iterable[int], written: int, covered: int | None = None) -> tuple[int, ...]:
    """Labels of a task that stay after `written`, oldest first. Labels above it are from before a Rewind.

    covered: as in the written Record. With it, those since the label before the newest one that it covers stay, too: the root may begin again at
    the covered one, and ask all others back by one more, because a task may lack it. If these are more than MOST, the two oldest and the newest stay.
    """
    stay = tuple(sorted({label for label in labels if label <= written} | {written}))
    if covered is None:
        return stay[-KEPT:]
    first = max((at for at, label in enumerate(stay) if label <= covered), default=0)
    stay = stay[max(0, min(first - 1, len(stay) - KEPT)) :]
    return stay if len(stay) <= MOST else (*stay[:2], *stay[2 - MOST :])


class CheckpointIndex:
    """The newest labels of every task, as `kept` says. The store fills it at start, oldest first; the host keeps it up to date."""

    def __init__(self) -> None:
        self._records: dict[str, dict[int, Record]] = {}
        self._replica: set[str] = set()

    def add(self, record: Record, replica: bool) -> None:
        labels = self._records.setdefault(record.task, {})
        labels[record.label] = record
        self._records[record.task] = {label: labels[label] for label in kept(labels, record.label, record.covered)}
        if replica:
            self._replica.add(record.task)
        else:
            self._replica.discard(record.task)

    def convert(self, change: Callable[[Record], Record]) -> None:
        """Replace every record by one of the same task and label."""
        self._records = {task: {label: change(record) for label, record in labels.items()} for task, labels in self._records.items()}

    def newest(self, task: str, at_most: int | None = None) -> Record | None:
        labels = [label for label in self._records.get(task, {}) if at_most is None or label <= at_most]
        return self._records[task][max(labels)] if labels else None

    def following(self, task: str, after: int, before: int) -> Record | None:
        """The oldest Save of the task between two labels; None without one."""
        labels = [label for label in self._records.get(task, {}) if after < label < before]
        return self._records[task][min(labels)] if labels else None

    def cut(self, task: str, above: int) -> None:
        """Forget labels above `above`, to which the task has gone back."""
        for label in [label for label in self._records.get(task, {}) if label > above]:
            del self._records[task][label]

    def labels(self, task: str) -> tuple[int, ...]:
        return tuple(sorted(self._records.get(task, {})))

    def replicas(self) -> Iterator[tuple[str, tuple[int, ...]]]:
        for task in sorted(self._replica):
            yield task, self.labels(task)

    def bytes_with(self, record: Record, tasks: set[str]) -> int:
        """Bytes of the copies of these tasks' Saves, once this one is among them."""
        labels = kept(self._records.get(record.task, {}), record.label, record.covered)
        others = [each for task in tasks - {record.task} for each in self._records.get(task, {}).values()]
        same = [each for label, each in self._records.get(record.task, {}).items() if label in labels and label != record.label]
        return sum({blob.digest: blob.size for each in (*others, *same, record) for blob in each.blobs}.values())

    def own(self) -> set[str]:
        return set(self._records) - self._replica
