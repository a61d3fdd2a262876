"""Fetches the newest checkpoint of a task that has moved to this node.

The host first asks the node that the placement table names, which ran the task before. If that node has no checkpoint
or does not answer in time, the host asks the task's replica holder, and then again the nodes that did not answer. A
task starts from scratch only if all of them have said that they have no checkpoint.
"""

from __future__ import annotations

from msgspec import Struct

from fog_common.runtime.delivery.unacknowledged import HostOutbox, MessageKey
from fog_common.runtime.effects import Fetch
from fog_common.runtime.machine import Peer
from fog_common.runtime.placement_table import PlacementTable
from fog_common.runtime.replicas.timeouts import ProgressTimeouts
from fog_common.transfer.messages import ReceivedMessage


class CheckpointFetcher:
    """Tracks the open fetch of each task: which nodes have been asked, and which have not answered."""

    def __init__(self, outbox: HostOutbox) -> None:
        self._outbox = outbox
        self._pending: dict[str, _PendingFetch] = {}  # by task
        self._done: set[tuple[str, int]] = set()
        """The tasks that need no further fetch, each with the view in which it was placed here (`Peer.since`)."""
        self.timeouts = ProgressTimeouts(lambda _, node: outbox.endpoint.received_bytes(node))

    def source(self, table: PlacementTable, peer: Peer) -> str:
        """Return the node to ask before the task starts here, or an empty string if there is none.

        This is the node that the table names, unless the fetch has already moved on to the replica holder. `peer` is
        the task's entry in the table.
        """
        if (peer.task, peer.since) in self._done:
            return ""
        table_source = table.checkpoint_source(peer.task)
        pending = self._pending.get(peer.task)
        if pending and pending.table_source == table_source and pending.source == table.replica_holder(peer.task):
            return pending.source
        return table_source

    def fetch(self, now: float, table: PlacementTable, task: str, source: str, after: int | None = None) -> None:
        """Ask the node `source` for the task's newest checkpoint, or for the next one after round or step `after`.

        The host repeats this with every new table, because the transport layer may have dropped the earlier request.
        """
        previous = self._pending.get(task)
        table_source = table.checkpoint_source(task)
        if previous is not None and previous.key is not None:
            self._outbox.cancel(previous.key)
        tried_views: dict[str, int] = {}
        timed_out_nodes: tuple[str, ...] = ()
        if previous is not None and previous.table_source == table_source:
            tried_views = previous.tried_views
            timed_out_nodes = previous.timed_out_nodes
        address = table.address_of(source)
        key = self._outbox.send_to_host(now, address, Fetch(task, after)) if address is not None else None
        other_timed_out = tuple(node for node in timed_out_nodes if node != source)
        # A node that was asked before keeps its first view, so that its answer to that request still counts.
        tried_views = {source: table.view_of(source), **tried_views}
        self._pending[task] = _PendingFetch(table_source, source, key, tried_views, other_timed_out)
        self.timeouts.start(now, task, source)

    def is_answer(self, message: ReceivedMessage, task: str) -> bool:
        """Whether the message answers the task's open fetch.

        Nodes get new tables at different times, so the sender need only have the view for which it was first asked.
        """
        pending = self._pending.get(task)
        if pending is None or message.node not in pending.tried_views:
            return False
        return message.view >= pending.tried_views[message.node]

    def awaits_node(self, node: str) -> bool:
        """Whether any open fetch has asked that node."""
        return any(node in pending.tried_views for pending in self._pending.values())

    def on_answer(self, task: str) -> None:
        """Stop the timeout, because an answer has arrived and is being written to the disk."""
        self.timeouts.end(task)

    def record_failure(self, task: str, node: str, timed_out: bool) -> bool:
        """Record that the node has no checkpoint of the task, or has not answered.

        Return False if the fetch has since moved on to another node.
        """
        pending = self._pending.get(task)
        if pending is None:
            return True
        other_timed_out = tuple(other for other in pending.timed_out_nodes if other != node)
        pending.timed_out_nodes = (*other_timed_out, node) if timed_out else other_timed_out
        if pending.source == node:
            self.timeouts.end(task)
        return pending.source == node

    def next_source(self, task: str, replica_holder: str) -> str:
        """Return the next node that may have a checkpoint of the task, or an empty string if none is left."""
        pending = self._pending.get(task)
        if pending is None:
            return ""
        if replica_holder and replica_holder not in pending.tried_views:
            return replica_holder
        return next(iter(pending.timed_out_nodes), "")

    def end(self, task: str) -> bool:
        """Close the fetch, because the checkpoint is here or does not exist. Return False if none was open."""
        self.timeouts.end(task)
        return self._pending.pop(task, None) is not None

    def mark_done(self, peer: Peer) -> None:
        """Record that this instance of the task starts from what is on this disk, so that it is not fetched again."""
        self._done.add((peer.task, peer.since))

    def forget_moved_tasks(self, table: PlacementTable) -> None:
        """Close the fetches of tasks that are no longer placed here."""
        for task in [task for task in self._pending if not table.is_local(task)]:
            self.end(task)


class _PendingFetch(Struct):
    """A fetch that has not been answered yet."""

    table_source: str
    """The node that the table names."""
    source: str
    """The node that was asked last."""
    key: MessageKey | None
    """Identifies the request in the outbox, so that it can be cancelled. It is None if no request was sent."""
    tried_views: dict[str, int]
    """For each node that was asked, the oldest view in which its table agreed with ours at the first request."""
    timed_out_nodes: tuple[str, ...]
    """The nodes that have not answered in time, oldest first."""
