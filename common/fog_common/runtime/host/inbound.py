"""Letters that come into a host: to whom they are given, which wait, which are refused and why.

Nothing of a letter but its view counts before the table says that its sender (the node that the broker has authenticated) may say it:

- a letter that needs a newer table here waits for it, within the room of its node (fog_common.runtime.host.state), and is then looked at anew;
- refused are letters of a dead incarnation (`dead_incarnation`), of an older view than its node is told (`stale_view`; in a job that serves: than
  its task began in), from a task that the table does not have there (`not_placed`), from a role that does not speak to the receiver's
  (`wrong_role`), from a node whose messages raised errors here again and again (`faulty`), to no task of this node (`no_such_task`), letters that
  cannot be read or name bytes that did not come with them (`malformed`), and rows of a node that may not move here (`no_consent`);
- what a letter says of the root's Saves counts from the root's node, and from those of the tasks above this node's (`Table.above`).

Letters between hosts carry Saves. A copy comes from the node of the task, if this node keeps its copies; a Fetch from the node that has the
task now; answers to a Fetch from the node that was asked. A Save counts once it was read: see `_checked`.

An ingress peer has no task: it knows no view, and what its letters say of views, incarnations and Saves does not count. It reaches tasks
of the roles that the table names for it, under its own name as the sender; any other letter of it is refused (`not_placed`).
"""

from __future__ import annotations

from typing import Any, Final

from fog_common.errors import WireError
from fog_common.runtime.checkpoints.record import Record
from fog_common.runtime.delivery.unacknowledged import Key
from fog_common.runtime.effects import HOST, Fetch, Missing, Replica, Tidings, decode_host_message
from fog_common.runtime.host.barrier import Barrier
from fog_common.runtime.host.placement_changes import Placer
from fog_common.runtime.host.state import HostState
from fog_common.runtime.machine import Blob, Delivered, Frequent, RowMessage
from fog_common.runtime.ref_traversal import refs_in
from fog_common.runtime.replicas.deltas import NO_BASE, unpacked
from fog_common.transfer.blobs import Purpose
from fog_common.transfer.frames import Offer
from fog_common.transfer.messages import Letter

COPIES_BYTES: Final = 16 << 30
"""Largest sum of the Saves that are kept here for the tasks of one other node, unless `Program.replica_bytes` is more."""
FAULTS: Final = 3
"""Messages of a node that may raise errors in tasks here, before the node is not listened to any more."""


class Inbound:
    def __init__(self, hosted: HostState, barrier: Barrier, placing: Placer) -> None:
        self._hosted = hosted
        self._barrier = barrier
        self._placing = placing
        self._given: dict[tuple[str, str], tuple[int, Key | None]] = {}
        """(node, task) -> label of the last answer to a Fetch, its letter"""

    def purpose(self, node: str, offer: Offer) -> Purpose:
        """Foresee what becomes of the large blobs of a message. This decides only where they lie: the message is checked when it has arrived."""
        table, program = self._hosted.table, self._hosted.program
        sender, receiver = table.peers.get(offer.sender), table.peers.get(offer.to)
        if offer.to == HOST:
            kept = any(peer.node == node and table.keeps(peer.task) for peer in table.peers.values())
            return "store" if kept or self._hosted.fetches.asks(node) else "use"
        if sender is None or sender.node != node:
            return "use"
        if program.saves_calls and sender.task == table.root and table.keeps(sender.task):
            return "store"
        return "wait" if receiver is not None and receiver.role in program.gathering else "use"

    def arrived(self, now: float, letter: Letter) -> None:
        hosted, content, table = self._hosted, letter.content, self._hosted.table
        if table.is_ingress(content.sender) and content.sender == letter.node:
            if table.may_ask(content.sender, content.to):
                self._deliver(letter, "")
            else:
                hosted.refuse(letter, "not_placed")
            return
        if letter.view - letter.lag > table.view:
            self._park(letter)
            return
        if table.incarnation(letter.node) > letter.incarnation:
            hosted.refuse(letter, "dead_incarnation")
            return
        newer = (letter.rewinds, letter.root_saved) > (hosted.rewinds, hosted.root_saved)
        stale = letter.view < table.view_of(letter.node)
        if newer and not stale and table.above.get(letter.node) == letter.incarnation:
            self._barrier.heard(now, letter.root_saved, letter.rewinds)
        if content.to == HOST:
            self._host_letter(now, letter)
            return
        sender = table.peers.get(content.sender)
        if stale and not (hosted.program.serves and sender is not None and letter.view >= sender.since):
            hosted.refuse(letter, "stale_view")
            return
        if sender is None or sender.node != letter.node or sender.incarnation != letter.incarnation:
            hosted.refuse(letter, "not_placed")
            return
        self._deliver(letter, sender.role)

    def _deliver(self, letter: Letter, role: str) -> None:
        """Give a letter of an allowed sender to the tasks of this node that it is for. role: of the sender; '' of an ingress peer."""
        hosted, content = self._hosted, letter.content
        peer = hosted.table.peers.get(content.to)
        targets = [content.to] if peer is not None else hosted.table.of_role(content.to)
        targets = [target for target in targets if hosted.table.mine(target)]
        if not targets:
            hosted.refuse(letter, "no_such_task")
            return
        if role and not hosted.program.may_send(role, content.to if peer is None else peer.role):
            hosted.refuse(letter, "wrong_role")
            return
        if hosted.blamed.get(letter.node, 0) >= FAULTS:
            hosted.refuse(letter, "faulty")
            return
        if any(target not in hosted.tasks for target in targets):
            self._park(letter)
            return
        try:
            message = hosted.codebook.decode_message(content.body)
            _check_refs(letter, message)
        except WireError:
            hosted.refuse(letter, "malformed")
            return
        if hosted.gate.refusal(hosted.table, message, letter.node, hosted.me.node):
            hosted.refuse(letter, "no_consent")
            return
        hosted.endpoint.accept(letter, at_once=not isinstance(message, Frequent))
        if content.blobs and role and not isinstance(message, RowMessage):
            hosted.recent.add(content.sender, content.blobs, hosted.endpoint.link_is_slow)
        if content.blobs and hosted.table.keeps(content.sender):
            hosted.foreseen[content.sender] = {meta.digest for meta in content.blobs}
        for target in targets:
            hosted.post(target, Delivered(content.sender, message))

    def unpark(self, now: float) -> None:
        """Take the letters that waited for a table, or for a task to open."""
        for letter in self._hosted.parked.take():
            self.arrived(now, letter)

    def _park(self, letter: Letter) -> None:
        """Keep the letter for later; one without room is offered again by its sender."""
        if not self._hosted.parked:
            self._hosted.change(urgent=True)  # the report says which table this host has
        if not self._hosted.parked.add(letter):
            self._hosted.count("postponed_letters_total")
            self._hosted.endpoint.postpone(letter)

    # -- letters between hosts -------------------------------------------------------------

    def replica_persisted(self, now: float, record: Record) -> None:
        """A copy, or the answer to a Fetch, is on this disk."""
        hosted = self._hosted
        if self.outdated(record):
            return
        letter = hosted.replica_letters.pop((record.task, record.label), None)
        hosted.shelf.add(record, replica=True)
        if letter is not None:
            hosted.endpoint.accept(letter)
            if not hosted.fetches.is_answer(letter, record.task):
                pass  # stale; the answer replaces it
            elif hosted.program.lockstep and getattr(decode_host_message(letter.content.body), "more", False):
                self._placing.ask(now, record.task, letter.node, record.label)
            elif self._placing.obtained(now, record.task):
                self.unpark(now)
        hosted.change(urgent=True)

    def outdated(self, record: Record) -> bool:
        """Whether the task of this copy was placed here meanwhile; its letter is then refused."""
        hosted = self._hosted
        if record.task not in hosted.tasks:
            return False
        if (letter := hosted.replica_letters.pop((record.task, record.label), None)) is not None:
            hosted.refuse(letter, "stale_view")
        return True

    def replica_unfit(self, now: float, record: Record) -> None:
        """The disk cannot hold the Save, because something is wrong with the Save itself."""
        letter = self._hosted.replica_letters.pop((record.task, record.label), None)
        if letter is not None:
            self._refuse_save(now, letter, record.task, "malformed")

    def _host_letter(self, now: float, letter: Letter) -> None:
        hosted = self._hosted
        try:
            message = decode_host_message(letter.content.body)
        except WireError:
            hosted.refuse(letter, "malformed")
            return
        if isinstance(message, Tidings):  # what it has to say stands on its envelope
            hosted.endpoint.accept(letter)
            return
        name = message.record.task if isinstance(message, Replica) else message.task
        if (reason := self._unwelcome(letter, message, name)) is not None:
            hosted.refuse(letter, reason)
            return
        match message:
            case Replica() if name in hosted.tasks:  # it runs here meanwhile: an old copy is of no use
                hosted.endpoint.accept(letter)
            case Replica() if message.packed:
                self._take_difference(now, letter, message)
            case Replica(record):
                self._take_copy(now, letter, record)
            case Fetch(_, after):
                self._give(now, letter, name, after)
            case Missing():
                hosted.endpoint.accept(letter)
                if self._placing.missing(now, name, letter.node):
                    self.unpark(now)

    def _unwelcome(self, letter: Letter, message: Replica | Fetch | Missing, name: str) -> str | None:
        """Why a letter of another host is refused, or None. An answer to a Fetch may have left before the newest table."""
        hosted, peer = self._hosted, self._hosted.table.peers.get(name)
        if not isinstance(message, Fetch) and hosted.fetches.is_answer(letter, name):
            return None
        if letter.view < hosted.table.view_of(letter.node):
            return "stale_view"
        if isinstance(message, Missing) or peer is None or peer.node != letter.node or peer.incarnation not in (0, letter.incarnation):
            return "not_placed"
        if isinstance(message, Replica) and not hosted.table.keeps(name):
            return "not_placed"
        return None

    def _take_difference(self, now: float, letter: Letter, replica: Replica) -> None:
        base = self._hosted.shelf.newest(replica.record.task, replica.base)
        try:
            record = None if base is None else unpacked(replica, base)
        except WireError:
            record = None
        if base is None or record is None or not self._hosted.refs.blobs.hold(base.blobs):
            self._hosted.refuse(letter, NO_BASE)
        else:
            self._take_copy(now, letter, record, base.blobs)

    def _take_copy(self, now: float, letter: Letter, record: Record, there: tuple[Blob, ...] = ()) -> None:
        """Write a Save of another node to this disk, if it is whole and there is room for it. there: blobs that need not come with it."""
        hosted = self._hosted
        try:
            self._checked(letter, record, there)
        except WireError:
            self._refuse_save(now, letter, record.task, "malformed")
            return
        most = max(COPIES_BYTES, hosted.program.replica_bytes)
        tasks = {peer.task for peer in hosted.table.peers.values() if peer.node == letter.node}
        if not hosted.fetches.is_answer(letter, record.task) and hosted.shelf.bytes_with(record, tasks) > most:
            hosted.refuse(letter, "copies_full", f"holds at most {most >> 20} MB of checkpoints for one node")
            return
        if (before := hosted.replica_letters.pop((record.task, record.label), None)) is not None:
            hosted.refuse(before, "repeated")  # its sender has sent it anew
        hosted.replica_letters[record.task, record.label] = letter
        if hosted.fetches.is_answer(letter, record.task):
            hosted.fetches.came(record.task)
        self._barrier.persist(record, replica=True)

    def _checked(self, letter: Letter, record: Record, there: tuple[Blob, ...]) -> None:
        """WireError unless the Save is one with which the task could go on here, and names just the blobs that came with the letter."""
        hosted = self._hosted
        peer = hosted.table.peers.get(record.task)
        came = {(meta.digest, meta.size) for meta in letter.content.blobs}
        if peer is None or record.role != peer.role or {(blob.digest, blob.size) for blob in {*record.blobs} - {*there}} != came:
            raise WireError(f"checkpoint of {record.task}: not of its role, or its blobs did not come with it")
        hosted.codebook.check(record, hosted.refs.blobs)

    def _refuse_save(self, now: float, letter: Letter, task: str, reason: str) -> None:
        """Refuse a Save. If it was to be the beginning of a task here, its sender has none that counts."""
        hosted = self._hosted
        answer = hosted.fetches.is_answer(letter, task)
        hosted.refuse(letter, reason)
        if answer and self._placing.missing(now, task, letter.node):
            self.unpark(now)

    def _give(self, now: float, letter: Letter, name: str, after: int | None) -> None:
        """Answer a Fetch with the newest Save of the task, one that is on its way to the disk included, or with the next `after` a label."""
        hosted = self._hosted
        records = [record for record in reversed(hosted.persisting) if record.task == name]
        records += filter(None, [hosted.shelf.newest(name)])
        newest = max(records, key=lambda record: record.label, default=None)
        older = hosted.shelf.following(name, after, newest.label) if newest and after is not None else None
        newest = older or newest
        blobs, label = (newest.blobs, newest.label) if newest else ((), -1)
        address = hosted.table.address_of(letter.node)
        if address is None:
            hosted.refuse(letter, "not_placed")
            return
        before, key = self._given.get((letter.node, name), (-1, None))
        if key is None or before != label or not hosted.endpoint.has(key):  # who asks again and again has one answer on its way
            if not hosted.refs.blobs.hold(blobs):
                hosted.endpoint.postpone(letter)  # its blobs have just made room for a newer Save's
                return
            self._given[letter.node, name] = (
                label,
                hosted.mail.to_host(now, address, Replica(newest, older is not None) if newest else Missing(name), blobs),
            )
            if key is not None:
                hosted.mail.cancel(key)
        hosted.endpoint.accept(letter)


def _check_refs(letter: Letter, message: Any) -> None:
    """WireError if a message names values of this process, or bytes that did not come with its letter."""
    came = {(meta.digest, meta.size) for meta in letter.content.blobs}
    for ref in refs_in(message):
        if not isinstance(ref, Blob) or (ref.digest, ref.size) not in came:
            raise WireError(f"{type(message).__name__} of {letter.content.sender} names a value that did not come with it")
