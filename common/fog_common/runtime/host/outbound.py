"""Routes what a host's tasks send: messages, broadcasts and the job's result.

Every handle in a message is encoded as a blob here.

A message with `keep`, a label, also goes into the sender's spool. From there it can be sent again until the root has a
safe (replicated) checkpoint with that label. A message with `latest` is made obsolete by a newer one of its type to the
same receiver.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.runtime.checkpoints.spool import MAX_SPOOLED_IN_FLIGHT
from fog_common.runtime.effects import RESULT_ADDRESSEE, Result
from fog_common.runtime.host.state import HostState
from fog_common.runtime.host.task import RunningTask
from fog_common.runtime.machine import Blob, Broadcast, Delivered, Finish, Peer, RowMessage, Send, Started
from fog_common.runtime.personalised_models import ModelCollector
from fog_common.runtime.ref_traversal import map_refs, refs_in
from fog_common.transfer.messages import Address
from fog_common.wire import topics
from fog_common.wire.text import printable

REMEMBERED_DELIVERIES: Final = 16
_encoder = msgspec.msgpack.Encoder()


class OutboundRouter:
    """Sends each message to a local task, another node or an ingress peer (a client), and resends it when needed."""

    def __init__(self, host_state: HostState) -> None:
        self._host_state = host_state
        self._delivered: deque[tuple[str, Send, tuple[str, int, int]]] = deque(maxlen=REMEMBERED_DELIVERIES)
        """The last spooled messages with blobs that were accepted, as (sender, command, receiving instance)."""

    def perform(self, now: float, task: RunningTask, command: Send | Broadcast | Finish) -> None:
        """Perform a command that no checkpoint holds back any more."""
        match command:
            case Send():
                self.send(now, task, command)
            case Broadcast():
                self._broadcast(now, task, command)
            case Finish():
                self._finish(now, task, command)

    def add_to_spool(self, task: RunningTask, send: Send) -> Send:
        """Put a message into the task's spool, and return it with its handles replaced by blobs."""
        with_blobs: Send = map_refs(send, lambda ref: self._host_state.refs.blob(task.peer.task, ref))
        task.spool.add(with_blobs)
        return with_blobs

    def send(self, now: float, task: RunningTask, send: Send) -> None:
        host_state = self._host_state
        name = task.peer.task
        if send.keep is not None:
            if send.keep <= host_state.root_safe_label:
                task.spool.remove(send)  # the root's checkpoint came to cover it while it was held back
                return
            send = self.add_to_spool(task, send)
        table = host_state.table
        peer = table.peers.get(send.to)
        if table.is_ingress(send.to):
            address = table.address_of(send.to)
            # `prepare_reply` drops the earlier replies that this one supersedes, and is False if the client has gone.
            if address is not None and host_state.sessions.prepare_reply(send.to):
                self._send_remote(now, name, self._with_blobs(name, send), address)
                return
        if peer is None or not peer.live:
            host_state.count("sends_without_receiver_total")  # a spooled message leaves once the receiver is placed
            # `undelivered` buffers messages for tasks whose nodes have fallen silent and may return.
            if send.to in host_state.undelivered and send.keep is None:
                host_state.undelivered.add(name, self._with_blobs(name, send))
            return
        with_blobs = self._with_blobs(name, send)
        if peer.node == host_state.me.node:
            host_state.post(send.to, Delivered(name, with_blobs.message))
            return
        # `mark_ready` queues the message for sending, and is False if it is no longer in the spool.
        if send.keep is not None and task.spool.mark_ready(with_blobs):
            self.send_spooled(now, task, send.to)
        else:
            self._send_remote(now, name, with_blobs, table.address(peer))

    def _with_blobs(self, name: str, send: Send) -> Send:
        """Return a message of the task `name` with its handles replaced by blobs.

        With `send.once`, the blobs are for a single use, and are neither hashed nor stored.
        """
        return map_refs(send, lambda ref: self._host_state.refs.blob(name, ref, send.once))

    def send_spooled(self, now: float, task: RunningTask, to: str) -> None:
        """Send the next spooled messages to a task on another node, up to the limit on messages in flight."""
        host_state = self._host_state
        name = task.peer.task
        peer = host_state.table.peers.get(to)
        if peer is not None and peer.live and peer.node != host_state.me.node:
            free_window = MAX_SPOOLED_IN_FLIGHT - host_state.outbox.count_spooled_in_flight(name, to)
            for send in task.spool.take_ready(to, free_window):
                self._send_remote(now, name, send, host_state.table.address(peer))

    def _send_remote(self, now: float, name: str, send: Send, to: Address) -> None:
        """Send a message to another node, unless it carries data rows that may not go there."""
        if not self._withhold_if_forbidden(now, name, send, to.node):
            size_bytes = self._host_state.outbox.send(now, name, send, to)
            self._host_state.replication.pacing.count((to.node,), size_bytes)

    def _withhold_if_forbidden(self, now: float, name: str, send: Send, to: str) -> bool:
        """Return whether the message has raw training rows that may not go to the node `to`, and record it if so."""
        host_state = self._host_state
        if reason := host_state.consent_gate.refusal_reason(host_state.table, send.message, host_state.me.node, to):
            host_state.count("withheld_rows_total")
            host_state.event_log.record(now, "rows withheld", name, (to, reason))
        return bool(reason)

    def cancel_forbidden_rows(self, now: float) -> None:
        """Cancel the pending messages whose data rows may no longer go to their receivers."""
        peers = self._host_state.table.peers
        for key, name, send in self._host_state.outbox.pending_sends():
            if send.to in peers and self._withhold_if_forbidden(now, name, send, peers[send.to].node):
                self._host_state.outbox.cancel(key)

    def _broadcast(self, now: float, task: RunningTask, broadcast: Broadcast) -> None:
        host_state = self._host_state
        name = task.peer.task
        peers = [
            peer
            for peer in host_state.table.peers.values()
            if peer.role == broadcast.role and peer.live and peer.task != name
        ]
        if not peers:
            return
        # Send one by one if the broadcast has no subscribers, or has data rows, which any subscriber could read.
        has_subscribers = host_state.program.may_broadcast(task.peer.role, broadcast.role)
        if not has_subscribers or isinstance(broadcast.message, RowMessage):
            for peer in peers:
                self.send(now, task, Send(peer.task, broadcast.message, latest=broadcast.latest))
            return
        with_blobs: Broadcast = map_refs(broadcast, lambda ref: host_state.refs.blob(name, ref))
        for peer in peers:
            if peer.node == host_state.me.node:
                host_state.post(peer.task, Delivered(name, with_blobs.message))
        members = {peer.node: host_state.table.address(peer) for peer in peers if peer.node != host_state.me.node}
        if broadcast.latest:
            host_state.outbox.cancel_superseded(
                name, broadcast.message, {broadcast.role, *(peer.task for peer in peers)}
            )
        if not members:
            return
        within_site = all(address.site == host_state.me.site for address in members.values())
        scope = host_state.me.site if within_site else topics.ALL_SITES
        size_bytes = host_state.outbox.broadcast(now, name, with_blobs, scope, members)
        host_state.replication.pacing.count(members, size_bytes)

    def _finish(self, now: float, task: RunningTask, finish: Finish) -> None:
        """End the task. A root first collects the nodes' personalised models, if the job has any."""
        host_state = self._host_state
        name = task.peer.task
        policy = host_state.program.collection_policy
        has_failed = bool(finish.why)  # `why` is the reason for a failure
        has_collected = task.collector is not None and task.collector.finished
        if policy is not None and name == host_state.table.root and not has_failed and not has_collected:
            if task.collector is None:
                task.collector = ModelCollector.of(policy, finish, host_state.table.peers.values(), task.job_now(now))
                host_state.post(name, Started())  # the collector now gets the task's events, and needs this one first
                host_state.mark_report_changed(urgent=True)
            return
        finish = replace(finish, why=printable(finish.why))
        task.finished = True
        task.failure_reason = finish.why
        task.wake_at = None
        if name == host_state.table.root:
            # The result also includes those models of earlier rounds that the job keeps.
            models_by_round = task.machine.kept_models() if finish.refs else {}
            kept_models = {str(round_number): ref for round_number, ref in models_by_round.items()}
            task.pending_result = replace(finish, refs={**finish.refs, **kept_models})
            self.submit_result(now, task)
        host_state.mark_report_changed(urgent=True)

    def submit_result(self, now: float, task: RunningTask) -> None:
        """Send the job's result once the root's last checkpoint is safe, or at once if the job has failed.

        Waiting ensures that a finished job cannot close its last round a second time.
        """
        host_state = self._host_state
        finish = task.pending_result
        name = task.peer.task
        if finish is None:
            return
        has_failed = bool(finish.why)
        if not has_failed and task.checkpoint_label > host_state.root_safe_label:
            return
        task.pending_result = None
        task.submitted_result = finish
        blobs = {key: host_state.refs.full_model_blob(name, ref) for key, ref in finish.refs.items()}
        personalised_models = {} if task.collector is None or has_failed else task.collector.models
        personalised_blobs = dict.fromkeys(  # an ordered set
            model for model in personalised_models.values() if isinstance(model, Blob) and model not in blobs.values()
        )
        result = Result(
            job=host_state.job,
            task=name,
            metrics=finish.numbers,
            refs=blobs,
            history=task.closed_rounds.all_unacknowledged(),
            reason=finish.why,
            personalised_models=personalised_models or UNSET,
        )
        coordinator = Address(COORDINATOR, CLOUD_SITE, "cloud", host_state.me.kind)
        message_key = host_state.outbox.send_encoded(
            now,
            name,
            RESULT_ADDRESSEE,
            _encoder.encode(result),
            (*blobs.values(), *personalised_blobs),
            coordinator,
            command=Send(RESULT_ADDRESSEE, result),
        )
        if message_key is None and personalised_blobs:  # try again without the personalised models
            # This updates the collector's own dict, which the next call reads.
            personalised_models |= {
                slot: "too_large" for slot, model in personalised_models.items() if isinstance(model, Blob)
            }
            task.pending_result = finish
            self.submit_result(now, task)
        elif message_key is None and not has_failed:  # the job must end, without its model
            task.pending_result = Finish(numbers=finish.numbers, why=host_state.outbox.send_errors[name])
            self.submit_result(now, task)

    # -- resending -------------------------------------------------------------------------

    def resubmit_result(self, now: float, task: RunningTask) -> None:
        """Send the result again. A new table after it was accepted means that the coordinator has lost it."""
        if task.submitted_result is not None and not self._host_state.outbox.has_in_flight(task.peer.task):
            task.pending_result = task.submitted_result
            self.submit_result(now, task)

    def send_undelivered(self, now: float, peer: Peer) -> None:
        """Send a task the messages that it missed while its node was counted as dead, if it has returned unchanged."""
        for name, send in self._host_state.undelivered.take_for(peer):
            if name in self._host_state.tasks:
                self.perform(now, self._host_state.tasks[name], send)

    def record_delivery(self, name: str, send: Send, node: str) -> None:
        """Record that `node` has accepted a spooled message of the task `name`."""
        peer = self._host_state.table.peers.get(send.to)
        if peer is not None and peer.live and peer.node == node and refs_in(send.message):
            self._delivered.append((name, send, instance_id(peer)))

    def resend_spooled(self, now: float, name: str, receivers: set[str]) -> None:
        """Send the task's spooled messages to these receivers again.

        A message with blobs is skipped if the same instance of its receiver has accepted it or is still receiving it.
        """
        host_state = self._host_state
        task = host_state.tasks[name]
        held = [command for _, command in task.held_commands]
        for send in [send for send in task.spool if send.to in receivers and send not in held]:
            instance = instance_id(host_state.table.peers[send.to])
            if refs_in(send.message) and (
                (name, send, instance) in self._delivered or host_state.outbox.is_sending(send)
            ):
                continue
            host_state.outbox.cancel_same(send)
            self.send(now, task, send)

    def retry_refused(self, now: float) -> None:
        """Resend the messages that were refused because the two hosts had different tables.

        A `Send` waits for a new table. Under the same table it would be refused again, once in every round trip, until
        the coordinator sends the next one. A `Broadcast` is repeated at once as a `Send`, because only a `Send` can
        tell a receiver to wait for a table that is on its way.
        """
        host_state = self._host_state
        for key, name, command, nodes in host_state.outbox.take_refused():
            refusing_peers = [
                peer
                for peer in host_state.table.peers.values()
                if peer.node in nodes and peer.live and _is_addressed(peer, command)
            ]
            would_be_refused = (
                refusing_peers and isinstance(command, Send) and not host_state.outbox.predates_table(key)
            )
            if would_be_refused or not host_state.tasks[name].peer.live:  # wait for the next table
                for node in nodes:
                    host_state.outbox.keep_for_retry(key, node)
                continue
            for peer in refusing_peers:
                retry = (
                    command if isinstance(command, Send) else Send(peer.task, command.message, latest=command.latest)
                )
                self.send(now, host_state.tasks[name], retry)
            host_state.outbox.mark_retried(key, nodes)


def instance_id(peer: Peer) -> tuple[str, int, int]:
    """Identify a task instance by its node, its worker process's number, and the table version that placed it."""
    return peer.node, peer.incarnation, peer.since


def _is_addressed(peer: Peer, command: Send | Broadcast) -> bool:
    return command.to == peer.task if isinstance(command, Send) else command.role == peer.role
