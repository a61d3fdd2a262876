"""Tracks the messages that a host, the runtime of one job on one node, has sent until they are acknowledged.

The host's tasks send by returning a `Send` command, or a `Broadcast` to all tasks of a role. This module remembers
which command each message came from, so that the message can be superseded, cancelled, retried or timed. With the flag
`latest`, a message supersedes the earlier ones of its type to the same receiver. With `newest=n`, only the n newest are
kept.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import astuple

from fog_common.errors import FogError
from fog_common.grouping import drop_oldest
from fog_common.runtime.checkpoints.record import MethodCodec
from fog_common.runtime.effects import HOST_ADDRESSEE, HostMessage, Replica
from fog_common.runtime.machine import Blob, Broadcast, CatchUpMessage, InlineTensorMessage, PerRequestMessage, Send
from fog_common.runtime.personalised_models import CollectionMessage
from fog_common.runtime.ref_traversal import refs_in
from fog_common.telemetry.metrics import ACK_SUM_COUNTER, ack_counter
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, BlobMeta, MessageContent
from fog_common.wire.byte_counters import ByteUse

MIN_BANDWIDTH_SAMPLE_BYTES: Final = 256 * 1024
"""The smallest message whose transfer time is used to estimate the link's bandwidth."""
MAX_TIMED_MESSAGES: Final = 10_000


class AckTimer:
    """Measures the time from sending a message to its acknowledgement, for the worker's report.

    `counters` holds a histogram of the times (see `fog_common.telemetry.metrics.ack_counter`) and their sum.
    """

    def __init__(self) -> None:
        self.counters: dict[str, float] = {}
        self.bandwidth_bytes_per_second: float | None = None
        """The bandwidth that the last large message achieved. It is a lower bound, because the time includes waiting at
        both ends.
        """
        self._in_flight: dict[Any, tuple[float, int]] = {}

    def record_sent(self, now: float, key: Any, size_bytes: int) -> None:
        """Start timing a message whose blobs have `size_bytes` in total."""
        self._in_flight[key] = now, size_bytes
        drop_oldest(self._in_flight, keep=MAX_TIMED_MESSAGES)

    def record_acked(self, now: float, key: Any) -> None:
        """Record an acknowledgement. A broadcast gets one from each receiver."""
        if key not in self._in_flight:
            return
        sent_at, size = self._in_flight[key]
        seconds = max(0.0, now - sent_at)
        name = ack_counter(seconds)
        self.counters[name] = self.counters.get(name, 0.0) + 1.0
        self.counters[ACK_SUM_COUNTER] = self.counters.get(ACK_SUM_COUNTER, 0.0) + seconds
        if size >= MIN_BANDWIDTH_SAMPLE_BYTES and seconds > 0:
            self.bandwidth_bytes_per_second = size / seconds

    def forget(self, key: Any) -> None:
        self._in_flight.pop(key, None)


MessageKey = tuple[str, int]
"""The (sender, sequence number) by which the endpoint identifies a message."""

_encoder = msgspec.msgpack.Encoder()


class HostOutbox:
    """Hands a host's messages to the endpoint, and remembers each task's message while it may still be needed.

    A message is forgotten when all its receivers have acknowledged it, or when it is cancelled or its receiver is gone.
    One that was refused because the two hosts had different tables is kept for a retry. Every ref in a command must
    already be a blob.
    """

    def __init__(self, endpoint: Endpoint, codec: MethodCodec) -> None:
        self.ack_timer = AckTimer()
        self.ideal_bytes = 0
        """The bytes of all tensors sent, counted once for each `Send` or `Broadcast` and without overhead."""
        self.ideal_broadcast_bytes = 0
        """The part of `ideal_bytes` that broadcasts carried."""
        self.send_errors: dict[str, str] = {}
        """For each task, a human-readable reason for the first of its messages that could not be sent."""
        self.messaged_nodes: set[str] = set()
        """The nodes that messages were sent to. `QuietNodeTracker` reads and clears it to find those that got none."""
        self.endpoint = endpoint
        self._codec = codec
        self._last_number = 0
        self._last_of_older_tables = 0  # number of the last message that left before the current table arrived
        self._sent: dict[MessageKey, tuple[str, Send | Broadcast]] = {}
        """The sending task and the command of each unacknowledged message."""
        self._unacked_members: dict[MessageKey, set[str]] = {}
        """For each broadcast, the nodes that have not acknowledged it."""
        self._latest_keys: dict[tuple[str, str, str], MessageKey] = {}
        """The last message sent with `latest`, by (task, message type, receiver or role)."""
        self._newest_keys: dict[tuple[str, str, str], list[MessageKey]] = {}
        """The last messages sent with `newest`, by (task, message type, receiver)."""
        self._refused: dict[MessageKey, dict[str, None]] = {}
        """For each refused message, the nodes whose table lacked its sender or receiver, as an ordered set."""

    # -- sending ---------------------------------------------------------------------------

    def send(self, now: float, task: str, send: Send, to: Address) -> int:
        """Send a task's message, and cancel the older ones that its `latest` or `newest` makes obsolete.

        Return the bytes of its tensors.
        """
        if send.latest:
            self.cancel_superseded(task, send.message, {send.to})
        self.messaged_nodes.add(to.node)
        key = self._register(task, send, send.to)
        if send.newest:
            self._keep_newest(key, send)
        bytes_before = self.ideal_bytes
        content = self._build_content(now, key, task, send.to, send.message, deferred=send.defer_s > 0.0)
        description = f"{type(send.message).__name__} to {send.to}"
        self._try_send(key, task, description, partial(self.endpoint.send, now, to, content, defer_s=send.defer_s))
        return self.ideal_bytes - bytes_before

    def broadcast(self, now: float, task: str, broadcast: Broadcast, scope: str, members: dict[str, Address]) -> int:
        """Publish a task's message once for all `members`, which maps nodes to addresses.

        `scope` is a site, or `all` if the message must reach other sites. Return the bytes of its tensors.
        """
        key = self._register(task, broadcast, broadcast.role)
        self._unacked_members[key] = set(members)
        self.messaged_nodes |= members.keys()
        bytes_before = self.ideal_bytes
        content = self._build_content(now, key, task, broadcast.role, broadcast.message)
        self.ideal_broadcast_bytes += self.ideal_bytes - bytes_before
        publish = partial(self.endpoint.broadcast, now, scope, broadcast.role, list(members.values()), content)
        self._try_send(key, task, f"{type(broadcast.message).__name__} to every {broadcast.role}", publish)
        return self.ideal_bytes - bytes_before

    def send_to_host(
        self, now: float, address: Address, message: HostMessage, blobs: tuple[Blob, ...] = ()
    ) -> MessageKey | None:
        """Send a message to another host of the job. Return its key, or None if it cannot be sent."""
        task = message.record.task if isinstance(message, Replica) else message.task
        return self.send_encoded(
            now, HOST_ADDRESSEE, HOST_ADDRESSEE, _encoder.encode(message), blobs, address, task=task
        )

    def send_encoded(
        self,
        now: float,
        sender: str,
        to: str,
        body: bytes,
        blobs: tuple[Blob, ...],
        address: Address,
        command: Send | None = None,
        task: str = "",
    ) -> MessageKey | None:
        """Send an encoded message to a host or the coordinator. Return its key, or None if it cannot be sent.

        If `command` is given, the message is tracked as that command, so that it is kept after a refusal. `task` is the
        task that a send error is attributed to, if that is not the sender.
        """
        self._last_number += 1
        self.messaged_nodes.add(address.node)
        key = (sender, self._last_number)
        if command is not None:
            self._sent[key] = (sender, command)
        blob_metas = tuple(BlobMeta(blob.digest, blob.size) for blob in blobs)
        self.ack_timer.record_sent(now, key, sum(meta.size for meta in blob_metas))
        # `use` is the category in the traffic statistics, where "copies" means replicas of checkpoints.
        content = MessageContent(
            sender=sender, to=to, body=body, blobs=blob_metas, use="copies" if to == HOST_ADDRESSEE else "result"
        )
        # Only a task's result for the coordinator comes with a command. The other messages go from host to host.
        description = f"{'its result' if command else 'its state'} to {address.node}"
        was_sent = self._try_send(key, task or sender, description, partial(self.endpoint.send, now, address, content))
        return key if was_sent else None

    def _try_send(self, key: MessageKey, task: str, description: str, send: Callable[[MessageKey], None]) -> bool:
        """Hand a message to the endpoint, and return whether it was taken.

        If not, the message is forgotten, the reason goes to `send_errors`, and the task continues.
        """
        try:
            send(key)
        except FogError as error:
            self._forget(key)
            self.send_errors.setdefault(task, f"{task} cannot send {description}: {error}")
            return False
        return True

    def _register(self, task: str, command: Send | Broadcast, target: str) -> MessageKey:
        self._last_number += 1
        key = (task, self._last_number)
        self._sent[key] = (task, command)
        if command.latest:
            self._latest_keys[task, type(command.message).__name__, target] = key
        return key

    def _build_content(
        self, now: float, key: MessageKey, sender: str, to: str, message: Any, deferred: bool = False
    ) -> MessageContent:
        """Encode a message and count its bytes. If `deferred`, another task brings the blobs and counts them."""
        blobs = {ref.digest: ref for ref in refs_in(message) if isinstance(ref, Blob)}
        size = 0 if deferred else sum(blob.size for blob in blobs.values())
        is_result = isinstance(message, CollectionMessage)  # it collects personalised models at the end of the job
        inline_bytes = 0
        if isinstance(message, InlineTensorMessage):
            inline_bytes = sum(len(field) for field in astuple(message) if type(field) is bytes)
        if not is_result:
            self.ideal_bytes += size + inline_bytes
        if not isinstance(message, PerRequestMessage):  # its delayed acknowledgement says nothing about the link
            self.ack_timer.record_sent(now, key, size)
        blob_metas = tuple(BlobMeta(blob.digest, blob.size) for blob in blobs.values())
        # The traffic statistics count a full model for a task that has joined or fallen behind as "joiners".
        use: ByteUse = "result" if is_result else "payload"
        if isinstance(message, CatchUpMessage) and message.is_catch_up:
            use = "joiners"
        return MessageContent(sender, to, self._codec.encode_message(message), blob_metas, use, inline_bytes)

    # -- obsolete --------------------------------------------------------------------------

    def cancel_superseded(self, task: str, message: Any, targets: set[str]) -> None:
        """Cancel the task's earlier `latest` messages of this type to `targets`, which are tasks or roles."""
        kind = type(message).__name__
        superseded = filter(None, (self._latest_keys.pop((task, kind, target), None) for target in targets))
        for key in sorted(superseded):
            self.cancel(key)

    def _keep_newest(self, key: MessageKey, send: Send) -> None:
        """Cancel all but the `send.newest` newest messages of this type to this receiver."""
        task, _ = key
        group = task, type(send.message).__name__, send.to
        keys = [older for older in self._newest_keys.get(group, ()) if older in self._sent]
        keys.append(key)
        self._newest_keys[group] = keys[-send.newest :]
        for older in keys[: -send.newest]:
            self.cancel(older)

    def cancel(self, key: MessageKey) -> None:
        self.endpoint.cancel(key)
        self._forget(key)

    def cancel_task(self, task: str) -> None:
        for key in [key for key, (sender, _) in self._sent.items() if sender == task]:
            self.cancel(key)
        self._latest_keys = {group: key for group, key in self._latest_keys.items() if group[0] != task}
        self.send_errors.pop(task, None)

    def abandon_messages_to(self, node: str, task: str, role: str) -> list[tuple[str, Send]]:
        """Forget the unacknowledged messages to a task, and return them in order as (sender, `Send`).

        A broadcast is returned as a `Send` to that task.
        """
        messages = []
        for key, (sender, command) in list(self._sent.items()):
            if isinstance(command, Send) and command.to == task:
                messages.append((sender, command))
                self._forget(key)
            elif isinstance(command, Broadcast) and command.role == role and node in self._unacked_members.get(key, ()):
                messages.append((sender, Send(task, command.message, latest=command.latest)))
                self._unacked_members[key].discard(node)
                if not self._unacked_members[key]:
                    self._forget(key)
        return messages

    def is_sending(self, send: Send) -> bool:
        """Whether this message is in flight and has not been refused."""
        return any(command == send and self.endpoint.is_pending(key) for key, (_, command) in self._sent.items())

    def cancel_same(self, send: Send) -> None:
        for key in [key for key, (_, command) in self._sent.items() if command == send]:
            self.cancel(key)

    def _forget(self, key: MessageKey) -> None:
        self.ack_timer.forget(key)
        self._sent.pop(key, None)
        self._unacked_members.pop(key, None)
        self._refused.pop(key, None)

    def digests(self) -> set[str]:
        """Return the blobs of refused messages, which are still needed for the retry under a later table."""
        return {blob.digest for key in self._refused if key in self._sent for blob in self._blobs_of(key)}

    def _blobs_of(self, key: MessageKey) -> list[Blob]:
        _, command = self._sent[key]
        return [ref for ref in refs_in(command.message) if isinstance(ref, Blob)]

    def has_in_flight(self, task: str) -> bool:
        """Whether any message of the task is unacknowledged."""
        return any(sender == task for sender, _ in self._sent.values())

    def count_spooled_in_flight(self, task: str, to: str) -> int:
        """Count the task's unacknowledged messages to that receiver that come from its spool.

        The spool holds the messages that were sent with `keep`.
        """
        return sum(
            sender == task and isinstance(sent, Send) and sent.to == to and sent.keep is not None
            for sender, sent in self._sent.values()
        )

    def pending_sends(self) -> list[tuple[MessageKey, str, Send]]:
        """Return (key, sending task, command) for each unacknowledged `Send`."""
        return [(key, task, command) for key, (task, command) in self._sent.items() if isinstance(command, Send)]

    # -- acknowledged and refused ----------------------------------------------------------

    def on_acked(self, now: float, key: MessageKey, node: str) -> tuple[str, Send | Broadcast] | None:
        """Record that `node` has accepted a message. A broadcast is forgotten once its last member has.

        Return (task, command) if it was a task's message, and None otherwise.
        """
        sent = self._sent.get(key)
        self.ack_timer.record_acked(now, key)
        unacked_nodes = self._unacked_members.get(key)
        if unacked_nodes is not None:
            unacked_nodes.discard(node)
        if not unacked_nodes:
            self._forget(key)
        return sent

    def keep_for_retry(self, key: Any, node: str) -> bool:
        """Keep a message that `node` has refused for another try. Return False if it is obsolete."""
        if key in self._sent:
            self._refused.setdefault(key, {})[node] = None
            return True
        return False

    def on_new_table(self) -> None:
        """Record that messages leave under a new table from now on."""
        self._last_of_older_tables = self._last_number

    def predates_table(self, key: MessageKey) -> bool:
        """Whether the message first left under an older table than the present one."""
        _, number = key
        return number <= self._last_of_older_tables

    def take_refused(self) -> Iterator[tuple[MessageKey, str, Send | Broadcast, list[str]]]:
        """Yield (key, task, command, refusing nodes) for each refused message.

        For each, the caller must call `mark_retried`, or `keep_for_retry` if the message has to wait longer.
        """
        refused, self._refused = self._refused, {}
        for key, nodes in refused.items():
            if key in self._sent:  # otherwise an earlier retry has superseded it
                yield (key, *self._sent[key], list(nodes))

    def mark_retried(self, key: MessageKey, nodes: list[str]) -> None:
        """Record that the message was resent to these nodes under a new key.

        A broadcast remains pending for its other members.
        """
        unacked_nodes = self._unacked_members.get(key, set())
        unacked_nodes.difference_update(nodes)
        if not unacked_nodes:
            self._forget(key)

    def is_broadcasting_to(self, node: str, digests: set[str]) -> bool:
        """Whether a broadcast with one of these blobs is in flight to `node`."""
        return any(
            node in nodes and any(blob.digest in digests for blob in self._blobs_of(key))
            for key, nodes in self._unacked_members.items()
        )
