"""Copies of a host's Saves on their way to the buddies: the nodes that keep them.

A buddy that refuses copies, or does not take them (fog_common.runtime.replicas.timeouts), is waited for no longer. It is still offered copies: the first
one that it keeps makes it a buddy again.
"""

from __future__ import annotations

from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.delivery.unacknowledged import HostOutbox, MessageKey
from fog_common.runtime.placement_table import PlacementTable
from fog_common.runtime.refs import BlobTable
from fog_common.runtime.replicas.deltas import build_replica_message, replica_of
from fog_common.runtime.replicas.timeouts import ProgressTimeouts
from fog_common.wire.types import MAX_ITEMS


class Replication:
    """One copy per task is on its way at a time, and newer Saves do not replace it; of those only the newest follows.

    In a lockstep method each follows, oldest first: tasks that begin again from copies go back to a label that all have.
    """

    def __init__(self, outbox: HostOutbox, blobs: BlobTable, checkpoint_index: CheckpointIndex) -> None:
        self._outbox = outbox
        self._blobs = blobs
        self._checkpoint_index = checkpoint_index
        self._last_confirmed: dict[
            str, tuple[str, CheckpointRecord]
        ] = {}  # task -> (buddy, its last copy that arrived)
        self._waiting: dict[str, CheckpointRecord] = {}  # by task
        self._in_flight: dict[MessageKey, CheckpointRecord] = {}  # by letter
        self._refusing_holders: dict[
            str, dict[str, int]
        ] = {}  # task -> buddy that keeps no copies -> view in which it said so; 0: it is silent
        self.timeouts = ProgressTimeouts(self._acked_bytes)

    def enqueue(self, record: CheckpointRecord) -> None:
        """Remember a Save whose copy may not have arrived; the next table, or the end of a Fetch, offers it again."""
        self._waiting[record.task] = record

    def waiting_record(self, task: str) -> CheckpointRecord | None:
        return self._waiting.get(task)

    def has_unconfirmed(self, task: str) -> bool:
        """Whether a copy of the task waits or is on its way."""
        return task in self._waiting or self._is_in_flight(task)

    def is_arriving(self, task: str, holder: str) -> bool:
        """Whether a copy of the task is partly with that node, and the rest is on its way."""
        in_flight = [(key, record) for key, record in self._in_flight.items() if record.task == task]
        return any(
            self._outbox.endpoint.is_pending(key) and self._outbox.endpoint.unacked_bytes(holder, record.digests())
            for key, record in in_flight
        )

    def offer(self, now: float, table: PlacementTable, record: CheckpointRecord, resend: bool = False) -> bool:
        """Send the newest durable Save of a task to its buddy. Returns whether the Save is to count only once the copy is there.

        anew: the table changed, so that a copy on its way may be lost with its receiver.
        """
        self._waiting.pop(record.task, None)
        if resend:
            self._cancel(record.task)
        replica_holder = table.replica_holder(record.task)
        if not replica_holder:
            self.timeouts.end(record.task)
            return False
        self._waiting[record.task] = record
        return self._send(now, table, record.task) and replica_holder not in self.refusing_holders(record.task)

    def on_acked(self, key: MessageKey, node: str) -> tuple[str, int] | None:
        """(task, label) if the acknowledged letter was a copy."""
        if (record := self._in_flight.pop(key, None)) is None:
            return None
        self.timeouts.end(record.task)
        self._last_confirmed[record.task] = node, record
        self._refusing_holders.get(record.task, {}).pop(node, None)
        return record.task, record.label

    def on_refused(self, table: PlacementTable, key: MessageKey, node: str) -> str:
        """The task if the letter that a buddy refused was a copy, or ''. The buddy is offered no other under this table."""
        if (record := self._in_flight.pop(key, None)) is None:
            return ""
        self.drop(record.task)
        self._refusing_holders.setdefault(record.task, {})[node] = table.view
        return record.task

    def on_delta_refused(self, key: MessageKey) -> bool:
        """The buddy could not read the difference in this letter, so that the copy waits to be sent whole. False if the letter was none."""
        record = self._in_flight.get(key)
        if record is None or record.replica_machine is None or self._last_confirmed.pop(record.task, None) is None:
            return False
        self._waiting.setdefault(record.task, self._in_flight.pop(key))
        return True

    def take_overdue(self, now: float) -> list[tuple[str, str]]:
        """(task, buddy) of copies that are waited for no longer."""
        expired = self.timeouts.take_expired(now)
        for task, node in expired:
            self._refusing_holders.setdefault(task, {})[node] = 0
        return expired

    def refusing_holders(self, task: str) -> tuple[str, ...]:
        """Nodes that were to keep copies of the task's Saves and did not."""
        return tuple(self._refusing_holders.get(task, ()))[-MAX_ITEMS:]

    def send_waiting(self, now: float, table: PlacementTable) -> list[CheckpointRecord]:
        """Send the copies that waited for a letter to arrive. Returns the Saves whose copies cannot be sent."""
        return [record for task, record in list(self._waiting.items()) if not self._send(now, table, task)]

    def drop(self, task: str) -> None:
        """Forget a task that left this node; its new host fetches the newest Save."""
        self._waiting.pop(task, None)
        self._cancel(task)
        self.timeouts.end(task)

    def _send(self, now: float, table: PlacementTable, task: str) -> bool:
        """Send the task's copy, or let it wait; False if it cannot be sent at all."""
        record, replica_holder = self._waiting[task], table.replica_holder(task)
        if self._refusing_holders.get(task, {}).get(replica_holder) == table.view:
            del self._waiting[task]
            return False
        if replica_holder not in self.refusing_holders(task):
            self.timeouts.start(now, task, replica_holder)
        address = table.address_of(replica_holder)
        if (
            address is None
            or self._is_in_flight(task)
            or self._outbox.is_broadcasting_to(replica_holder, record.digests())
        ):
            return True  # without an address the copy waits for the next table
        older = self._older_unreplicated(record, replica_holder)
        if older is not None and self._blobs.pin(older.blobs):
            record = older
        else:
            del self._waiting[task]
        record = replica_of(record)
        if self._blobs.pin(record.blobs):  # otherwise the disk holds a newer Save already
            key = self._outbox.send_to_host(
                now, address, *build_replica_message(record, self._last_replica_at(replica_holder, task))
            )
            if key is None:
                self.timeouts.end(task)
                return False
            self._in_flight[key] = record
        return True

    def _older_unreplicated(self, record: CheckpointRecord, replica_holder: str) -> CheckpointRecord | None:
        """The Save that is to be copied before this one; None without one."""
        confirmed = self._last_replica_at(replica_holder, record.task)
        return (
            None
            if record.root_safe_label is None
            else self._checkpoint_index.oldest_between(
                record.task, -1 if confirmed is None else confirmed.label, record.label
            )
        )

    def _last_replica_at(self, replica_holder: str, task: str) -> CheckpointRecord | None:
        node, record = self._last_confirmed.get(task, ("", None))
        return record if node == replica_holder else None

    def _acked_bytes(self, task: str, node: str) -> int:
        """The bytes that the buddy has of the copy on its way, or of the one that waits for other letters with the same bytes."""
        record = next((record for record in self._in_flight.values() if record.task == task), self._waiting.get(task))
        return 0 if record is None else self._outbox.endpoint.acked_bytes(node, record.digests())

    def _is_in_flight(self, task: str) -> bool:
        return any(record.task == task for record in self._in_flight.values())

    def _cancel(self, task: str) -> None:
        for key in [key for key, record in self._in_flight.items() if record.task == task]:
            self._outbox.cancel(key)
            del self._in_flight[key]
