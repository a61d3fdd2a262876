"""Letters that come into a host: to whom they are given, which wait, which are refused and why.

Nothing of a letter but its view counts before the table says that its sender (the node that the broker has authenticated) may say it:

- a letter that needs a newer table here waits for it, within the room of its node (fog_common.runtime.host.state), and is then looked at anew;
- refused are letters of a dead incarnation (`dead_incarnation`), of an older view than its node is told (`stale_view`; in a job that serves: than
  its task began in), from a task that the table does not have there (`not_placed`), from a role that does not speak to the receiver's
  (`wrong_role`), from a node whose messages raised errors here again and again (`faulty`), to no task of this node (`no_such_task`), letters that
  cannot be read or name bytes that did not come with them (`malformed`), and rows of a node that may not move here (`no_consent`);
- what a letter says of the root's Saves counts from the root's node, and from those of the tasks above this node's (`PlacementTable.upstream_nodes`).

Letters between hosts carry Saves. A copy comes from the node of the task, if this node keeps its copies; a Fetch from the node that has the
task now; answers to a Fetch from the node that was asked. A Save counts once it was read: see `_check_replica`.

An ingress peer has no task: it knows no view, and what its letters say of views, incarnations and Saves does not count. It reaches tasks
of the roles that the table names for it, under its own name as the sender; any other letter of it is refused (`not_placed`).
"""

from __future__ import annotations

from typing import Any, Final

from fog_common.errors import WireError
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.delivery.unacknowledged import MessageKey
from fog_common.runtime.effects import HOST_ADDRESSEE, Fetch, Missing, Replica, SafeLabelNotice, decode_host_message
from fog_common.runtime.host.barrier import CheckpointBarrier
from fog_common.runtime.host.placement_changes import PlacementHandler
from fog_common.runtime.host.state import HostState
from fog_common.runtime.machine import Blob, Delivered, FrequentMessage, RowMessage
from fog_common.runtime.ref_traversal import refs_in
from fog_common.runtime.replicas.deltas import NO_BASE, apply_delta
from fog_common.transfer.blobs import BlobPurpose
from fog_common.transfer.frames import Offer
from fog_common.transfer.messages import ReceivedMessage

MAX_REPLICA_BYTES_PER_NODE: Final = 16 << 30
"""Largest sum of the Saves that are kept here for the tasks of one other node, unless `Program.max_replica_bytes` is more."""
MAX_FAULTS_PER_NODE: Final = 3
"""Messages of a node that may raise errors in tasks here, before the node is not listened to any more."""


class InboundRouter:
    def __init__(self, host_state: HostState, barrier: CheckpointBarrier, placement_handler: PlacementHandler) -> None:
        self._host_state = host_state
        self._barrier = barrier
        self._placement_handler = placement_handler
        self._fetch_replies: dict[tuple[str, str], tuple[int, MessageKey | None]] = {}
        """(node, task) -> label of the last answer to a Fetch, its letter"""

    def blob_purpose(self, node: str, offer: Offer) -> BlobPurpose:
        """Foresee what becomes of the large blobs of a message. This decides only where they lie: the message is checked when it has arrived."""
        table, program = self._host_state.table, self._host_state.program
        sender, receiver = table.peers.get(offer.sender), table.peers.get(offer.to)
        if offer.to == HOST_ADDRESSEE:
            holds_replicas = any(
                peer.node == node and table.holds_replicas_of(peer.task) for peer in table.peers.values()
            )
            return "store" if holds_replicas or self._host_state.fetches.awaits_node(node) else "use"
        if sender is None or sender.node != node:
            return "use"
        if program.checkpoints_calls and sender.task == table.root and table.holds_replicas_of(sender.task):
            return "store"
        return "wait" if receiver is not None and receiver.role in program.aggregating_roles else "use"

    def on_message(self, now: float, envelope: ReceivedMessage) -> None:
        host_state, content, table = self._host_state, envelope.content, self._host_state.table
        if table.is_ingress(content.sender) and content.sender == envelope.node:
            if table.may_send_request(content.sender, content.to):
                self._deliver(envelope, "")
            else:
                host_state.refuse(envelope, "not_placed")
            return
        if envelope.view - envelope.view_lag > table.view:
            self._park(envelope)
            return
        if table.incarnation(envelope.node) > envelope.incarnation:
            host_state.refuse(envelope, "dead_incarnation")
            return
        has_newer_safe_label = (envelope.rollbacks, envelope.root_safe_label) > (
            host_state.rollbacks,
            host_state.root_safe_label,
        )
        stale = envelope.view < table.view_of(envelope.node)
        if has_newer_safe_label and not stale and table.upstream_nodes.get(envelope.node) == envelope.incarnation:
            self._barrier.set_root_safe_label(now, envelope.root_safe_label, envelope.rollbacks)
        if content.to == HOST_ADDRESSEE:
            self._on_host_message(now, envelope)
            return
        sender = table.peers.get(content.sender)
        if stale and not (host_state.program.serves and sender is not None and envelope.view >= sender.since):
            host_state.refuse(envelope, "stale_view")
            return
        if sender is None or sender.node != envelope.node or sender.incarnation != envelope.incarnation:
            host_state.refuse(envelope, "not_placed")
            return
        self._deliver(envelope, sender.role)

    def _deliver(self, envelope: ReceivedMessage, role: str) -> None:
        """Give a letter of an allowed sender to the tasks of this node that it is for. role: of the sender; '' of an ingress peer."""
        host_state, content = self._host_state, envelope.content
        peer = host_state.table.peers.get(content.to)
        targets = [content.to] if peer is not None else host_state.table.local_tasks_of_role(content.to)
        targets = [target for target in targets if host_state.table.is_local(target)]
        if not targets:
            host_state.refuse(envelope, "no_such_task")
            return
        if role and not host_state.program.may_send(role, content.to if peer is None else peer.role):
            host_state.refuse(envelope, "wrong_role")
            return
        if host_state.faults_by_node.get(envelope.node, 0) >= MAX_FAULTS_PER_NODE:
            host_state.refuse(envelope, "faulty")
            return
        if any(target not in host_state.tasks for target in targets):
            self._park(envelope)
            return
        try:
            message = host_state.codec.decode_message(content.body)
            _check_refs(envelope, message)
        except WireError:
            host_state.refuse(envelope, "malformed")
            return
        if host_state.consent_gate.refusal_reason(host_state.table, message, envelope.node, host_state.me.node):
            host_state.refuse(envelope, "no_consent")
            return
        host_state.endpoint.accept(envelope, ack_at_once=not isinstance(message, FrequentMessage))
        if content.blobs and role and not isinstance(message, RowMessage):
            host_state.recent_blobs.add(content.sender, content.blobs, host_state.endpoint.link_is_slow)
        if content.blobs and host_state.table.holds_replicas_of(content.sender):
            host_state.expected_replica_blobs[content.sender] = {meta.digest for meta in content.blobs}
        for target in targets:
            host_state.post(target, Delivered(content.sender, message))

    def unpark(self, now: float) -> None:
        """Take the letters that waited for a table, or for a task to open."""
        for envelope in self._host_state.parked.take():
            self.on_message(now, envelope)

    def _park(self, envelope: ReceivedMessage) -> None:
        """Keep the letter for later; one without room is offered again by its sender."""
        if not self._host_state.parked:
            self._host_state.mark_report_changed(urgent=True)  # the report says which table this host has
        if not self._host_state.parked.add(envelope):
            self._host_state.count("postponed_letters_total")
            self._host_state.endpoint.postpone(envelope)

    # -- letters between hosts -------------------------------------------------------------

    def on_replica_persisted(self, now: float, record: CheckpointRecord) -> None:
        """A copy, or the answer to a Fetch, is on this disk."""
        host_state = self._host_state
        if self.refuse_if_outdated(record):
            return
        envelope = host_state.replica_messages.pop((record.task, record.label), None)
        host_state.checkpoint_index.add(record, replica=True)
        if envelope is not None:
            host_state.endpoint.accept(envelope)
            if not host_state.fetches.is_answer(envelope, record.task):
                pass  # stale; the answer replaces it
            elif host_state.program.lockstep and getattr(decode_host_message(envelope.content.body), "more", False):
                self._placement_handler.fetch_checkpoint(now, record.task, envelope.node, record.label)
            elif self._placement_handler.on_fetch_finished(now, record.task):
                self.unpark(now)
        host_state.mark_report_changed(urgent=True)

    def refuse_if_outdated(self, record: CheckpointRecord) -> bool:
        """Whether the task of this copy was placed here meanwhile; its letter is then refused."""
        host_state = self._host_state
        if record.task not in host_state.tasks:
            return False
        if (envelope := host_state.replica_messages.pop((record.task, record.label), None)) is not None:
            host_state.refuse(envelope, "stale_view")
        return True

    def on_replica_unwritable(self, now: float, record: CheckpointRecord) -> None:
        """The disk cannot hold the Save, because something is wrong with the Save itself."""
        envelope = self._host_state.replica_messages.pop((record.task, record.label), None)
        if envelope is not None:
            self._refuse_replica(now, envelope, record.task, "malformed")

    def _on_host_message(self, now: float, envelope: ReceivedMessage) -> None:
        host_state = self._host_state
        try:
            message = decode_host_message(envelope.content.body)
        except WireError:
            host_state.refuse(envelope, "malformed")
            return
        if isinstance(message, SafeLabelNotice):  # what it has to say stands on its envelope
            host_state.endpoint.accept(envelope)
            return
        name = message.record.task if isinstance(message, Replica) else message.task
        if (reason := self._refusal_reason(envelope, message, name)) is not None:
            host_state.refuse(envelope, reason)
            return
        match message:
            case Replica() if name in host_state.tasks:  # it runs here meanwhile: an old copy is of no use
                host_state.endpoint.accept(envelope)
            case Replica() if message.delta:
                self._receive_delta(now, envelope, message)
            case Replica(record):
                self._receive_replica(now, envelope, record)
            case Fetch(_, after):
                self._answer_fetch(now, envelope, name, after)
            case Missing():
                host_state.endpoint.accept(envelope)
                if self._placement_handler.on_fetch_failed(now, name, envelope.node):
                    self.unpark(now)

    def _refusal_reason(self, envelope: ReceivedMessage, message: Replica | Fetch | Missing, name: str) -> str | None:
        """Why a letter of another host is refused, or None. An answer to a Fetch may have left before the newest table."""
        host_state, peer = self._host_state, self._host_state.table.peers.get(name)
        if not isinstance(message, Fetch) and host_state.fetches.is_answer(envelope, name):
            return None
        if envelope.view < host_state.table.view_of(envelope.node):
            return "stale_view"
        if (
            isinstance(message, Missing)
            or peer is None
            or peer.node != envelope.node
            or peer.incarnation not in (0, envelope.incarnation)
        ):
            return "not_placed"
        if isinstance(message, Replica) and not host_state.table.holds_replicas_of(name):
            return "not_placed"
        return None

    def _receive_delta(self, now: float, envelope: ReceivedMessage, replica: Replica) -> None:
        base = self._host_state.checkpoint_index.newest(replica.record.task, replica.base_label)
        try:
            record = None if base is None else apply_delta(replica, base)
        except WireError:
            record = None
        if base is None or record is None or not self._host_state.refs.blobs.pin(base.blobs):
            self._host_state.refuse(envelope, NO_BASE)
        else:
            self._receive_replica(now, envelope, record, base.blobs)

    def _receive_replica(
        self, now: float, envelope: ReceivedMessage, record: CheckpointRecord, base_blobs: tuple[Blob, ...] = ()
    ) -> None:
        """Write a Save of another node to this disk, if it is whole and there is room for it. there: blobs that need not come with it."""
        host_state = self._host_state
        try:
            self._check_replica(envelope, record, base_blobs)
        except WireError:
            self._refuse_replica(now, envelope, record.task, "malformed")
            return
        max_bytes = max(MAX_REPLICA_BYTES_PER_NODE, host_state.program.max_replica_bytes)
        tasks = {peer.task for peer in host_state.table.peers.values() if peer.node == envelope.node}
        if (
            not host_state.fetches.is_answer(envelope, record.task)
            and host_state.checkpoint_index.total_bytes_with(record, tasks) > max_bytes
        ):
            host_state.refuse(
                envelope, "copies_full", f"holds at most {max_bytes >> 20} MB of checkpoints for one node"
            )
            return
        if (previous := host_state.replica_messages.pop((record.task, record.label), None)) is not None:
            host_state.refuse(previous, "repeated")  # its sender has sent it anew
        host_state.replica_messages[record.task, record.label] = envelope
        if host_state.fetches.is_answer(envelope, record.task):
            host_state.fetches.on_answer(record.task)
        self._barrier.persist(record, replica=True)

    def _check_replica(self, envelope: ReceivedMessage, record: CheckpointRecord, base_blobs: tuple[Blob, ...]) -> None:
        """WireError unless the Save is one with which the task could go on here, and names just the blobs that came with the letter."""
        host_state = self._host_state
        peer = host_state.table.peers.get(record.task)
        received_blobs = {(meta.digest, meta.size) for meta in envelope.content.blobs}
        if (
            peer is None
            or record.role != peer.role
            or {(blob.digest, blob.size) for blob in {*record.blobs} - {*base_blobs}} != received_blobs
        ):
            raise WireError(f"checkpoint of {record.task}: not of its role, or its blobs did not come with it")
        host_state.codec.check(record, host_state.refs.blobs)

    def _refuse_replica(self, now: float, envelope: ReceivedMessage, task: str, reason: str) -> None:
        """Refuse a Save. If it was to be the beginning of a task here, its sender has none that counts."""
        host_state = self._host_state
        answers_fetch = host_state.fetches.is_answer(envelope, task)
        host_state.refuse(envelope, reason)
        if answers_fetch and self._placement_handler.on_fetch_failed(now, task, envelope.node):
            self.unpark(now)

    def _answer_fetch(self, now: float, envelope: ReceivedMessage, name: str, after: int | None) -> None:
        """Answer a Fetch with the newest Save of the task, one that is on its way to the disk included, or with the next `after` a label."""
        host_state = self._host_state
        records = [record for record in reversed(host_state.persisting) if record.task == name]
        records += filter(None, [host_state.checkpoint_index.newest(name)])
        newest = max(records, key=lambda record: record.label, default=None)
        older = (
            host_state.checkpoint_index.oldest_between(name, after, newest.label)
            if newest and after is not None
            else None
        )
        newest = older or newest
        blobs, label = (newest.blobs, newest.label) if newest else ((), -1)
        address = host_state.table.address_of(envelope.node)
        if address is None:
            host_state.refuse(envelope, "not_placed")
            return
        previous_label, key = self._fetch_replies.get((envelope.node, name), (-1, None))
        if (
            key is None or previous_label != label or not host_state.endpoint.is_pending(key)
        ):  # who asks again and again has one answer on its way
            if not host_state.refs.blobs.pin(blobs):
                host_state.endpoint.postpone(envelope)  # its blobs have just made room for a newer Save's
                return
            self._fetch_replies[envelope.node, name] = (
                label,
                host_state.outbox.send_to_host(
                    now, address, Replica(newest, older is not None) if newest else Missing(name), blobs
                ),
            )
            if key is not None:
                host_state.outbox.cancel(key)
        host_state.endpoint.accept(envelope)


def _check_refs(envelope: ReceivedMessage, message: Any) -> None:
    """WireError if a message names values of this process, or bytes that did not come with its letter."""
    received_blobs = {(meta.digest, meta.size) for meta in envelope.content.blobs}
    for ref in refs_in(message):
        if not isinstance(ref, Blob) or (ref.digest, ref.size) not in received_blobs:
            raise WireError(
                f"{type(message).__name__} of {envelope.content.sender} names a value that did not come with it"
            )
