"""Messages that wait to be sent on one connection, bounded in number and bytes. Pure: no thread, socket or clock.

QoS 1 (control) goes before QoS 0 (bulk): a state report does not wait behind a model. Order holds within each QoS.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

MAX_CONTROL_MESSAGES: Final = 1000
"""QoS 1 messages that are kept; the oldest is dropped first."""
MAX_QUEUED_BYTES: Final = 256 * 1024 * 1024
"""Payload bytes of both kinds that are kept. Only a sender that ignores `queued_bytes` reaches the bound."""
MAX_ATTEMPTS: Final = 5
"""Connections on which a QoS 1 message is tried: one that makes the broker hang up must not be sent for ever."""


class QueuedMessage(Struct, eq=False):
    """One publish on its way."""

    topic: str
    payload: bytes | bytearray
    qos: int = 0
    retain: bool = False
    attempts: int = 0


class SendQueue:
    """A queue for each QoS. Not thread-safe: the owner locks."""

    def __init__(self, max_control_messages: int = MAX_CONTROL_MESSAGES, max_bytes: int = MAX_QUEUED_BYTES) -> None:
        self._max_control_messages, self._max_bytes = max_control_messages, max_bytes
        self._control: deque[QueuedMessage] = deque()
        self._bulk: deque[QueuedMessage] = deque()
        self.queued_bytes = 0
        """Waiting payload bytes."""
        self.dropped = 0
        """Messages dropped so far: offline, over a bound, or tried too often."""

    def __len__(self) -> int:
        return len(self._control) + len(self._bulk)

    def put(self, message: QueuedMessage, connected: bool) -> None:
        """Queue a message. Without a connection a QoS 0 message is dropped; over a bound the oldest is, bulk before control."""
        if message.qos == 0 and not connected:
            self.dropped += 1
            return
        (self._control if message.qos else self._bulk).append(message)
        self.queued_bytes += len(message.payload)
        self._enforce_limits()

    def take(self, window: int, allow_bulk: bool = True) -> QueuedMessage | None:
        """The next message to send, or None. window: QoS 1 messages that may still be sent before an acknowledgement. bulk: QoS 0 may go."""
        if self._control and window > 0:
            queue = self._control
        elif self._bulk and allow_bulk:
            queue = self._bulk
        else:
            return None
        message = queue.popleft()
        self.queued_bytes -= len(message.payload)
        return message

    def has_sendable(self, window: int, allow_bulk: bool = True) -> bool:
        """Whether take() would return a message."""
        return (allow_bulk and bool(self._bulk)) or (bool(self._control) and window > 0)

    def requeue(self, unacknowledged: Iterable[QueuedMessage]) -> list[QueuedMessage]:
        """After a lost connection: put unacknowledged QoS 1 messages to the front, in their order. Returns those that are given up."""
        abandoned: list[QueuedMessage] = []
        requeued: list[QueuedMessage] = []
        for message in unacknowledged:
            message.attempts += 1
            (abandoned if message.attempts >= MAX_ATTEMPTS else requeued).append(message)
        self._control.extendleft(reversed(requeued))
        self.queued_bytes += sum(len(message.payload) for message in requeued)
        self.dropped += len(abandoned)
        self._enforce_limits()
        return abandoned

    def drop_bulk(self) -> None:
        """Drop all QoS 0 messages, because the connection is gone."""
        while self._bulk:
            self._drop_oldest(self._bulk)

    def _enforce_limits(self) -> None:
        while len(self._control) > self._max_control_messages:
            self._drop_oldest(self._control)
        while self.queued_bytes > self._max_bytes and len(self) > 1:
            self._drop_oldest(self._bulk or self._control)

    def _drop_oldest(self, queue: deque[QueuedMessage]) -> None:
        self.queued_bytes -= len(queue.popleft().payload)
        self.dropped += 1
