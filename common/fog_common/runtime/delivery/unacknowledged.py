"""Letters of a host that are not acknowledged yet: each can be outdated, cancelled, sent again and measured."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import astuple

from fog_common.errors import FogError
from fog_common.runtime.checkpoints.record import MethodCodec
from fog_common.runtime.effects import HOST_ADDRESSEE, HostMessage, Replica
from fog_common.runtime.machine import Blob, Broadcast, CatchUpMessage, FrequentMessage, InlineTensorMessage, Send
from fog_common.runtime.personalised_models import CollectionMessage
from fog_common.runtime.ref_traversal import refs_in
from fog_common.telemetry.metrics import ACK_SUM_COUNTER, ack_counter
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, BlobMeta, MessageContent

MIN_BANDWIDTH_SAMPLE_BYTES: Final = 256 * 1024
"""Size of a letter from which its time tells the link's bandwidth."""
MAX_TIMED_MESSAGES: Final = 10_000


class AckTimer:
    """counters: acknowledgements by time (fog_common.telemetry.metrics.ack_counter) and the sum of the times, for the worker's report."""

    def __init__(self) -> None:
        self.counters: dict[str, float] = {}
        self.bandwidth_bytes_per_second: float | None = None
        """Bandwidth by the last large letter, a lower bound, because its time includes waiting at both ends."""
        self._in_flight: dict[Any, tuple[float, int]] = {}

    def record_sent(self, now: float, key: Any, size_bytes: int) -> None:
        """A letter was sent. size_bytes: of its blobs."""
        if len(self._in_flight) >= MAX_TIMED_MESSAGES:
            del self._in_flight[next(iter(self._in_flight))]
        self._in_flight[key] = now, size_bytes

    def record_acked(self, now: float, key: Any) -> None:
        """A receiver has acknowledged the letter; a cast has several receivers."""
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
"""The endpoint's name for a letter: (task, number)."""

_encoder = msgspec.msgpack.Encoder()


class HostOutbox:
    """Turns the host's commands into letters of the endpoint. All refs in a command must be blobs already."""

    def __init__(self, endpoint: Endpoint, codec: MethodCodec) -> None:
        self.ack_timer = AckTimer()
        self.ideal_bytes = 0
        """Bytes of all tensors sent, each counted once per Send or Cast."""
        self.ideal_broadcast_bytes = 0
        """Part of `ideal_bytes` that Casts carried."""
        self.send_errors: dict[str, str] = {}
        """Task -> why a letter of it could not be sent, as a sentence for a person; the first time only."""
        self.messaged_nodes: set[str] = set()
        """Nodes that letters were sent to; who reads it empties it."""
        self.endpoint = endpoint
        self._codec = codec
        self._last_number = 0
        self._last_of_older_tables = 0  # number of the last message that left before the present table came
        self._sent: dict[MessageKey, tuple[str, Send | Broadcast]] = {}  # -> (task, command)
        self._unacked_members: dict[
            MessageKey, set[str]
        ] = {}  # letter of a cast -> nodes that have not acknowledged it
        self._latest_keys: dict[
            tuple[str, str, str], MessageKey
        ] = {}  # (task, kind of message, receiver or role) of commands with `latest`
        self._newest_keys: dict[tuple[str, str, str], list[MessageKey]] = {}  # the same, of commands with `newest`
        self._refused: dict[
            MessageKey, dict[str, None]
        ] = {}  # letter -> nodes whose table lacked its sender or receiver

    # -- out -------------------------------------------------------------------------------

    def send(self, now: float, task: str, send: Send, to: Address) -> None:
        """Send a task's message; with `latest` older ones of its kind to that task are cancelled."""
        if send.latest:
            self.cancel_superseded(task, send.message, {send.to})
        self.messaged_nodes.add(to.node)
        key = self._register(task, send, send.latest, send.to)
        if send.newest:
            self._keep_newest(key, send)
        content = self._build_content(now, key, task, send.to, send.message, send.defer_s > 0.0)
        description = f"{type(send.message).__name__} to {send.to}"
        self._try_send(key, task, description, partial(self.endpoint.send, now, to, content, defer_s=send.defer_s))

    def broadcast(self, now: float, task: str, broadcast: Broadcast, scope: str, members: dict[str, Address]) -> None:
        """Publish a task's message once for all members. scope: a site or `all`; members: address by node."""
        key = self._register(task, broadcast, broadcast.latest, broadcast.role)
        self._unacked_members[key] = set(members)
        self.messaged_nodes |= members.keys()
        bytes_before = self.ideal_bytes
        content = self._build_content(now, key, task, broadcast.role, broadcast.message)
        self.ideal_broadcast_bytes += self.ideal_bytes - bytes_before
        publish = partial(self.endpoint.broadcast, now, scope, broadcast.role, list(members.values()), content)
        self._try_send(key, task, f"{type(broadcast.message).__name__} to every {broadcast.role}", publish)

    def send_to_host(
        self, now: float, address: Address, message: HostMessage, blobs: tuple[Blob, ...] = ()
    ) -> MessageKey | None:
        """Send a letter to another host of the job. Returns the letter's key; None if it cannot be sent."""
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
        """Send a letter to a host or the coordinator; None if it cannot be sent.

        about: the command that it stands for, so that a refusal keeps it. task: the one that it concerns, if that is not the sender.
        """
        self._last_number += 1
        self.messaged_nodes.add(address.node)
        key = (sender, self._last_number)
        if command is not None:
            self._sent[key] = (sender, command)
        blob_metas = tuple(BlobMeta(blob.digest, blob.size) for blob in blobs)
        self.ack_timer.record_sent(now, key, sum(meta.size for meta in blob_metas))
        content = MessageContent(
            sender=sender, to=to, body=body, blobs=blob_metas, use="copies" if to == HOST_ADDRESSEE else "result"
        )
        description = f"{'its result' if command else 'its state'} to {address.node}"
        return (
            key
            if self._try_send(key, task or sender, description, partial(self.endpoint.send, now, address, content))
            else None
        )

    def _try_send(self, key: MessageKey, task: str, description: str, send: Callable[[MessageKey], None]) -> bool:
        """Give a letter to the endpoint. One that cannot be sent is forgotten, and the task goes on; `send_errors` tells why."""
        try:
            send(key)
        except FogError as error:
            self._forget(key)
            self.send_errors.setdefault(task, f"{task} cannot send {description}: {error}")
            return False
        return True

    def _register(self, task: str, command: Send | Broadcast, latest: bool, target: str) -> MessageKey:
        self._last_number += 1
        key = (task, self._last_number)
        self._sent[key] = (task, command)
        if latest:
            self._latest_keys[task, type(command.message).__name__, target] = key
        return key

    def _build_content(
        self, now: float, key: MessageKey, sender: str, to: str, message: Any, deferred: bool = False
    ) -> MessageContent:
        """deferred: another task brings the bytes, and counts them."""
        blobs = {ref.digest: ref for ref in refs_in(message) if isinstance(ref, Blob)}
        size = 0 if deferred else sum(blob.size for blob in blobs.values())
        is_result = isinstance(message, CollectionMessage)
        inline_bytes = (
            sum(len(field) for field in astuple(message) if type(field) is bytes)
            if isinstance(message, InlineTensorMessage)
            else 0
        )
        self.ideal_bytes += 0 if is_result else size + inline_bytes
        if not isinstance(message, FrequentMessage):  # the time of its acknowledgement is not that of the link
            self.ack_timer.record_sent(now, key, size)
        blob_metas = tuple(BlobMeta(blob.digest, blob.size) for blob in blobs.values())
        is_catch_up = isinstance(message, CatchUpMessage) and message.is_catch_up
        return MessageContent(
            sender,
            to,
            self._codec.encode_message(message),
            blob_metas,
            "joiners" if is_catch_up else "result" if is_result else "payload",
            inline_bytes,
        )

    # -- obsolete --------------------------------------------------------------------------

    def cancel_superseded(self, task: str, message: Any, targets: set[str]) -> None:
        """Cancel older messages with `latest` of this kind to `targets`; targets: tasks or roles."""
        kind = type(message).__name__
        for key in sorted(
            self._latest_keys.pop(latest_key)
            for target in targets
            if (latest_key := (task, kind, target)) in self._latest_keys
        ):
            self.cancel(key)

    def _keep_newest(self, key: MessageKey, send: Send) -> None:
        kind = key[0], type(send.message).__name__, send.to
        keys = [*(older for older in self._newest_keys.get(kind, ()) if older in self._sent), key]
        self._newest_keys[kind] = keys[-send.newest :]
        for older in keys[: -send.newest]:
            self.cancel(older)

    def cancel(self, key: MessageKey) -> None:
        self.endpoint.cancel(key)
        self._forget(key)

    def cancel_task(self, task: str) -> None:
        for key in [key for key, (sender, _) in self._sent.items() if sender == task]:
            self.cancel(key)
        self._latest_keys = {latest_key: key for latest_key, key in self._latest_keys.items() if latest_key[0] != task}
        self.send_errors.pop(task, None)

    def abandon_messages_to(self, node: str, task: str, role: str) -> list[tuple[str, Send]]:
        """Forget and return the unacknowledged messages to a task as (sender, Send), in order; a Cast becomes a Send to that task."""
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
        """Whether this message is on its way, and has not been refused."""
        return any(old == send and self.endpoint.is_pending(key) for key, (_, old) in self._sent.items())

    def cancel_same(self, send: Send) -> None:
        for key in [key for key, (_, old) in self._sent.items() if old == send]:
            self.cancel(key)

    def _forget(self, key: MessageKey) -> None:
        self.ack_timer.forget(key)
        self._sent.pop(key, None)
        self._unacked_members.pop(key, None)
        self._refused.pop(key, None)

    def digests(self) -> set[str]:
        """Blobs of refused letters: they must stay, because these letters leave again under a later table."""
        return {
            ref.digest
            for key in self._refused
            if key in self._sent
            for ref in refs_in(self._sent[key][1].message)
            if isinstance(ref, Blob)
        }

    def has_in_flight(self, task: str) -> bool:
        """Whether a letter of the task is not acknowledged yet."""
        return any(sender == task for sender, _ in self._sent.values())

    def count_spooled_in_flight(self, task: str, to: str) -> int:
        """Number of the task's letters to that receiver, with messages of its spool, that are not acknowledged yet."""
        return sum(
            sender == task and isinstance(sent, Send) and sent.to == to and sent.keep is not None
            for sender, sent in self._sent.values()
        )

    def pending_sends(self) -> list[tuple[MessageKey, str, Send]]:
        """(key, task, command) of each letter to one task that is not acknowledged yet."""
        return [(key, task, command) for key, (task, command) in self._sent.items() if isinstance(command, Send)]

    # -- acknowledged and refused ----------------------------------------------------------

    def on_acked(self, now: float, key: MessageKey, node: str) -> tuple[str, Send | Broadcast] | None:
        """The host of `node` has accepted the letter; a cast is forgotten after its last member. Returns (task, command) of a task's letter."""
        sent = self._sent.get(key)
        self.ack_timer.record_acked(now, key)
        unacked_nodes = self._unacked_members.get(key)
        if unacked_nodes is not None:
            unacked_nodes.discard(node)
        if not unacked_nodes:
            self._forget(key)
        return sent

    def keep_for_retry(self, key: Any, node: str) -> bool:
        """Keep the letter for another try; False if it is obsolete."""
        if key in self._sent:
            self._refused.setdefault(key, {})[node] = None
            return True
        return False

    def on_new_table(self) -> None:
        """Record that messages leave under a new table from now on."""
        self._last_of_older_tables = self._last_number

    def predates_table(self, key: MessageKey) -> bool:
        """Whether the message first left under an older table than the present one."""
        return key[1] <= self._last_of_older_tables

    def take_refused(self) -> Iterator[tuple[MessageKey, str, Send | Broadcast, list[str]]]:
        """(key, task, command, nodes) of each refused letter. The caller answers each by `mark_retried`, or by `refused` if it must wait longer."""
        refused, self._refused = self._refused, {}
        for key, nodes in refused.items():
            if key in self._sent:  # otherwise a letter that was tried before it has outdated it
                yield (key, *self._sent[key], list(nodes))

    def mark_retried(self, key: MessageKey, nodes: list[str]) -> None:
        """The letter left for these nodes under another key. A cast goes on towards its other members."""
        unacked_nodes = self._unacked_members.get(key, set())
        unacked_nodes.difference_update(nodes)
        if not unacked_nodes:
            self._forget(key)

    def is_broadcasting_to(self, node: str, digests: set[str]) -> bool:
        """Whether a cast with one of these blobs is on its way to `node`."""
        return any(
            node in nodes
            and any(isinstance(ref, Blob) and ref.digest in digests for ref in refs_in(self._sent[key][1].message))
            for key, nodes in self._unacked_members.items()
        )
