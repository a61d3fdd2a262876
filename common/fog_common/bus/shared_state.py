"""State that the callers and the thread of one connection share under a lock: subscriptions, the send queue, the bell."""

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
from fog_common.bus.send_queue import Queued, SendQueue
from fog_common.bus.subscriptions import Change
from fog_common.bus.throttle import Throttle
from fog_common.errors import TooLarge


class SoleSeat:
    """A seat for one connection at a time: of two machines with one name the newer stays.

    Client ids are random, so that nobody can end a connection by presenting its id; the broker therefore does not notice two machines with one
    name. Instead each of them says a token on a topic on which only their own user may publish, and the older hears of the newer there.

    topic: may be written and read by the connection's user alone. token: of this process, random.
    """

    def __init__(self, topic: str, token: str) -> None:
        self.topic, self.claim = topic, token.encode()
        self._seated = False

    def opened(self) -> None:
        """A new connection: what was claimed before its own claim comes back is older."""
        self._seated = False

    def lost_to(self, payload: bytes) -> bool:
        """Take a claim in the broker's order; whether it is that of a newer connection."""
        if payload == self.claim:
            self._seated = True
            return False
        return self._seated


class Bell:
    """A bell wakes a thread that polls its file descriptor. Any thread may ring; one thread answers."""

    def __init__(self) -> None:
        self._hear, self._hammer = socket.socketpair()
        self._hear.setblocking(False)
        self._hammer.setblocking(False)
        self._rung = False

    def fileno(self) -> int:
        return self._hear.fileno()

    def ring(self) -> None:
        """Wake the polling thread. The caller writes its work before it rings; one byte is enough until the answer."""
        if not self._rung:
            self._rung = True
            with contextlib.suppress(OSError):  # closed meanwhile
                self._hammer.send(b"r")

    def wait(self, timeout_s: float) -> None:
        """Until the bell rings; the ring stays unanswered."""
        poll = select.poll()
        poll.register(self._hear, select.POLLIN)
        poll.poll(1000 * timeout_s)

    def answer(self) -> None:
        """Empty the socket, then allow the next ring. The thread looks for work only after this, so that no ring in between is lost."""
        with contextlib.suppress(BlockingIOError):
            self._hear.recv(4096)
        self._rung = False

    def close(self) -> None:
        self._hear.close()
        self._hammer.close()


log = logging.getLogger(__name__)
MAX_TOPIC: Final = 512


class BusLine:
    def __init__(self, on_event: OnEvent, queue: SendQueue, max_payload: int) -> None:
        self._on_event, self._queue = on_event, queue
        self._lock = threading.Lock()
        self._filters: dict[str, int] = {}
        self._changes: deque[Change] = deque()
        self._up = False
        self._handed_bytes = 0
        self._calls: list[Callable[[], None]] = []
        self.bell = Bell()
        self.max_payload = max_payload
        self.meter = LinkMeter()
        self.up_throttle, self.down_throttle = Throttle(), Throttle()

    # -- callers ---------------------------------------------------------------------------

    def subscribe(self, filters: Iterable[str], qos: int) -> None:
        with self._lock:
            for one in filters:
                self._filters[one] = qos
                self._changes.append((one, qos))
        self.bell.ring()

    def unsubscribe(self, filters: Iterable[str]) -> None:
        with self._lock:
            self._changes.extend((one, None) for one in filters if self._filters.pop(one, None) is not None)
        self.bell.ring()

    def publish(self, topic: str, payload: bytes | bytearray | memoryview, qos: int, retain: bool, copy: bool = True) -> None:
        """Queue a message; the caller rings. TooLarge, or ValueError if the topic cannot be published on; nothing is queued then.

        copy: False if the caller never changes the payload again.
        """
        if not topic or "+" in topic or "#" in topic or len(topic) > MAX_TOPIC:
            raise ValueError(f"not a topic to publish on: {topic[:80]!r}")
        size = payload.nbytes if isinstance(payload, memoryview) else len(payload)
        if size > self.max_payload:
            raise TooLarge(size, self.max_payload, f"message on {topic}")
        message = Queued(topic, bytes(payload) if copy or isinstance(payload, memoryview) else payload, qos, retain)
        with self._lock:
            self._queue.put(message, self._up)

    @property
    def queued_bytes(self) -> int:
        """Payload bytes that wait to be sent, or to be acknowledged (QoS 1)."""
        return self._queue.bytes + self._handed_bytes

    @property
    def dropped(self) -> int:
        return self._queue.dropped

    # -- the thread ------------------------------------------------------------------------

    def renew(self) -> None:
        """Subscribe to all filters again, because a new connection has no subscriptions."""
        with self._lock:
            self._changes.clear()
            self._changes.extend(self._filters.items())

    def again(self, changes: Iterable[Change]) -> None:
        """Send subscriptions again that are still wanted."""
        with self._lock:
            self._changes.extend(change for change in changes if change[0] in self._filters)

    def changes(self, limit: int) -> list[Change]:
        """The next changes of one kind (all to add, or all to leave), at most `limit`."""
        batch: list[Change] = []
        with self._lock:
            while self._changes and len(batch) < limit and (not batch or (self._changes[0][1] is None) == (batch[0][1] is None)):
                batch.append(self._changes.popleft())
        return batch

    def take(self, window: int, bulk: bool = True) -> Queued | None:
        """The next message to send. None while a change waits, so that a subscription precedes messages published after it."""
        with self._lock:
            message = None if self._changes else self._queue.take(window, bulk)
            if message is not None and message.qos:
                self._handed_bytes += len(message.payload)
            return message

    def more(self, window: int, bulk: bool = True) -> bool:
        """Whether a change or a message could be sent at once."""
        with self._lock:
            return bool(self._changes) or self._queue.ready(window, bulk)

    def acknowledged(self, message: Queued) -> None:
        self._handed_bytes -= len(message.payload)

    def opened(self) -> None:
        with self._lock:
            self._up = True

    def lost(self, unacknowledged: list[Queued]) -> None:
        """Keep QoS 1 messages for the next connection and drop the others."""
        with self._lock:
            self._up = False
            given_up = self._queue.put_back(unacknowledged)
            self._queue.drop_bulk()
            self._handed_bytes = 0
        for message in given_up:
            log.error("gave up a message that no connection survived topic=%s size=%d", message.topic, len(message.payload))

    def forget(self, message: Queued, why: str) -> None:
        with self._lock:
            self._queue.dropped += 1
            if message.qos:
                self._handed_bytes -= len(message.payload)
        log.error("dropped a message: %s topic=%s size=%d", why, message.topic, len(message.payload))

    def after_read(self, call: Callable[[], None]) -> None:
        """For the handler of a message: call this once the other messages of the read are handled, and before their answers are sent."""
        self._calls.append(call)

    def end_read(self) -> None:
        while self._calls:
            try:
                self._calls.pop(0)()
            except Exception:
                log.exception("handler failed after a read")

    def emit(self, event: BusEvent) -> None:
        """Hand an event to the handler; log its exceptions."""
        try:
            self._on_event(event)
        except Exception:
            log.exception("handler failed on %s", type(event).__name__)
