"""Fetches of a host: for each task placed here, a request to the node that had it before for its newest Save.

If that node has none, or does not answer (fog_common.runtime.replicas.timeouts), the task's buddy is asked, then those again that did not answer: a task
begins anew only if everybody has said that there is no Save.
"""

from __future__ import annotations

from msgspec import Struct, structs

from fog_common.runtime.delivery.unacknowledged import Key, Outbox
from fog_common.runtime.effects import Fetch
from fog_common.runtime.machine import Peer
from fog_common.runtime.placement_table import Table
from fog_common.runtime.replicas.timeouts import Timeouts
from fog_common.transfer.messages import Letter


class Fetches:
    def __init__(self, mail: Outbox) -> None:
        self._mail = mail
        self._asked: dict[str, _Asked] = {}  # by task
        self._done: set[tuple[str, int]] = set()  # (task, since) that need not be asked for again
        self.timeouts = Timeouts(lambda _, node: mail.endpoint.received(node))

    def source(self, table: Table, peer: Peer) -> str:
        """The node to ask before the task begins here, its buddy if that was asked last; '' if none."""
        if (peer.task, peer.since) in self._done:
            return ""
        named, asked = table.source(peer.task), self._asked.get(peer.task)
        goes_on = asked is not None and asked.named == named and asked.source == table.buddy(peer.task)
        return asked.source if asked is not None and goes_on else named

    def ask(self, now: float, table: Table, task: str, source: str, after: int | None = None) -> None:
        """Ask `source` for the task's newest Save, again with every table: the endpoint may have dropped the earlier letter. after: see Fetch."""
        before, named = self._asked.get(task), table.source(task)
        if before is not None and before.key is not None:
            self._mail.cancel(before.key)
        tried, silent = (before.tried, before.silent) if before is not None and before.named == named else ({}, ())
        address = table.address_of(source)
        key = self._mail.to_host(now, address, Fetch(task, after)) if address is not None else None
        others = tuple(node for node in silent if node != source)
        self._asked[task] = _Asked(named, source, key, {source: table.view_of(source), **tried}, others)
        self.timeouts.wait(now, task, source)

    def is_answer(self, letter: Letter, task: str) -> bool:
        """Whether the letter answers our Fetch; its view may be older than the newest table."""
        asked = self._asked.get(task)
        return asked is not None and letter.view >= asked.tried.get(letter.node, letter.view + 1)

    def asks(self, node: str) -> bool:
        """Whether an answer of that node is awaited."""
        return any(node in asked.tried for asked in self._asked.values())

    def came(self, task: str) -> None:
        """An answer is on its way to the disk."""
        self.timeouts.end(task)

    def failed(self, task: str, node: str, silent: bool) -> bool:
        """The node has no Save of the task, or does not answer. False if it is not the one that was asked last."""
        asked = self._asked.get(task)
        if asked is None:
            return True
        others = tuple(other for other in asked.silent if other != node)
        self._asked[task] = structs.replace(asked, silent=(*others, node) if silent else others)
        if asked.source == node:
            self.timeouts.end(task)
        return asked.source == node

    def following(self, task: str, buddy: str) -> str:
        """Who else may have a Save of the task; '' if nobody."""
        asked = self._asked.get(task)
        if asked is None:
            return ""
        return buddy if buddy and buddy not in asked.tried else next(iter(asked.silent), "")

    def end(self, task: str) -> bool:
        """The Save is here, or does not exist. False if the task has no open Fetch."""
        self.timeouts.end(task)
        return self._asked.pop(task, None) is not None

    def done(self, peer: Peer) -> None:
        """This instance of the task begins with the Saves that are here; later tables do not ask again."""
        self._done.add((peer.task, peer.since))

    def forget_others(self, table: Table) -> None:
        """Drop the Fetches of tasks that are not placed here any more."""
        for task in [task for task in self._asked if not table.mine(task)]:
            self.end(task)


class _Asked(Struct, frozen=True):
    """A Fetch that is not answered yet."""

    named: str
    """The node that the table names."""
    source: str
    """The one that was asked last."""
    key: Key | None
    tried: dict[str, int]
    """Node -> view of its table when it was asked first."""
    silent: tuple[str, ...]
    """Those that have not answered, oldest first."""
