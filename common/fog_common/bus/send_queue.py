"""The queue of outgoing MQTT messages, bounded in number and in bytes. It uses no thread, socket or clock.

Control messages (QoS 1) go before bulk data (QoS 0), so that a status report does not wait behind model weights.
Messages with the same QoS keep their order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from msgspec import Struct

MAX_CONTROL_MESSAGES: Final = 1000
"""How many QoS 1 messages are kept. Beyond that, the oldest is dropped."""
MAX_QUEUED_BYTES: Final = 256 * 1024 * 1024
"""How many payload bytes are kept in total. Only a sender that ignores `queued_bytes` reaches this limit."""
MAX_ATTEMPTS: Final = 5
"""On how many connections a QoS 1 message is tried. One that makes the broker hang up must not be sent for ever."""


class QueuedMessage(Struct, eq=False):
    """A message that waits to be published or acknowledged."""

    topic: str
    payload: bytes | bytearray
    qos: int = 0
    retain: bool = False
    attempts: int = 0
    """How many connections were lost while this message was unacknowledged."""
    on_puback: Callable[[str | None], None] | None = None
    """Set if the sender repeats the message itself, so that it is not kept for another connection."""
    refusal: str | None = None
    """The reason code, in words, with which the broker has refused the message."""


class SendQueue:
    """Holds a queue for each QoS. It is not thread-safe, so its owner must lock it."""

    def __init__(self, max_control_messages: int = MAX_CONTROL_MESSAGES, max_bytes: int = MAX_QUEUED_BYTES) -> None:
        self._max_control_messages = max_control_messages
        self._max_bytes = max_bytes
        self._control: deque[QueuedMessage] = deque()
        self._bulk: deque[QueuedMessage] = deque()
        self.queued_bytes = 0
        self.dropped = 0
        """How many messages were dropped while disconnected, over a limit, or after too many attempts."""

    def __len__(self) -> int:
        return len(self._control) + len(self._bulk)

    def put(self, message: QueuedMessage, connected: bool) -> None:
        """Queue a message, or drop it if there is no connection and it has QoS 0 or an `on_puback`.

        Over a limit the oldest messages are dropped, bulk data first and control messages last.
        """
        if not connected and (message.qos == 0 or message.on_puback is not None):
            self.dropped += 1
            return
        queue = self._control if message.qos else self._bulk
        queue.append(message)
        self.queued_bytes += len(message.payload)
        self._enforce_limits()

    def take(self, window: int, allow_bulk: bool = True) -> QueuedMessage | None:
        """Remove and return the next message to send, or None.

        `window` is how many more QoS 1 messages may be unacknowledged. `allow_bulk` says whether QoS 0 may be sent.
        """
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
        """Put the unacknowledged QoS 1 messages of a lost connection back at the front.

        Return those that are given up.
        """
        abandoned: list[QueuedMessage] = []
        requeued: list[QueuedMessage] = []
        for message in unacknowledged:
            message.attempts += 1
            if message.attempts >= MAX_ATTEMPTS:
                abandoned.append(message)
            else:
                requeued.append(message)
        self._control.extendleft(reversed(requeued))
        self.queued_bytes += sum(len(message.payload) for message in requeued)
        self.dropped += len(abandoned)
        self._enforce_limits()
        return abandoned

    def drop_confirmed(self) -> None:
        """Drop the messages with an `on_puback`, because the connection is gone. Their senders repeat them."""
        self.queued_bytes -= sum(len(message.payload) for message in self._control if message.on_puback is not None)
        self._control = deque(message for message in self._control if message.on_puback is None)

    def drop_bulk(self) -> None:
        """Drop all QoS 0 messages, because the connection is gone."""
        while self._bulk:
            self._drop_oldest(self._bulk)

    def _enforce_limits(self) -> None:
        while len(self._control) > self._max_control_messages:
            self._drop_oldest(self._control)
        # The last message stays even if it alone exceeds the limit.
        while self.queued_bytes > self._max_bytes and len(self) > 1:
            self._drop_oldest(self._bulk or self._control)

    def _drop_oldest(self, queue: deque[QueuedMessage]) -> None:
        self.queued_bytes -= len(queue.popleft().payload)
        self.dropped += 1
