"""Copies of a host's Saves on their way to the buddies: the nodes that keep them.

A buddy that refuses copies, or does not take them (fog_common.runtime.replicas.timeouts), is waited for no longer. It is still offered copies: the first
one that it keeps makes it a buddy again.
"""

from __future__ import annotations

from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import Record
from fog_common.runtime.delivery.unacknowledged import Key, Outbox
from fog_common.runtime.placement_table import Table
from fog_common.runtime.refs import BlobTable
from fog_common.runtime.replicas.deltas import copy_of, letter_of
from fog_common.runtime.replicas.timeouts import Timeouts
from fog_common.wire.types import FEW


class Replication:
    """One copy per task is on its way at a time, and newer Saves do not replace it; of those only the newest follows.

    In a lockstep method each follows, oldest first: tasks that begin again from copies go back to a label that all have.
    """

    def __init__(self, mail: Outbox, blobs: BlobTable, shelf: CheckpointIndex) -> None:
        self._mail = mail
        self._blobs = blobs
        self._shelf = shelf
        self._reached: dict[str, tuple[str, Record]] = {}  # task -> (buddy, its last copy that arrived)
        self._waiting: dict[str, Record] = {}  # by task
        self._leaving: dict[Key, Record] = {}  # by letter
        self._refusers: dict[str, dict[str, int]] = {}  # task -> buddy that keeps no copies -> view in which it said so; 0: it is silent
        self.timeouts = Timeouts(self._taken)

    def wait(self, record: Record) -> None:
        """Remember a Save whose copy may not have arrived; the next table, or the end of a Fetch, offers it again."""
        self._waiting[record.task] = record

    def waiting(self, task: str) -> Record | None:
        return self._waiting.get(task)

    def unconfirmed(self, task: str) -> bool:
        """Whether a copy of the task waits or is on its way."""
        return task in self._waiting or self._is_leaving(task)

    def is_arriving(self, task: str, holder: str) -> bool:
        """Whether a copy of the task is partly with that node, and the rest is on its way."""
        leaving = [(key, record) for key, record in self._leaving.items() if record.task == task]
        return any(self._mail.endpoint.has(key) and self._mail.endpoint.lacks(holder, record.digests()) for key, record in leaving)

    def offer(self, now: float, table: Table, record: Record, anew: bool = False) -> bool:
        """Send the newest durable Save of a task to its buddy. Returns whether the Save is to count only once the copy is there.

        anew: the table changed, so that a copy on its way may be lost with its receiver.
        """
        self._waiting.pop(record.task, None)
        if anew:
            self._cancel(record.task)
        buddy = table.buddy(record.task)
        if not buddy:
            self.timeouts.end(record.task)
            return False
        self._waiting[record.task] = record
        return self._send(now, table, record.task) and buddy not in self.refusers(record.task)

    def acked(self, key: Key, node: str) -> tuple[str, int] | None:
        """(task, label) if the acknowledged letter was a copy."""
        if (record := self._leaving.pop(key, None)) is None:
            return None
        self.timeouts.end(record.task)
        self._reached[record.task] = node, record
        self._refusers.get(record.task, {}).pop(node, None)
        return record.task, record.label

    def refused(self, table: Table, key: Key, node: str) -> str:
        """The task if the letter that a buddy refused was a copy, or ''. The buddy is offered no other under this table."""
        if (record := self._leaving.pop(key, None)) is None:
            return ""
        self.drop(record.task)
        self._refusers.setdefault(record.task, {})[node] = table.view
        return record.task

    def unread(self, key: Key) -> bool:
        """The buddy could not read the difference in this letter, so that the copy waits to be sent whole. False if the letter was none."""
        record = self._leaving.get(key)
        if record is None or record.lean is None or self._reached.pop(record.task, None) is None:
            return False
        self._waiting.setdefault(record.task, self._leaving.pop(key))
        return True

    def overdue(self, now: float) -> list[tuple[str, str]]:
        """(task, buddy) of copies that are waited for no longer."""
        over = self.timeouts.over(now)
        for task, node in over:
            self._refusers.setdefault(task, {})[node] = 0
        return over

    def refusers(self, task: str) -> tuple[str, ...]:
        """Nodes that were to keep copies of the task's Saves and did not."""
        return tuple(self._refusers.get(task, ()))[-FEW:]

    def send_waiting(self, now: float, table: Table) -> list[Record]:
        """Send the copies that waited for a letter to arrive. Returns the Saves whose copies cannot be sent."""
        return [record for task, record in list(self._waiting.items()) if not self._send(now, table, task)]

    def drop(self, task: str) -> None:
        """Forget a task that left this node; its new host fetches the newest Save."""
        self._waiting.pop(task, None)
        self._cancel(task)
        self.timeouts.end(task)

    def _send(self, now: float, table: Table, task: str) -> bool:
        """Send the task's copy, or let it wait; False if it cannot be sent at all."""
        record, buddy = self._waiting[task], table.buddy(task)
        if self._refusers.get(task, {}).get(buddy) == table.view:
            del self._waiting[task]
            return False
        if buddy not in self.refusers(task):
            self.timeouts.wait(now, task, buddy)
        address = table.address_of(buddy)
        if address is None or self._is_leaving(task) or self._mail.carries(buddy, record.digests()):
            return True  # without an address the copy waits for the next table
        older = self._older(record, buddy)
        if older is not None and self._blobs.hold(older.blobs):
            record = older
        else:
            del self._waiting[task]
        record = copy_of(record)
        if self._blobs.hold(record.blobs):  # otherwise the disk holds a newer Save already
            key = self._mail.to_host(now, address, *letter_of(record, self._kept_by(buddy, task)))
            if key is None:
                self.timeouts.end(task)
                return False
            self._leaving[key] = record
        return True

    def _older(self, record: Record, buddy: str) -> Record | None:
        """The Save that is to be copied before this one; None without one."""
        reached = self._kept_by(buddy, record.task)
        return None if record.covered is None else self._shelf.following(record.task, -1 if reached is None else reached.label, record.label)

    def _kept_by(self, buddy: str, task: str) -> Record | None:
        node, record = self._reached.get(task, ("", None))
        return record if node == buddy else None

    def _taken(self, task: str, node: str) -> int:
        """The bytes that the buddy has of the copy on its way, or of the one that waits for other letters with the same bytes."""
        record = next((record for record in self._leaving.values() if record.task == task), self._waiting.get(task))
        return 0 if record is None else self._mail.endpoint.taken(node, record.digests())

    def _is_leaving(self, task: str) -> bool:
        return any(record.task == task for record in self._leaving.values())

    def _cancel(self, task: str) -> None:
        for key in [key for key, record in self._leaving.items() if record.task == task]:
            self._mail.cancel(key)
            del self._leaving[key]
