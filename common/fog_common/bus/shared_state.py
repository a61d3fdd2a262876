"""The state that the callers of the bus, a program's MQTT client, share with its network thread.

Callers queue messages and subscriptions in `BusState`, and interrupt the thread's poll with a `Waker`. The thread takes
them from there and sends them. `ConnectionClaim` detects a second machine that connects under the same name.
"""

from __future__ import annotations

import contextlib
import logging
import select
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from fog_common.bus.base import BusEvent, OnEvent
from fog_common.bus.link_meter import LinkMeter
from fog_common.bus.send_queue import QueuedMessage, SendQueue
from fog_common.bus.subscriptions import SubscriptionChange
from fog_common.errors import TooLarge

IP_OVERHEAD: Final = 1.04
"""The bytes on the link, with IP and TCP headers, for each byte of a large message. The limit applies to those."""
MAX_CREDIT_S: Final = 0.25
"""How much unused time may be made up for later, so that late wake-ups do not lower the rate."""


class Throttle:
    """A rate limiter. Report the bytes that pass with `consume`, and ask `wait_s` before letting more pass."""

    def __init__(self) -> None:
        self.bytes_per_s: float | None = None
        """The limit, or None if there is none."""
        self._next_allowed_at = 0.0

    def consume(self, now: float, size_bytes: int) -> None:
        if bytes_per_s := self.bytes_per_s:
            self._next_allowed_at = (
                max(self._next_allowed_at, now - MAX_CREDIT_S) + size_bytes * IP_OVERHEAD / bytes_per_s
            )

    def wait_s(self, now: float) -> float:
        """Return the seconds until more bytes may pass."""
        return max(0.0, self._next_allowed_at - now) if self.bytes_per_s else 0.0


class ConnectionClaim:
    """Detects two machines that connect under the same name, so that the older connection can give way.

    Client ids are random, so that nobody can end a connection by presenting its id. As a result, the broker does not
    notice the duplicate. Instead, each process publishes its random `token` on `topic`, which only clients with the
    same broker login may use. A foreign token that arrives after our own is from a newer connection.
    """

    def __init__(self, topic: str, token: str) -> None:
        self.topic = topic
        self.token = token.encode()
        self._confirmed = False

    def on_connected(self) -> None:
        """Start over for a new connection. Any token that arrives before our own is from an older connection."""
        self._confirmed = False

    def is_superseded_by(self, payload: bytes) -> bool:
        """Handle the next token from the topic, and return whether it is from a newer connection."""
        if payload == self.token:
            self._confirmed = True
            return False
        return self._confirmed


class Waker:
    """Wakes a thread that polls this object's file descriptor.

    Any thread may call `wake`, and one thread calls `clear`.
    """

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        self._wake_pending = False

    def fileno(self) -> int:
        return self._reader.fileno()

    def wake(self) -> None:
        """Wake the polling thread. Queue its work before calling this. Further calls do nothing until `clear`."""
        if not self._wake_pending:
            self._wake_pending = True
            with contextlib.suppress(OSError):  # closed meanwhile
                self._writer.send(b"r")

    def wait(self, timeout_s: float) -> None:
        """Block until `wake` is called or the timeout passes, without clearing the wake-up."""
        poll = select.poll()
        poll.register(self._reader, select.POLLIN)
        poll.poll(1000 * timeout_s)

    def clear(self) -> None:
        """Empty the socket and allow the next wake-up.

        Look for work only after this call, so that no wake-up is lost.
        """
        with contextlib.suppress(BlockingIOError):
            self._reader.recv(4096)
        self._wake_pending = False

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


log = logging.getLogger(__name__)
MAX_TOPIC_LENGTH: Final = 512


class BusState:
    """The subscriptions and the send queue of a bus, guarded by a lock. They outlive each connection."""

    def __init__(self, on_event: OnEvent, queue: SendQueue, max_payload: int) -> None:
        self._on_event = on_event
        self._queue = queue
        self._lock = threading.Lock()
        self._filters: dict[str, int] = {}
        """The QoS of each topic filter that should be subscribed to."""
        self._subscription_changes: deque[SubscriptionChange] = deque()
        """The changes still to be sent, each as (topic filter, QoS). A QoS of None means to unsubscribe."""
        self._connected = False
        self._in_flight_bytes = 0
        self._after_read_callbacks: list[Callable[[], None]] = []
        self._subscribed_callbacks: list[Callable[[], None]] = []
        self.waker = Waker()
        self.max_payload = max_payload
        self.meter = LinkMeter()
        """Measures the connection to the broker. The two throttles limit its rate in each direction."""
        self.up_throttle = Throttle()
        self.down_throttle = Throttle()

    # -- called from any thread ------------------------------------------------------------

    def subscribe(self, filters: Iterable[str], qos: int) -> None:
        with self._lock:
            for topic_filter in filters:
                self._filters[topic_filter] = qos
                self._subscription_changes.append((topic_filter, qos))
        self.waker.wake()

    def unsubscribe(self, filters: Iterable[str]) -> None:
        with self._lock:
            for topic_filter in filters:
                if self._filters.pop(topic_filter, None) is not None:
                    self._subscription_changes.append((topic_filter, None))
        self.waker.wake()

    def call_when_subscribed(self, callback: Callable[[], None]) -> None:
        """Have the bus's thread call this once it is connected, and all subscriptions so far have been answered."""
        with self._lock:
            self._subscribed_callbacks.append(callback)
        self.waker.wake()

    def publish(
        self,
        topic: str,
        payload: bytes | bytearray | memoryview,
        qos: int,
        retain: bool,
        copy: bool = True,
        on_puback: Callable[[str | None], None] | None = None,
    ) -> None:
        """Queue a message. The caller must wake the bus's thread.

        `copy` may be False if the caller never changes the payload again. Raises TooLarge for a payload over the limit
        and ValueError for an invalid topic, and then queues nothing.
        """
        if not topic or "+" in topic or "#" in topic or len(topic) > MAX_TOPIC_LENGTH:
            raise ValueError(f"not a topic to publish on: {topic[:80]!r}")
        size = payload.nbytes if isinstance(payload, memoryview) else len(payload)
        if size > self.max_payload:
            raise TooLarge(size, self.max_payload, f"message on {topic}")
        if copy or isinstance(payload, memoryview):
            payload = bytes(payload)
        message = QueuedMessage(topic, payload, qos, retain, on_puback=on_puback)
        with self._lock:
            self._queue.put(message, self._connected)

    @property
    def queued_bytes(self) -> int:
        """The payload bytes that wait to be sent or, with QoS 1, to be acknowledged."""
        return self._queue.queued_bytes + self._in_flight_bytes

    @property
    def dropped(self) -> int:
        return self._queue.dropped

    # -- called from the network thread ----------------------------------------------------

    def resubscribe_all(self) -> None:
        """Subscribe to all filters again, because a new connection has no subscriptions."""
        with self._lock:
            self._subscription_changes = deque(self._filters.items())

    def retry_subscriptions(self, changes: Iterable[SubscriptionChange]) -> None:
        """Queue these subscriptions again, if they are still wanted."""
        with self._lock:
            for topic_filter, qos in changes:
                if topic_filter in self._filters:
                    self._subscription_changes.append((topic_filter, qos))

    def take_subscription_changes(self, limit: int) -> list[SubscriptionChange]:
        """Remove and return up to `limit` changes, which are either all subscriptions or all unsubscriptions."""
        batch: list[SubscriptionChange] = []
        with self._lock:
            changes = self._subscription_changes
            while changes and len(batch) < limit:
                if batch and _is_unsubscription(changes[0]) != _is_unsubscription(batch[0]):
                    break
                batch.append(changes.popleft())
        return batch

    def run_subscribed_callbacks(self) -> None:
        """Call this only if every subscription that was sent has been answered."""
        while self._subscribed_callbacks:
            with self._lock:
                if self._subscription_changes:
                    return
                callback = self._subscribed_callbacks.pop(0)
            callback()

    def take_message(self, window: int, allow_bulk: bool = True) -> QueuedMessage | None:
        """Remove and return the next message to send, or None.

        Nothing is returned while a change of subscriptions waits, so that it precedes the messages published after it.
        `window` is how many more QoS 1 messages may be unacknowledged. `allow_bulk` says whether QoS 0 messages,
        which carry the bulk data, may be sent.
        """
        with self._lock:
            message = None if self._subscription_changes else self._queue.take(window, allow_bulk)
            if message is not None and message.qos:
                self._in_flight_bytes += len(message.payload)
            return message

    def has_sendable(self, window: int, allow_bulk: bool = True) -> bool:
        """Whether a change or a message could be sent at once."""
        with self._lock:
            return bool(self._subscription_changes) or self._queue.has_sendable(window, allow_bulk)

    def on_acknowledged(self, message: QueuedMessage) -> None:
        self._in_flight_bytes -= len(message.payload)
        if message.on_puback is not None:
            try:
                message.on_puback(message.refusal)
            except Exception:
                log.exception("handler failed on a PUBACK")

    def on_connected(self) -> None:
        with self._lock:
            self._connected = True

    def on_connection_lost(self, unacknowledged: list[QueuedMessage]) -> None:
        """Keep QoS 1 messages for the next connection, unless they have been tried too often. Drop those of QoS 0."""
        with self._lock:
            self._connected = False
            abandoned = self._queue.requeue(unacknowledged)
            self._queue.drop_bulk()
            self._queue.drop_confirmed()
            self._in_flight_bytes = 0
        for message in abandoned:
            log.error(
                "gave up a message that no connection survived topic=%s size=%d", message.topic, len(message.payload)
            )

    def drop_message(self, message: QueuedMessage, reason: str) -> None:
        with self._lock:
            self._queue.dropped += 1
            if message.qos:
                self._in_flight_bytes -= len(message.payload)
        log.error("dropped a message: %s topic=%s size=%d", reason, message.topic, len(message.payload))

    def call_after_read(self, callback: Callable[[], None]) -> None:
        """Let a handler defer work until all messages of the current read are handled.

        The callback runs before any answers are sent.
        """
        self._after_read_callbacks.append(callback)

    def run_after_read_callbacks(self) -> None:
        while self._after_read_callbacks:
            try:
                self._after_read_callbacks.pop(0)()
            except Exception:
                log.exception("handler failed after a read")

    def emit(self, event: BusEvent) -> None:
        """Pass an event to the handler, and log any exception that it raises."""
        try:
            self._on_event(event)
        except Exception:
            log.exception("handler failed on %s", type(event).__name__)


def _is_unsubscription(change: SubscriptionChange) -> bool:
    _, qos = change
    return qos is None
