"""An MQTT broker and its clients (buses) in memory, for tests that need neither sockets nor threads.

    broker = MemoryBroker()
    bus = MemoryBus(broker, "ada", events.append)
    bus.start()

An event is delivered during the call that causes it, but never while another event is being handled. With
`manual=True`, events wait until the test calls `deliver()`.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable

from fog_common.bus.base import BusEvent, Connected, Disconnected, LinkStats, OnEvent, Received, Will
from fog_common.bus.send_queue import MAX_CONTROL_MESSAGES, MAX_QUEUED_BYTES, QueuedMessage, SendQueue
from fog_common.errors import TooLarge

log = logging.getLogger(__name__)


def matches(pattern: str, topic: str) -> bool:
    """Return whether a topic filter matches a topic (MQTT 5, section 4.7).

    `+` matches one level, and `#` matches its parent level and all below. Neither matches a first level that starts
    with `$`.
    """
    pattern_levels, levels = pattern.split("/"), topic.split("/")
    if topic.startswith("$") and pattern_levels[0] in ("+", "#"):
        return False
    for index, level in enumerate(pattern_levels):
        if level == "#":
            return True
        if index >= len(levels) or level not in ("+", levels[index]):
            return False
    return len(pattern_levels) == len(levels)


class MemoryBroker:
    """Routes messages between buses, with retained messages and last wills.

    Args:
        manual: Whether events wait for `deliver()`.
        max_payload: The largest payload in bytes, or 0 for no limit.
        drop: Gets the sender's client id and the topic, and returns whether the message is lost.
    """

    def __init__(
        self, *, manual: bool = False, max_payload: int = 0, drop: Callable[[str, str], bool] | None = None
    ) -> None:
        self.max_payload = max_payload
        self.drop = drop
        self._manual = manual
        self.running = True
        self.retained: dict[str, bytes] = {}
        self._buses: dict[str, MemoryBus] = {}
        self._disconnected: list[MemoryBus] = []
        self._events: deque[tuple[MemoryBus, BusEvent]] = deque()
        self._delivering = False

    # -- called by tests -------------------------------------------------------------------

    def deliver(self, limit: int | None = None) -> int:
        """Deliver at most `limit` waiting events, and return how many were delivered."""
        count = 0
        self._delivering = True
        try:
            while self._events and (limit is None or count < limit):
                bus, event = self._events.popleft()
                count += 1
                bus.dispatch(event)
        finally:
            self._delivering = False
        return count

    def disconnect(self, client_id: str, reason: str = "connection lost", reconnect: bool = True) -> None:
        """Cut a client's connection, and publish its will. With `reconnect`, the client connects again at once."""
        bus = self._buses.get(client_id)
        if bus is not None:
            self._drop_connection(bus, reason)
            if reconnect:
                self.connect(bus)
        self._deliver_if_automatic()

    def stop(self) -> None:
        """End all connections without their wills, and forget retained messages, like mosquitto without persistence."""
        self.running = False
        self.retained.clear()
        for bus in list(self._buses.values()):
            self._disconnected.append(bus)
            self._drop_connection(bus, "the broker is gone", will=False)
        self._deliver_if_automatic()

    def start(self) -> None:
        self.running = True
        disconnected = self._disconnected
        self._disconnected = []
        for bus in disconnected:
            self.connect(bus)
        self._deliver_if_automatic()

    # -- called by connections -------------------------------------------------------------

    def connect(self, bus: MemoryBus) -> None:
        if not self.running:
            self._disconnected.append(bus)
            return
        older = self._buses.get(bus.client_id)
        if older is not None and older is not bus:
            self._drop_connection(
                older, f"another client took over the id {bus.client_id!r}: do two nodes have the same name?"
            )
        self._buses[bus.client_id] = bus
        bus.max_payload = self.max_payload
        self._enqueue(bus, Connected(self.max_payload))
        for pattern in bus.filters:
            self.send_retained(bus, pattern)
        bus.is_connected = True
        bus.flush()
        self._deliver_if_automatic()

    def send_retained(self, bus: MemoryBus, pattern: str) -> None:
        """Send the retained messages to a new subscription."""
        for topic, payload in self.retained.items():
            if matches(pattern, topic):
                self._enqueue(bus, Received(topic, payload, True))
        self._deliver_if_automatic()

    def route(self, sender: str, message: QueuedMessage) -> None:
        if message.retain:
            if message.payload:
                self.retained[message.topic] = bytes(message.payload)
            else:
                self.retained.pop(message.topic, None)
        if self.drop is not None and self.drop(sender, message.topic):
            return
        for bus in list(self._buses.values()):
            if any(matches(pattern, message.topic) for pattern in bus.filters):
                self._enqueue(bus, Received(message.topic, bytes(message.payload)))
        self._deliver_if_automatic()

    def leave(self, bus: MemoryBus, graceful: bool) -> None:
        if bus in self._disconnected:
            self._disconnected.remove(bus)
        if self._buses.get(bus.client_id) is bus:
            self._drop_connection(bus, "closed", will=not graceful)
        self._deliver_if_automatic()

    # -- internals -------------------------------------------------------------------------

    def _drop_connection(self, bus: MemoryBus, reason: str, will: bool = True) -> None:
        del self._buses[bus.client_id]
        bus.is_connected = False
        self._enqueue(bus, Disconnected(reason))
        if will and bus.will is not None:
            self.route(bus.client_id, QueuedMessage(bus.will.topic, bus.will.payload, bus.will.qos, bus.will.retain))

    def _enqueue(self, bus: MemoryBus, event: BusEvent) -> None:
        self._events.append((bus, event))

    def _deliver_if_automatic(self) -> None:
        if not self._manual and not self._delivering:
            self.deliver()


class MemoryBus:
    """One client of a `MemoryBroker`. It implements `fog_common.bus.base.Bus`, as the real MQTT client does."""

    def __init__(
        self,
        broker: MemoryBroker,
        client_id: str,
        on_event: OnEvent,
        will: Will | None = None,
        *,
        max_control: int = MAX_CONTROL_MESSAGES,
        max_bytes: int = MAX_QUEUED_BYTES,
    ) -> None:
        self.client_id = client_id
        self.will = will
        self.filters: dict[str, int] = {}
        self.is_connected = False
        self.max_payload = broker.max_payload
        self._broker = broker
        self._on_event = on_event
        self._queue = SendQueue(max_control, max_bytes)
        self._state = "new"

    @property
    def queued_bytes(self) -> int:
        return self._queue.queued_bytes

    @property
    def dropped(self) -> int:
        return self._queue.dropped

    def start(self) -> None:
        if self._state == "new":
            self._state = "started"
            self._broker.connect(self)

    @property
    def stats(self) -> LinkStats:
        return LinkStats()

    def set_keepalive(self, seconds: int) -> None:
        """Do nothing, since there is no link to keep alive."""

    def subscribe(self, *filters: str, qos: int = 0) -> None:
        for pattern in filters:
            self.filters[pattern] = qos
            if self.is_connected:
                self._broker.send_retained(self, pattern)

    def unsubscribe(self, *filters: str) -> None:
        for pattern in filters:
            self.filters.pop(pattern, None)

    def publish(self, topic: str, payload: bytes | bytearray | memoryview, qos: int = 0, retain: bool = False) -> None:
        if not topic or "+" in topic or "#" in topic:
            raise ValueError(f"not a topic to publish on: {topic[:80]!r}")
        size = payload.nbytes if isinstance(payload, memoryview) else len(payload)
        if self.max_payload and size > self.max_payload:
            raise TooLarge(size, self.max_payload, f"message on {topic}")
        self._queue.put(QueuedMessage(topic, bytes(payload), qos, retain), self.is_connected)
        self.flush()

    def close(self, final_message: Will | None = None) -> None:
        if self._state != "closed":
            started = self._state == "started"
            self._state = "closed"
            if started:
                if final_message is not None and self.is_connected:
                    self.publish(final_message.topic, final_message.payload, final_message.qos, final_message.retain)
                self._broker.leave(self, graceful=True)

    def abandon(self) -> None:
        """End the connection as a crash would, so that the broker publishes the will."""
        if self._state != "closed":
            self._state = "closed"
            self._broker.leave(self, graceful=False)

    # -- called by the broker --------------------------------------------------------------

    def flush(self) -> None:
        while self.is_connected and (message := self._queue.take(1)) is not None:
            self._broker.route(self.client_id, message)

    def dispatch(self, event: BusEvent) -> None:
        try:
            self._on_event(event)
        except Exception:  # as with the real client, a handler's error does not end the connection
            log.exception("handler failed on %s", type(event).__name__)
