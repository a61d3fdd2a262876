"""Messages to silent tasks. A node that was declared dead may return with its tasks unchanged, and they then get these messages.

Pure. A new instance of a task needs none of them: `Joined` tells the other tasks to repeat what it needs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from fog_common.runtime.machine import Peer, Send


class UndeliveredMessages:
    """`task in undelivered`: the task is silent and may return unchanged."""

    def __init__(self) -> None:
        self._waiting: dict[
            str, tuple[Peer, list[tuple[str, Send]]]
        ] = {}  # task -> (its entry when it fell silent, (sender, send) in order)

    def __contains__(self, task: object) -> bool:
        return task in self._waiting

    def on_task_silent(self, old_peer: Peer, new_peer: Peer | None, unacked: Iterable[tuple[str, Send]]) -> None:
        """`old_peer` is no longer live; now: its entry in the new table. sent: unacknowledged messages to it. They are dropped if it was placed anew."""
        if new_peer is not None and not new_peer.live and _same_assignment(old_peer, new_peer):
            self._waiting[old_peer.task] = (old_peer, [])
            for sender, send in unacked:
                self.add(sender, send)

    def add(self, sender: str, send: Send) -> None:
        """Add a message to a silent task. `latest` and `newest` hold as for a letter; the spool looks after messages with `keep`."""
        waiting = self._waiting[send.to][1]
        if send.latest:
            kind = type(send.message)
            waiting[:] = [
                (name, old)
                for name, old in waiting
                if not (name == sender and old.latest and type(old.message) is kind)
            ]
        if send.keep is None and (sender, send) not in waiting:
            waiting.append((sender, send))
        if send.newest:
            same_type_indexes = [
                index
                for index, (name, old) in enumerate(waiting)
                if name == sender and type(old.message) is type(send.message)
            ]
            for index in reversed(same_type_indexes[: -send.newest]):
                del waiting[index]

    def take_for(self, peer: Peer) -> list[tuple[str, Send]]:
        """The task is live again: messages for it, in order, if it is the instance that fell silent; [] for a new one."""
        old_peer, waiting = self._waiting.pop(peer.task, (peer, []))
        return waiting if old_peer.incarnation == peer.incarnation else []

    def forget_moved(self, table: Mapping[str, Peer]) -> None:
        """Forget tasks that the table places anew: they cannot return unchanged."""
        for task, (old_peer, _) in list(self._waiting.items()):
            new_peer = table.get(task)
            if new_peer is None or not _same_assignment(old_peer, new_peer):
                del self._waiting[task]

    def forget_sender(self, sender: str) -> None:
        """The task that sent them does not stand by these messages any more."""
        for _, waiting in self._waiting.values():
            waiting[:] = [(name, send) for name, send in waiting if name != sender]

    def sent_by(self, sender: str) -> list[Send]:
        """Waiting messages that `sender` has sent: their blobs must stay."""
        return [send for _, waiting in self._waiting.values() for name, send in waiting if name == sender]


def _same_assignment(old_peer: Peer, new_peer: Peer) -> bool:
    return (new_peer.node, new_peer.since) == (old_peer.node, old_peer.since)
