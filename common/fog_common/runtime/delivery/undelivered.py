"""Buffers the messages to those tasks of a job that have fallen silent. Does no I/O.

A task is *silent* if the coordinator has declared its node dead but has not moved the task. The node may return with
the task unchanged, and the task then gets the buffered messages. A new instance of the task needs none of them, because
the `Joined` event tells the other tasks to repeat what it needs.

A `Peer` is a task's entry in the coordinator's placement table. Its `incarnation` numbers the worker process that runs
the task, and `since` is the version of the table in which the task was placed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from fog_common.runtime.machine import Peer, Send


class UndeliveredMessages:
    """The buffered messages of each silent task. `task in undelivered` tells whether a task is silent."""

    def __init__(self) -> None:
        self._waiting: dict[str, tuple[Peer, list[tuple[str, Send]]]] = {}
        """For each task, its table entry from before it fell silent, and the (sender, command) pairs in order."""

    def __contains__(self, task: object) -> bool:
        return task in self._waiting

    def on_task_silent(self, old_peer: Peer, new_peer: Peer | None, unacked: Iterable[tuple[str, Send]]) -> None:
        """Start buffering for a task that is no longer live, beginning with the unacknowledged messages to it.

        `old_peer` and `new_peer` are its entries in the old and the new placement table. If the task was moved or
        removed, the messages are dropped instead.
        """
        if new_peer is not None and not new_peer.live and _same_assignment(old_peer, new_peer):
            self._waiting[old_peer.task] = (old_peer, [])
            for sender, send in unacked:
                self.add(sender, send)

    def add(self, sender: str, send: Send) -> None:
        """Buffer a message to a silent task.

        With `latest`, it replaces the sender's earlier `latest` messages of its type. With `newest=n`, only the n
        newest of its type stay. One with `keep` is not buffered, because the sender's durable resend queue holds it.
        """
        _, waiting = self._waiting[send.to]
        if send.latest:
            message_type = type(send.message)
            waiting[:] = [
                (old_sender, old_send)
                for old_sender, old_send in waiting
                if not (old_sender == sender and old_send.latest and type(old_send.message) is message_type)
            ]
        if send.keep is None and (sender, send) not in waiting:
            waiting.append((sender, send))
        if send.newest:
            same_type_indexes = [
                index
                for index, (old_sender, old_send) in enumerate(waiting)
                if old_sender == sender and type(old_send.message) is type(send.message)
            ]
            for index in reversed(same_type_indexes[: -send.newest]):
                del waiting[index]

    def take_for(self, peer: Peer) -> list[tuple[str, Send]]:
        """Stop buffering for a task that is live again, and return its messages in order.

        The list is empty if the task is a new instance rather than the one that fell silent.
        """
        old_peer, waiting = self._waiting.pop(peer.task, (peer, []))
        return waiting if old_peer.incarnation == peer.incarnation else []

    def forget_moved(self, table: Mapping[str, Peer]) -> None:
        """Forget the tasks that the table has moved or removed, since they cannot return unchanged."""
        for task, (old_peer, _) in list(self._waiting.items()):
            new_peer = table.get(task)
            if new_peer is None or not _same_assignment(old_peer, new_peer):
                del self._waiting[task]

    def forget_sender(self, sender: str) -> None:
        """Drop the messages of a task that has left this node or rolled back."""
        for _, waiting in self._waiting.values():
            waiting[:] = [(origin, send) for origin, send in waiting if origin != sender]

    def sent_by(self, sender: str) -> list[Send]:
        """Return the buffered messages from `sender`, whose tensors must not be garbage-collected."""
        return [send for _, waiting in self._waiting.values() for origin, send in waiting if origin == sender]


def _same_assignment(old_peer: Peer, new_peer: Peer) -> bool:
    return (new_peer.node, new_peer.since) == (old_peer.node, old_peer.since)
