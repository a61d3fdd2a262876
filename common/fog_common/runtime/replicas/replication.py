"""Copies the checkpoints of a job's tasks from this node to other nodes.

The placement table may name one other node as a task's *replica holder*. If the task's node is lost, the task continues
from the replica there.
"""

from __future__ import annotations

from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import CheckpointRecord, empty_record
from fog_common.runtime.delivery.unacknowledged import HostOutbox, MessageKey
from fog_common.runtime.placement_table import PlacementTable
from fog_common.runtime.refs import BlobTable
from fog_common.runtime.replicas.deltas import build_replica_message, replica_of
from fog_common.runtime.replicas.pacing import ReplicaPacing
from fog_common.runtime.replicas.timeouts import ProgressTimeouts
from fog_common.wire.types import MAX_ITEMS


class Replication:
    """The replication state of all tasks of one host, which runs one job's tasks on one node.

    A replica goes through these phases:

    1. *Waiting.* The checkpoint is durable here. It waits while an earlier replica of the task is in flight, while the
       holder has no address, while its link rests (see `replicas.pacing`), or while a broadcast is already bringing the
       holder some of the same blobs. A newer checkpoint replaces a waiting one.
    2. *In flight.* The message has been sent. The phase ends when the holder acknowledges or refuses it, or when it is
       cancelled because the table has changed or the task has left.
    3. *Confirmed.* The replica is on the holder's disk, so the next one may be sent as a delta against it.

    Invariants:

    - At most one replica of a task is in flight, and a newer checkpoint does not replace it.
    - Normally only the newest checkpoint is sent next. In a *lockstep* learning method, all tasks must resume from the
      same label, so every checkpoint is sent, oldest first. If they name anchors, only those are sent.
    - A holder that refuses a replica or makes no progress (see `replicas.timeouts`) is no longer waited for. It is
      still offered replicas, after a refusal only from the next view on. Once it stores one, it is waited for
      again.

    None of this state is durable. After a crash the host enqueues the checkpoint that it restores.
    """

    def __init__(self, outbox: HostOutbox, blobs: BlobTable, checkpoint_index: CheckpointIndex, paced: bool) -> None:
        self._outbox = outbox
        """Sends the messages. Its `endpoint` transfers their blobs, and counts the acknowledged bytes."""
        self._blobs = blobs
        self._checkpoint_index = checkpoint_index
        self._last_confirmed: dict[str, tuple[str, CheckpointRecord]] = {}
        """For each task, the holder and the last replica that it has acknowledged."""
        self._waiting: dict[str, CheckpointRecord] = {}  # by task
        self._in_flight: dict[MessageKey, CheckpointRecord] = {}
        self._refusing_holders: dict[str, dict[str, int]] = {}
        """For each task, the holders that store no replicas, with the view in which each refused (0 for a timeout)."""
        self.timeouts = ProgressTimeouts(self._acked_bytes)
        self.pacing = ReplicaPacing(paced)

    def enqueue(self, record: CheckpointRecord) -> None:
        """Remember a checkpoint whose replica may not have arrived.

        It is sent later: when the next placement table arrives, or when the host has finished asking other nodes for
        a checkpoint to resume from.
        """
        self._waiting[record.task] = record

    def waiting_record(self, task: str) -> CheckpointRecord | None:
        return self._waiting.get(task)

    def has_unconfirmed(self, task: str) -> bool:
        """Whether a replica of the task is waiting or in flight."""
        return task in self._waiting or self._is_in_flight(task)

    def is_arriving(self, task: str, holder: str) -> bool:
        """Whether the holder has part of a replica of the task, and the rest is in flight."""
        endpoint = self._outbox.endpoint
        return any(
            record.task == task and endpoint.is_pending(key) and endpoint.unacked_bytes(holder, record.digests())
            for key, record in self._in_flight.items()
        )

    def offer(self, now: float, table: PlacementTable, record: CheckpointRecord, resend: bool = False) -> bool:
        """Send a task's newest durable checkpoint to its replica holder, or let it wait for its turn.

        `resend` cancels a replica in flight, which may have been lost with its receiver when the table changed. Return
        whether the host must wait for the holder's acknowledgement before it treats the checkpoint as safe from loss.
        """
        task = record.task
        replica_holder = table.replica_holder(task)
        if not record.is_replicated:
            if resend or not (self._last_replica_at(replica_holder, task) or self.has_unconfirmed(task)):
                # The holder may lack the newest anchor, or have one that a rollback has undone.
                anchor = self._checkpoint_index.newest_anchor(task)
                self.offer(now, table, anchor or empty_record(task, record.role), resend)
            return False
        is_repeated = resend and self.has_unconfirmed(task)
        if not is_repeated and self.pacing.skips(table, record):
            return False
        self._waiting.pop(task, None)
        if resend:
            self._cancel(task)
        if not replica_holder:
            self.timeouts.end(task)
            return False
        self._waiting[task] = record
        return self._send(now, table, task) and replica_holder not in self.refusing_holders(task)

    def on_acked(self, now: float, key: MessageKey, node: str) -> tuple[str, int] | None:
        """Handle an acknowledgement. Return (task, label) if the message was a replica, and None otherwise."""
        if (record := self._in_flight.pop(key, None)) is None:
            return None
        self.timeouts.end(record.task)
        self.pacing.on_acked(now)
        self._last_confirmed[record.task] = node, record
        self._refusing_holders.get(record.task, {}).pop(node, None)
        return record.task, record.label

    def on_refused(self, table: PlacementTable, key: MessageKey, node: str) -> str:
        """Handle a refusal. Return the task if the message was a replica, and an empty string otherwise.

        The holder is offered no further replica of the task under this table.
        """
        if (record := self._in_flight.pop(key, None)) is None:
            return ""
        self.drop(record.task)
        self._refusing_holders.setdefault(record.task, {})[node] = table.view
        return record.task

    def on_delta_refused(self, key: MessageKey) -> bool:
        """Queue the full replica after the holder could not apply a delta. Return False if the message was no delta."""
        record = self._in_flight.get(key)
        # Only tasks that offer a smaller state for their replicas (`replica_machine`) send deltas.
        if record is None or record.replica_machine is None or self._last_confirmed.pop(record.task, None) is None:
            return False
        self._waiting.setdefault(record.task, self._in_flight.pop(key))
        return True

    def take_overdue(self, now: float) -> list[tuple[str, str]]:
        """Stop waiting for the replicas that have timed out, and return the (task, holder) of each."""
        expired = self.timeouts.take_expired(now)
        for task, node in expired:
            self._refusing_holders.setdefault(task, {})[node] = 0
        return expired

    def refusing_holders(self, task: str) -> tuple[str, ...]:
        """Return the nodes that should have stored replicas of the task, but refused or timed out.

        At most MAX_ITEMS are returned, the limit for a list in a message.
        """
        return tuple(self._refusing_holders.get(task, ()))[-MAX_ITEMS:]

    def send_waiting(self, now: float, table: PlacementTable) -> list[CheckpointRecord]:
        """Send the waiting replicas whose turn has come. Return the checkpoints that cannot be replicated at all."""
        return [record for task, record in list(self._waiting.items()) if not self._send(now, table, task)]

    def drop(self, task: str) -> None:
        """Forget a task that has left this node. Its new host fetches the newest checkpoint."""
        self._waiting.pop(task, None)
        if task in self._last_confirmed and self._last_confirmed[task][1].anchors is not None:
            del self._last_confirmed[task]  # so that the newest anchor is sent again after a rollback
        self._cancel(task)
        self.timeouts.end(task)

    def _send(self, now: float, table: PlacementTable, task: str) -> bool:
        """Send the task's replica, or leave it waiting. Return False if it cannot be sent at all."""
        record = self._waiting[task]
        replica_holder = table.replica_holder(task)
        if self._refusing_holders.get(task, {}).get(replica_holder) == table.view:
            del self._waiting[task]
            return False
        if self.pacing.rests(now, table):
            return True
        if replica_holder not in self.refusing_holders(task):
            self.timeouts.start(now, task, replica_holder)
        address = table.address_of(replica_holder)
        if (
            address is None
            or self._is_in_flight(task)
            or self._outbox.is_broadcasting_to(replica_holder, record.digests())
        ):
            return True  # without an address the replica waits for the next table
        older = self._older_unreplicated(record, replica_holder)
        # `pin` keeps blobs in memory even if their files are deleted. It returns False if one is already gone.
        if older is not None and self._blobs.pin(older.blobs):
            record = older
        else:
            del self._waiting[task]
        record = replica_of(record)  # leaves out the state that only this node needs
        if self._blobs.pin(record.blobs):  # otherwise a newer checkpoint has already replaced it on the disk
            message, blobs = build_replica_message(record, self._last_replica_at(replica_holder, task))
            key = self._outbox.send_to_host(now, address, message, blobs)
            if key is None:
                self.timeouts.end(task)
                return False
            self._in_flight[key] = record
            self.pacing.on_sent(now)
        return True

    def _older_unreplicated(self, record: CheckpointRecord, replica_holder: str) -> CheckpointRecord | None:
        """Return the checkpoint that a lockstep method must replicate before this one, or None."""
        confirmed = self._last_replica_at(replica_holder, record.task)
        # Only lockstep methods set `root_safe_label`. With anchors, a holder begins with the newest.
        if record.root_safe_label is None or (confirmed is None and record.anchors is not None):
            return None
        confirmed_label = -1 if confirmed is None else confirmed.label
        return self._checkpoint_index.oldest_between(record.task, confirmed_label, record.label, replicated=True)

    def _last_replica_at(self, replica_holder: str, task: str) -> CheckpointRecord | None:
        node, record = self._last_confirmed.get(task, ("", None))
        return record if node == replica_holder else None

    def _acked_bytes(self, task: str, node: str) -> int:
        """Return how many bytes the holder has of the task's replica.

        A waiting replica counts too, because other messages may be bringing the same blobs.
        """
        record = next((record for record in self._in_flight.values() if record.task == task), self._waiting.get(task))
        return 0 if record is None else self._outbox.endpoint.acked_bytes(node, record.digests())

    def _is_in_flight(self, task: str) -> bool:
        return any(record.task == task for record in self._in_flight.values())

    def _cancel(self, task: str) -> None:
        for key in [key for key, record in self._in_flight.items() if record.task == task]:
            self._outbox.cancel(key)
            del self._in_flight[key]
