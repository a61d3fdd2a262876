"""Decides whether each message that reaches a host is delivered, parked for later or refused.

The sender of a message is the node that the broker authenticated. Nothing in a message but its view is trusted until
the table confirms that this node may send it.

A message that needs a newer table, or whose receiver has not started yet, is *parked* within its node's quota (see
`ParkedMessages`) and examined again later. A message is refused for these reasons:

- `dead_incarnation`: it comes from a worker that has been replaced.
- `stale_view`: its view is older than the one that its node has been sent. In a serving job, it is refused only if its
  view is also older than the one in which its task began.
- `not_placed`: the table does not have the sending task on that node.
- `wrong_role`: the sender's role may not send to the receiver's.
- `faulty`: messages from that node have repeatedly raised errors here.
- `no_such_task`: it is addressed to no task of this node.
- `malformed`: it cannot be decoded, or refers to blobs that did not come with it.
- `no_consent`: it carries raw data rows that may not move here.

Every header also carries the label of the newest safe, that is replicated, checkpoint of the root. That label is
trusted only from the root's node and from the nodes of this node's parent tasks (`PlacementTable.upstream_nodes`).

Messages between hosts carry checkpoints. A replica must come from the task's node, and this node must be its replica
holder. A `Fetch`, the request for the checkpoint of a task that has moved, must come from the node that now has the
task, and its answer from a node that was asked. A checkpoint is accepted only after it has been decoded and checked
(see `_check_replica`).

An *ingress peer* is a client without a task. It knows no view, so the view, incarnation and safe label in its messages
are ignored. It may send, under its own name, to the roles that the table lists for it. Any other message from it is
refused as `not_placed`.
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
from fog_common.runtime.machine import Blob, Delivered, PerRequestMessage, RowMessage
from fog_common.runtime.ref_traversal import refs_in
from fog_common.runtime.replicas.deltas import NO_BASE, apply_delta
from fog_common.transfer.blobs import BlobPurpose
from fog_common.transfer.frames import Offer
from fog_common.transfer.messages import ReceivedMessage

MAX_REPLICA_BYTES_PER_NODE: Final = 16 << 30
"""The limit on the replicas held for the tasks of one other node, unless `Program.max_replica_bytes` is higher."""
MAX_FAULTS_PER_NODE: Final = 3
"""How many messages of a node may raise errors in local tasks before its further messages are refused."""


class InboundRouter:
    """Checks incoming messages, delivers them to local tasks, stores replicas and answers fetches."""

    def __init__(self, host_state: HostState, barrier: CheckpointBarrier, placement_handler: PlacementHandler) -> None:
        self._host_state = host_state
        self._barrier = barrier
        self._placement_handler = placement_handler
        self._fetch_replies: dict[tuple[str, str], tuple[int, MessageKey | None]] = {}
        """For each (node, task), the label and the message key of the last answer to a `Fetch`."""

    def blob_purpose(self, node: str, offer: Offer) -> BlobPurpose:
        """Predict whether the large blobs of a message will be stored, wait for aggregation or be used now.

        `offer` announces the message ahead of its blobs. This decides only where the blobs are put. The message itself
        is checked when it has arrived.
        """
        table = self._host_state.table
        program = self._host_state.program
        sender = table.peers.get(offer.sender)
        receiver = table.peers.get(offer.to)
        if offer.to == HOST_ADDRESSEE:
            holds_replicas = any(
                peer.node == node and table.holds_replicas_of(peer.task) for peer in table.peers.values()
            )
            return "store" if holds_replicas or self._host_state.fetches.awaits_node(node) else "use"
        if sender is None or sender.node != node:
            return "use"
        # With `checkpoints_calls`, the model that the root sends out to open a round will also be part of its
        # checkpoint, whose replica is stored here.
        if program.checkpoints_calls and sender.task == table.root and table.holds_replicas_of(sender.task):
            return "store"
        return "wait" if receiver is not None and receiver.role in program.aggregating_roles else "use"

    def on_message(self, now: float, envelope: ReceivedMessage) -> None:
        """Check a message's origin against the table, and deliver, park or refuse it."""
        host_state = self._host_state
        content = envelope.content
        table = host_state.table
        if table.is_ingress(content.sender) and content.sender == envelope.node:
            if table.may_send_request(content.sender, content.to):
                self._deliver(envelope, role="")
            else:
                host_state.refuse(envelope, "not_placed")
            return
        # The sender's last `view_lag` views changed nothing in this node's table, so this node need not have them.
        if envelope.view - envelope.view_lag > table.view:
            self._park(envelope)
            return
        if table.incarnation(envelope.node) > envelope.incarnation:
            host_state.refuse(envelope, "dead_incarnation")
            return
        # `rollbacks` counts how often the root has gone back to an older checkpoint, after which a lower label is
        # newer.
        announced = (envelope.rollbacks, envelope.root_safe_label)
        has_newer_safe_label = announced > (host_state.rollbacks, host_state.root_safe_label)
        stale = envelope.view < table.view_of(envelope.node)
        if has_newer_safe_label and not stale and table.upstream_nodes.get(envelope.node) == envelope.incarnation:
            self._barrier.set_root_safe_label(now, envelope.root_safe_label, envelope.rollbacks)
        if content.to == HOST_ADDRESSEE:
            self._on_host_message(now, envelope)
            return
        sender = table.peers.get(content.sender)
        if stale:
            # In a serving job, any view since the one in which the sender was placed is still valid.
            is_still_valid = host_state.program.serves and sender is not None and envelope.view >= sender.since
            if not is_still_valid:
                host_state.refuse(envelope, "stale_view")
                return
        if sender is None or sender.node != envelope.node or sender.incarnation != envelope.incarnation:
            host_state.refuse(envelope, "not_placed")
            return
        self._deliver(envelope, sender.role)

    def _deliver(self, envelope: ReceivedMessage, role: str) -> None:
        """Deliver a message from an authorised sender to the local tasks that it addresses.

        `role` is the sender's role, and is empty for an ingress peer.
        """
        host_state = self._host_state
        content = envelope.content
        table = host_state.table
        peer = table.peers.get(content.to)
        targets = [content.to] if peer is not None else table.local_tasks_of_role(content.to)
        targets = [target for target in targets if table.is_local(target)]
        if not targets:
            host_state.refuse(envelope, "no_such_task")
            return
        receiver_role = content.to if peer is None else peer.role  # a broadcast is addressed to a role
        if role and not host_state.program.may_send(role, receiver_role):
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
        if host_state.consent_gate.refusal_reason(table, message, envelope.node, host_state.me.node):
            host_state.refuse(envelope, "no_consent")
            return
        # Several PerRequestMessages share one acknowledgement.
        host_state.endpoint.accept(envelope, ack_at_once=not isinstance(message, PerRequestMessage))
        # Keep the blobs for a while, so that they need not cross the network again if the message is repeated.
        if content.blobs:
            if role and not isinstance(message, RowMessage):
                host_state.recent_blobs.add(content.sender, content.blobs, host_state.endpoint.link_is_slow)
            host_state.replication.pacing.count((envelope.node,), sum(meta.size for meta in content.blobs))
            if table.holds_replicas_of(content.sender):
                host_state.expected_replica_blobs[content.sender] = {meta.digest for meta in content.blobs}
        for target in targets:
            host_state.post(target, Delivered(content.sender, message))

    def unpark(self, now: float) -> None:
        """Examine the parked messages again, after a new table has arrived or a task has started."""
        for envelope in self._host_state.parked.take():
            self.on_message(now, envelope)

    def _park(self, envelope: ReceivedMessage) -> None:
        """Keep the message for later. If its node's quota is used up, its sender has to offer it again."""
        host_state = self._host_state
        if not host_state.parked:
            host_state.mark_report_changed(urgent=True)  # the report says which table this host has
        if not host_state.parked.add(envelope):
            host_state.count("postponed_letters_total")  # the metric calls messages "letters"
            host_state.endpoint.postpone(envelope)

    # -- messages between hosts ------------------------------------------------------------

    def on_replica_persisted(self, now: float, record: CheckpointRecord) -> None:
        """Acknowledge a replica that is now on this disk. If it answers a fetch, continue that fetch."""
        host_state = self._host_state
        if self.refuse_if_outdated(record):
            return
        envelope = host_state.replica_messages.pop((record.task, record.label), None)
        host_state.checkpoint_index.add(record, replica=True)
        if envelope is not None:
            host_state.endpoint.accept(envelope)
            if not host_state.fetches.is_answer(envelope, record.task):
                pass  # an ordinary replica, which does not end a fetch
            elif host_state.program.lockstep and getattr(decode_host_message(envelope.content.body), "more", False):
                # With `lockstep`, all tasks must resume from one label. So if the sender has `more`, fetch those too.
                self._placement_handler.fetch_checkpoint(now, record.task, envelope.node, record.label)
            elif self._placement_handler.on_fetch_finished(now, record.task):
                self.unpark(now)
        host_state.mark_report_changed(urgent=True)

    def refuse_if_outdated(self, record: CheckpointRecord) -> bool:
        """Refuse a replica if its task has started here in the meantime, and return whether it has."""
        host_state = self._host_state
        if record.task not in host_state.tasks:
            return False
        if (envelope := host_state.replica_messages.pop((record.task, record.label), None)) is not None:
            host_state.refuse(envelope, "stale_view")
        return True

    def on_replica_unwritable(self, now: float, record: CheckpointRecord) -> None:
        """Refuse a replica that cannot be written because of a fault in the record itself."""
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
        if isinstance(message, SafeLabelNotice):  # only its header matters, and that has been read
            host_state.endpoint.accept(envelope)
            return
        name = message.record.task if isinstance(message, Replica) else message.task
        if (reason := self._refusal_reason(envelope, message, name)) is not None:
            host_state.refuse(envelope, reason)
            return
        match message:
            case Replica() if name in host_state.tasks:  # the task runs here now, so the replica is useless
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
        """Return why a message from another host must be refused, or None.

        An answer to a `Fetch` is allowed even if it left before the newest table.
        """
        host_state = self._host_state
        peer = host_state.table.peers.get(name)
        if not isinstance(message, Fetch) and host_state.fetches.is_answer(envelope, name):
            return None
        if envelope.view < host_state.table.view_of(envelope.node):
            return "stale_view"
        if (
            isinstance(message, Missing)
            or peer is None
            or peer.node != envelope.node
            or peer.incarnation not in (0, envelope.incarnation)  # 0 means that its worker is not ready yet
            or (isinstance(message, Replica) and not host_state.table.holds_replicas_of(name))
        ):
            return "not_placed"
        return None

    def _receive_delta(self, now: float, envelope: ReceivedMessage, replica: Replica) -> None:
        """Rebuild a replica that was sent as its difference from `base`, an older replica on this disk."""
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
        """Write another node's checkpoint to this disk, if it is valid and fits into that node's quota.

        `base_blobs` are already here, and need not come with the message.
        """
        host_state = self._host_state
        try:
            self._check_replica(envelope, record, base_blobs)
        except WireError:
            self._refuse_replica(now, envelope, record.task, "malformed")
            return
        max_bytes = max(MAX_REPLICA_BYTES_PER_NODE, host_state.program.max_replica_bytes)
        sender_tasks = {peer.task for peer in host_state.table.peers.values() if peer.node == envelope.node}
        is_answer = host_state.fetches.is_answer(envelope, record.task)
        if not is_answer and host_state.checkpoint_index.total_bytes_with(record, sender_tasks) > max_bytes:
            host_state.refuse(
                envelope, "copies_full", f"holds at most {max_bytes >> 20} MB of checkpoints for one node"
            )
            return
        if (previous := host_state.replica_messages.pop((record.task, record.label), None)) is not None:
            host_state.refuse(previous, "repeated")  # its sender has sent it again
        host_state.replica_messages[record.task, record.label] = envelope
        if is_answer:
            host_state.fetches.on_answer(record.task)
        self._barrier.persist(record, replica=True)

    def _check_replica(self, envelope: ReceivedMessage, record: CheckpointRecord, base_blobs: tuple[Blob, ...]) -> None:
        """Raise `WireError` unless the task could continue from the checkpoint and exactly its blobs came with it."""
        host_state = self._host_state
        peer = host_state.table.peers.get(record.task)
        received_blobs = {(meta.digest, meta.size) for meta in envelope.content.blobs}
        needed_blobs = {(blob.digest, blob.size) for blob in {*record.blobs} - {*base_blobs}}
        if peer is None or record.role != peer.role or needed_blobs != received_blobs:
            raise WireError(f"checkpoint of {record.task}: not of its role, or its blobs did not come with it")
        host_state.codec.check(record, host_state.refs.blobs)

    def _refuse_replica(self, now: float, envelope: ReceivedMessage, task: str, reason: str) -> None:
        """Refuse a checkpoint. If it answered a fetch, proceed as if its sender had none."""
        host_state = self._host_state
        answers_fetch = host_state.fetches.is_answer(envelope, task)
        host_state.refuse(envelope, reason)
        if answers_fetch and self._placement_handler.on_fetch_failed(now, task, envelope.node):
            self.unpark(now)

    def _answer_fetch(self, now: float, envelope: ReceivedMessage, name: str, after: int | None) -> None:
        """Send the task's newest checkpoint, even one that is still being written, or the next one above `after`."""
        host_state = self._host_state
        records = [record for record in reversed(host_state.persisting) if record.task == name]
        if newest_on_disk := host_state.checkpoint_index.newest(name):
            records.append(newest_on_disk)
        newest = max(records, key=lambda record: record.label, default=None)
        older = None
        if newest and after is not None:
            older = host_state.checkpoint_index.oldest_between(name, after, newest.label)
        chosen = older or newest
        blobs = chosen.blobs if chosen else ()
        label = chosen.label if chosen else -1
        address = host_state.table.address_of(envelope.node)
        if address is None:
            host_state.refuse(envelope, "not_placed")
            return
        previous_label, previous_key = self._fetch_replies.get((envelope.node, name), (-1, None))
        # A node that asks repeatedly has only one answer in flight.
        if previous_key is None or previous_label != label or not host_state.endpoint.is_pending(previous_key):
            if not host_state.refs.blobs.pin(blobs):
                host_state.endpoint.postpone(envelope)  # a newer checkpoint has just replaced its blobs
                return
            reply: Replica | Missing = Replica(chosen, more=older is not None) if chosen else Missing(name)
            reply_key = host_state.outbox.send_to_host(now, address, reply, blobs)
            self._fetch_replies[envelope.node, name] = (label, reply_key)
            if previous_key is not None:
                host_state.outbox.cancel(previous_key)
        host_state.endpoint.accept(envelope)


def _check_refs(envelope: ReceivedMessage, message: Any) -> None:
    """Raise `WireError` if a message refers to values of this process, or to blobs that did not come with it."""
    received_blobs = {(meta.digest, meta.size) for meta in envelope.content.blobs}
    for ref in refs_in(message):
        if not isinstance(ref, Blob) or (ref.digest, ref.size) not in received_blobs:
            raise WireError(
                f"{type(message).__name__} of {envelope.content.sender} names a value that did not come with it"
            )
