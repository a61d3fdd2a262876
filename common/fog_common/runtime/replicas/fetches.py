"""Fetches of a host: for each task placed here, a request to the node that had it before for its newest Save.

If that node has none, or does not answer (fog_common.runtime.replicas.timeouts), the task's buddy is asked, then those again that did not answer: a task
begins anew only if everybody has said that there is no Save.
"""

from __future__ import annotations

from msgspec import Struct, structs

from fog_common.runtime.delivery.unacknowledged import HostOutbox, MessageKey
from fog_common.runtime.effects import Fetch
from fog_common.runtime.machine import Peer
from fog_common.runtime.placement_table import PlacementTable
from fog_common.runtime.replicas.timeouts import ProgressTimeouts
from fog_common.transfer.messages import ReceivedMessage


class CheckpointFetcher:
    def __init__(self, outbox: HostOutbox) -> None:
        self._outbox = outbox
        self._pending: dict[str, _PendingFetch] = {}  # by task
        self._done: set[tuple[str, int]] = set()  # (task, since) that need not be asked for again
        self.timeouts = ProgressTimeouts(lambda _, node: outbox.endpoint.received_bytes(node))

    def source(self, table: PlacementTable, peer: Peer) -> str:
        """The node to ask before the task begins here, its buddy if that was asked last; '' if none."""
        if (peer.task, peer.since) in self._done:
            return ""
        table_source, pending = table.checkpoint_source(peer.task), self._pending.get(peer.task)
        is_asking_holder = (
            pending is not None
            and pending.table_source == table_source
            and pending.source == table.replica_holder(peer.task)
        )
        return pending.source if pending is not None and is_asking_holder else table_source

    def fetch(self, now: float, table: PlacementTable, task: str, source: str, after: int | None = None) -> None:
        """Ask `source` for the task's newest Save, again with every table: the endpoint may have dropped the earlier letter. after: see Fetch."""
        previous, table_source = self._pending.get(task), table.checkpoint_source(task)
        if previous is not None and previous.key is not None:
            self._outbox.cancel(previous.key)
        tried_views, timed_out_nodes = (
            (previous.tried_views, previous.timed_out_nodes)
            if previous is not None and previous.table_source == table_source
            else ({}, ())
        )
        address = table.address_of(source)
        key = self._outbox.send_to_host(now, address, Fetch(task, after)) if address is not None else None
        others = tuple(node for node in timed_out_nodes if node != source)
        self._pending[task] = _PendingFetch(
            table_source, source, key, {source: table.view_of(source), **tried_views}, others
        )
        self.timeouts.start(now, task, source)

    def is_answer(self, message: ReceivedMessage, task: str) -> bool:
        """Whether the letter answers our Fetch; its view may be older than the newest table."""
        pending = self._pending.get(task)
        return pending is not None and message.view >= pending.tried_views.get(message.node, message.view + 1)

    def awaits_node(self, node: str) -> bool:
        """Whether an answer of that node is awaited."""
        return any(node in pending.tried_views for pending in self._pending.values())

    def on_answer(self, task: str) -> None:
        """An answer is on its way to the disk."""
        self.timeouts.end(task)

    def record_failure(self, task: str, node: str, timed_out: bool) -> bool:
        """The node has no Save of the task, or does not answer. False if it is not the one that was asked last."""
        pending = self._pending.get(task)
        if pending is None:
            return True
        others = tuple(other for other in pending.timed_out_nodes if other != node)
        self._pending[task] = structs.replace(pending, timed_out_nodes=(*others, node) if timed_out else others)
        if pending.source == node:
            self.timeouts.end(task)
        return pending.source == node

    def next_source(self, task: str, replica_holder: str) -> str:
        """Who else may have a Save of the task; '' if nobody."""
        pending = self._pending.get(task)
        if pending is None:
            return ""
        return (
            replica_holder
            if replica_holder and replica_holder not in pending.tried_views
            else next(iter(pending.timed_out_nodes), "")
        )

    def end(self, task: str) -> bool:
        """The Save is here, or does not exist. False if the task has no open Fetch."""
        self.timeouts.end(task)
        return self._pending.pop(task, None) is not None

    def mark_done(self, peer: Peer) -> None:
        """This instance of the task begins with the Saves that are here; later tables do not ask again."""
        self._done.add((peer.task, peer.since))

    def forget_moved_tasks(self, table: PlacementTable) -> None:
        """Drop the Fetches of tasks that are not placed here any more."""
        for task in [task for task in self._pending if not table.is_local(task)]:
            self.end(task)


class _PendingFetch(Struct, frozen=True):
    """A Fetch that is not answered yet."""

    table_source: str
    """The node that the table names."""
    source: str
    """The one that was asked last."""
    key: MessageKey | None
    tried_views: dict[str, int]
    """Node -> view of its table when it was asked first."""
    timed_out_nodes: tuple[str, ...]
    """Those that have not answered, oldest first."""
