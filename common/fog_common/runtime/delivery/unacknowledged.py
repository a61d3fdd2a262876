"""Letters of a host that are not acknowledged yet: each can be outdated, cancelled, sent again and measured."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import astuple

from fog_common.errors import FogError
from fog_common.runtime.checkpoints.record import Codebook
from fog_common.runtime.effects import HOST, HostMessage, Replica
from fog_common.runtime.machine import Blob, Carrying, Cast, Catching, Frequent, Send
from fog_common.runtime.personalised_models import Handing
from fog_common.runtime.ref_traversal import refs_in
from fog_common.telemetry.metrics import ACK_SUM, ack_counter
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, BlobMeta, Content

LARGE_BYTES: Final = 256 * 1024
"""Size of a letter from which its time tells the link's bandwidth."""
MAX_OPEN: Final = 10_000


class Acks:
    """counters: acknowledgements by time (fog_common.telemetry.metrics.ack_counter) and the sum of the times, for the worker's report."""

    def __init__(self) -> None:
        self.counters: dict[str, float] = {}
        self.bandwidth_bytes_per_second: float | None = None
        """Bandwidth by the last large letter, a lower bound, because its time includes waiting at both ends."""
        self._open: dict[Any, tuple[float, int]] = {}

    def sent(self, now: float, key: Any, size_bytes: int) -> None:
        """A letter was sent. size_bytes: of its blobs."""
        if len(self._open) >= MAX_OPEN:
            del self._open[next(iter(self._open))]
        self._open[key] = now, size_bytes

    def acked(self, now: float, key: Any) -> None:
        """A receiver has acknowledged the letter; a cast has several receivers."""
        if key not in self._open:
            return
        began, size = self._open[key]
        seconds = max(0.0, now - began)
        name = ack_counter(seconds)
        self.counters[name] = self.counters.get(name, 0.0) + 1.0
        self.counters[ACK_SUM] = self.counters.get(ACK_SUM, 0.0) + seconds
        if size >= LARGE_BYTES and seconds > 0:
            self.bandwidth_bytes_per_second = size / seconds

    def forget(self, key: Any) -> None:
        self._open.pop(key, None)


Key = tuple[str, int]
"""The endpoint's name for a letter: (task, number)."""

_encoder = msgspec.msgpack.Encoder()


class Outbox:
    """Turns the host's commands into letters of the endpoint. All refs in a command must be blobs already."""

    def __init__(self, endpoint: Endpoint, codebook: Codebook) -> None:
        self.acks = Acks()
        self.ideal_bytes = 0
        """Bytes of all tensors sent, each counted once per Send or Cast."""
        self.ideal_cast_bytes = 0
        """Part of `ideal_bytes` that Casts carried."""
        self.unsent: dict[str, str] = {}
        """Task -> why a letter of it could not be sent, as a sentence for a person; the first time only."""
        self.written: set[str] = set()
        """Nodes that letters were sent to; who reads it empties it."""
        self.endpoint = endpoint
        self._codebook = codebook
        self._number = 0
        self._last_of_older_tables = 0  # number of the last message that left before the present table came
        self._sent: dict[Key, tuple[str, Send | Cast]] = {}  # -> (task, command)
        self._unacked: dict[Key, set[str]] = {}  # letter of a cast -> nodes that have not acknowledged it
        self._latest: dict[tuple[str, str, str], Key] = {}  # (task, kind of message, receiver or role) of commands with `latest`
        self._newest: dict[tuple[str, str, str], list[Key]] = {}  # the same, of commands with `newest`
        self._refused: dict[Key, dict[str, None]] = {}  # letter -> nodes whose table lacked its sender or receiver

    # -- out -------------------------------------------------------------------------------

    def send(self, now: float, task: str, send: Send, to: Address) -> None:
        """Send a task's message; with `latest` older ones of its kind to that task are cancelled."""
        if send.latest:
            self.outdate(task, send.message, {send.to})
        self.written.add(to.node)
        key = self._begin(task, send, send.latest, send.to)
        if send.newest:
            self._keep_newest(key, send)
        content = self._content(now, key, task, send.to, send.message, send.defer_s > 0.0)
        what = f"{type(send.message).__name__} to {send.to}"
        self._hand_over(key, task, what, partial(self.endpoint.send, now, to, content, defer_s=send.defer_s))

    def cast(self, now: float, task: str, cast: Cast, scope: str, members: dict[str, Address]) -> None:
        """Publish a task's message once for all members. scope: a site or `all`; members: address by node."""
        key = self._begin(task, cast, cast.latest, cast.role)
        self._unacked[key] = set(members)
        self.written |= members.keys()
        before = self.ideal_bytes
        content = self._content(now, key, task, cast.role, cast.message)
        self.ideal_cast_bytes += self.ideal_bytes - before
        publish = partial(self.endpoint.cast, now, scope, cast.role, list(members.values()), content)
        self._hand_over(key, task, f"{type(cast.message).__name__} to every {cast.role}", publish)

    def to_host(self, now: float, address: Address, message: HostMessage, blobs: tuple[Blob, ...] = ()) -> Key | None:
        """Send a letter to another host of the job. Returns the letter's key; None if it cannot be sent."""
        task = message.record.task if isinstance(message, Replica) else message.task
        return self.post(now, HOST, HOST, _encoder.encode(message), blobs, address, task=task)

    def post(
        self, now: float, sender: str, to: str, body: bytes, blobs: tuple[Blob, ...], address: Address, about: Send | None = None, task: str = ""
    ) -> Key | None:
        """Send a letter to a host or the coordinator; None if it cannot be sent.

        about: the command that it stands for, so that a refusal keeps it. task: the one that it concerns, if that is not the sender.
        """
        self._number += 1
        self.written.add(address.node)
        key = (sender, self._number)
        if about is not None:
            self._sent[key] = (sender, about)
        metas = tuple(BlobMeta(blob.digest, blob.size) for blob in blobs)
        self.acks.sent(now, key, sum(meta.size for meta in metas))
        content = Content(sender=sender, to=to, body=body, blobs=metas, use="copies" if to == HOST else "result")
        what = f"{'its result' if about else 'its state'} to {address.node}"
        return key if self._hand_over(key, task or sender, what, partial(self.endpoint.send, now, address, content)) else None

    def _hand_over(self, key: Key, task: str, what: str, send: Callable[[Key], None]) -> bool:
        """Give a letter to the endpoint. One that cannot be sent is forgotten, and the task goes on; `unsent` tells why."""
        try:
            send(key)
        except FogError as error:
            self._forget(key)
            self.unsent.setdefault(task, f"{task} cannot send {what}: {error}")
            return False
        return True

    def _begin(self, task: str, command: Send | Cast, latest: bool, target: str) -> Key:
        self._number += 1
        key = (task, self._number)
        self._sent[key] = (task, command)
        if latest:
            self._latest[task, type(command.message).__name__, target] = key
        return key

    def _content(self, now: float, key: Key, sender: str, to: str, message: Any, deferred: bool = False) -> Content:
        """deferred: another task brings the bytes, and counts them."""
        blobs = {ref.digest: ref for ref in refs_in(message) if isinstance(ref, Blob)}
        size = 0 if deferred else sum(blob.size for blob in blobs.values())
        handed = isinstance(message, Handing)
        inside = sum(len(field) for field in astuple(message) if type(field) is bytes) if isinstance(message, Carrying) else 0
        self.ideal_bytes += 0 if handed else size + inside
        if not isinstance(message, Frequent):  # the time of its acknowledgement is not that of the link
            self.acks.sent(now, key, size)
        metas = tuple(BlobMeta(blob.digest, blob.size) for blob in blobs.values())
        whole = isinstance(message, Catching) and message.catches_up
        return Content(sender, to, self._codebook.encode_message(message), metas, "joiners" if whole else "result" if handed else "payload", inside)

    # -- obsolete --------------------------------------------------------------------------

    def outdate(self, task: str, message: Any, targets: set[str]) -> None:
        """Cancel older messages with `latest` of this kind to `targets`; targets: tasks or roles."""
        kind = type(message).__name__
        for key in sorted(self._latest.pop(at) for target in targets if (at := (task, kind, target)) in self._latest):
            self.cancel(key)

    def _keep_newest(self, key: Key, send: Send) -> None:
        kind = key[0], type(send.message).__name__, send.to
        keys = [*(older for older in self._newest.get(kind, ()) if older in self._sent), key]
        self._newest[kind] = keys[-send.newest :]
        for older in keys[: -send.newest]:
            self.cancel(older)

    def cancel(self, key: Key) -> None:
        self.endpoint.cancel(key)
        self._forget(key)

    def cancel_task(self, task: str) -> None:
        for key in [key for key, (sender, _) in self._sent.items() if sender == task]:
            self.cancel(key)
        self._latest = {at: key for at, key in self._latest.items() if at[0] != task}
        self.unsent.pop(task, None)

    def give_up(self, node: str, task: str, role: str) -> list[tuple[str, Send]]:
        """Forget and return the unacknowledged messages to a task as (sender, Send), in order; a Cast becomes a Send to that task."""
        messages = []
        for key, (sender, command) in list(self._sent.items()):
            if isinstance(command, Send) and command.to == task:
                messages.append((sender, command))
                self._forget(key)
            elif isinstance(command, Cast) and command.role == role and node in self._unacked.get(key, ()):
                messages.append((sender, Send(task, command.message, latest=command.latest)))
                self._unacked[key].discard(node)
                if not self._unacked[key]:
                    self._forget(key)
        return messages

    def is_sending(self, send: Send) -> bool:
        """Whether this message is on its way, and has not been refused."""
        return any(old == send and self.endpoint.has(key) for key, (_, old) in self._sent.items())

    def cancel_same(self, send: Send) -> None:
        for key in [key for key, (_, old) in self._sent.items() if old == send]:
            self.cancel(key)

    def _forget(self, key: Key) -> None:
        self.acks.forget(key)
        self._sent.pop(key, None)
        self._unacked.pop(key, None)
        self._refused.pop(key, None)

    def digests(self) -> set[str]:
        """Blobs of refused letters: they must stay, because these letters leave again under a later table."""
        return {ref.digest for key in self._refused if key in self._sent for ref in refs_in(self._sent[key][1].message) if isinstance(ref, Blob)}

    def under_way(self, task: str) -> bool:
        """Whether a letter of the task is not acknowledged yet."""
        return any(sender == task for sender, _ in self._sent.values())

    def kept_under_way(self, task: str, to: str) -> int:
        """Number of the task's letters to that receiver, with messages of its spool, that are not acknowledged yet."""
        return sum(sender == task and isinstance(sent, Send) and sent.to == to and sent.keep is not None for sender, sent in self._sent.values())

    def sends(self) -> list[tuple[Key, str, Send]]:
        """(key, task, command) of each letter to one task that is not acknowledged yet."""
        return [(key, task, command) for key, (task, command) in self._sent.items() if isinstance(command, Send)]

    # -- acknowledged and refused ----------------------------------------------------------

    def acked(self, now: float, key: Key, node: str) -> tuple[str, Send | Cast] | None:
        """The host of `node` has accepted the letter; a cast is forgotten after its last member. Returns (task, command) of a task's letter."""
        sent = self._sent.get(key)
        self.acks.acked(now, key)
        left = self._unacked.get(key)
        if left is not None:
            left.discard(node)
        if not left:
            self._forget(key)
        return sent

    def refused(self, key: Any, node: str) -> bool:
        """Keep the letter for another try; False if it is obsolete."""
        if key in self._sent:
            self._refused.setdefault(key, {})[node] = None
            return True
        return False

    def begin_table(self) -> None:
        """Record that messages leave under a new table from now on."""
        self._last_of_older_tables = self._number

    def predates_table(self, key: Key) -> bool:
        """Whether the message first left under an older table than the present one."""
        return key[1] <= self._last_of_older_tables

    def take_refused(self) -> Iterator[tuple[Key, str, Send | Cast, list[str]]]:
        """(key, task, command, nodes) of each refused letter. The caller answers each by `retried`, or by `refused` if it must wait longer."""
        refused, self._refused = self._refused, {}
        for key, nodes in refused.items():
            if key in self._sent:  # otherwise a letter that was tried before it has outdated it
                yield (key, *self._sent[key], list(nodes))

    def retried(self, key: Key, nodes: list[str]) -> None:
        """The letter left for these nodes under another key. A cast goes on towards its other members."""
        left = self._unacked.get(key, set())
        left.difference_update(nodes)
        if not left:
            self._forget(key)

    def carries(self, node: str, digests: set[str]) -> bool:
        """Whether a cast with one of these blobs is on its way to `node`."""
        return any(
            node in nodes and any(isinstance(ref, Blob) and ref.digest in digests for ref in refs_in(self._sent[key][1].message))
            for key, nodes in self._unacked.items()
        )
