"""Holds a sensor's messages until they are read, and decides who loses messages in a flood. Does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from math import inf
from typing import Final, NamedTuple

from fog_agent.sources.sensor.messages import MAX_TOPICS, Message

MAX_INBOX_BYTES: Final = 16 << 20
MAX_TURN_S: Final = 1.0
"""The time that the waiting messages of one sender may take, while all others wait for their answers."""
SHUT_OUT_S: Final = 10.0
"""How long a topic is not read after that."""


class Outage(NamedTuple):
    """A time without a connection to the broker, by the monotonic clock."""

    began_at: float
    ended_at: float


class Inbox:
    """Each of `watched_topics` is a sender, and all other topics together are one, since they may be countless."""

    def __init__(self) -> None:
        self.items: list[Message | Outage] = []
        self.watched_topics: Collection[str] = ()
        self._bytes = 0
        self._lost: Counter[str] = Counter()
        self._shut_until: dict[str, float] = {}

    def sender(self, topic: str) -> str:
        return topic if topic in self.watched_topics or not self.watched_topics else ""

    def has_other_senders(self, sender: str) -> bool:
        return any(topic != sender for topic in self.watched_topics)

    def add(self, message: Message) -> bool:
        """Return whether the message is kept."""
        if message.arrived_at < self._shut_until.get(message.topic, -inf):
            self._lost[message.topic] += 1
            return False
        if self._bytes + message.size > MAX_INBOX_BYTES:
            self._make_room()
        self.items.append(message)
        self._bytes += message.size
        return True

    def take(self) -> tuple[list[Message | Outage], Counter[str]]:
        """Return what waits, and how many messages each topic has lost before that."""
        taken = self.items, self._lost
        self.items, self._lost, self._bytes = [], Counter(), 0
        return taken

    def shut_out(self, topic: str, now: float) -> None:
        self._shut_until = {each: until for each, until in self._shut_until.items() if until > now}
        self._shut_until[topic] = now + SHUT_OUT_S
        self._drop(lambda message: message.topic == topic)

    def _make_room(self) -> None:
        """A sender loses all its messages at once, so that those which follow have no holes and can fill a window."""
        sizes: Counter[str] = Counter()
        for item in self.items:
            if isinstance(item, Message):
                sizes[self.sender(item.topic)] += item.size
        flooders, left = set(), self._bytes
        for sender, size in sizes.most_common():
            if left > MAX_INBOX_BYTES // 2:
                flooders.add(sender)
                left -= size
        self._drop(lambda message: self.sender(message.topic) in flooders)

    def _drop(self, is_lost: Callable[[Message], bool]) -> None:
        self._lost.update(item.topic for item in self.items if isinstance(item, Message) and is_lost(item))
        self._lost = Counter(dict(self._lost.most_common(MAX_TOPICS)))
        self.items = [item for item in self.items if isinstance(item, Outage) or not is_lost(item)]
        self._bytes = sum(item.size for item in self.items if isinstance(item, Message))
