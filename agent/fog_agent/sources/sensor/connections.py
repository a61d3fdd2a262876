"""Lets the sensors of one process share their connections to the site's brokers (ADR 102).

Sensors share one only if any two of their filters are equal or match no common topic. Otherwise brokers differ in how
many copies of a message they send, and a copy cannot be told from a reading that repeats.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from functools import partial
from typing import Final

from fog_agent.sources.sensor.topics import matches
from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Disconnected, OnEvent, Received, SubscriptionDenied
from fog_common.bus.connection import ConnectionOptions
from fog_common.bus.mqtt import MqttBus
from fog_common.errors import ConfigError
from fog_common.wire.serving.sources import filters_overlap

MAX_RECONNECT_WAIT_S: Final = 3.0
BATCH_DELAY_S: Final = 0.005
"""The pause after each read from the broker. At a high rate it saves most of the switches between threads."""
MAX_REMEMBERED_TOPICS: Final = 10_000
MAX_REBUFFS: Final = 2
"""Some brokers refuse a filter by closing the connection. After so many in a row, its sensors get one each."""

_lock = threading.RLock()
"""Guards all objects of this module."""
_connections: list[_Connection] = []


class SiteSubscription:
    """Gives `on_event` what a bus of its own with these filters would.

    Raises:
        ConfigError: A file with a password or a certificate cannot be read.
    """

    def __init__(self, broker: BrokerConfig, filters: Sequence[str], on_event: OnEvent) -> None:
        self.broker = broker
        self.password = ConnectionOptions(broker, "", None, None).password
        self.filters = frozenset(filters)
        self.on_event = on_event
        self.is_connected = False
        self.seen_topics: set[str] = set()
        """The retained values of these are sent only for another sensor's sake."""
        self.connection: _Connection | None = None
        self._is_closed = False

    def start(self) -> None:
        with _lock:
            if self.connection is None and not self._is_closed:
                shared = next((each for each in _connections if each.suits(self)), None)
                (shared or _Connection(self)).add(self)

    def close(self) -> None:
        with _lock:
            self._is_closed = True
            unused_bus = self.connection and self.connection.remove(self)
        if unused_bus:
            unused_bus.close()


class _Connection:
    def __init__(self, first: SiteSubscription, takes_others: bool = True) -> None:
        self._login = (first.broker, first.password)
        backoff = Backoff(max_s=MAX_RECONNECT_WAIT_S)
        self._bus = MqttBus(first.broker, "fog", self._on_event, batch_delay_s=BATCH_DELAY_S, backoff=backoff)
        self._takes_others = takes_others
        self._members: list[SiteSubscription] = []
        self._readers: dict[str, list[SiteSubscription]] = {}
        """The members that read each recent topic."""
        self._last_event: Connected | Disconnected | None = None
        self._rebuffs = 0
        _connections.append(self)

    @property
    def _filters(self) -> set[str]:
        return {text for member in self._members for text in member.filters}

    def suits(self, newcomer: SiteSubscription) -> bool:
        return (
            self._takes_others
            and self._login == (newcomer.broker, newcomer.password)
            and not any(old != new and filters_overlap(old, new) for old in self._filters for new in newcomer.filters)
        )

    def add(self, member: SiteSubscription) -> None:
        member.connection, member.is_connected = self, False
        self._members.append(member)
        self._readers.clear()
        self._bus.subscribe(*sorted(member.filters))  # also a known one, so that its retained values come again
        self._bus.state.call_when_subscribed(partial(self._on_subscribed, member))
        if isinstance(self._last_event, Disconnected):
            member.on_event(self._last_event)
        self._bus.start()

    def remove(self, member: SiteSubscription) -> MqttBus | None:
        """Return the bus if it is no longer used. It must be closed without the lock."""
        member.connection = None
        self._members.remove(member)
        self._readers.clear()
        if self._members:
            self._bus.unsubscribe(*(member.filters - self._filters))
            return None
        _connections.remove(self)
        return self._bus

    def _on_subscribed(self, member: SiteSubscription) -> None:
        with _lock:
            if member.connection is self and not member.is_connected:
                self._connect(member, ())

    def _connect(self, member: SiteSubscription, refused: Sequence[str]) -> None:
        member.is_connected = True
        member.on_event(Connected(refused=tuple(refused)))

    def _on_event(self, event: BusEvent) -> None:
        with _lock:
            if isinstance(event, Received):
                self._deliver(event)
            elif isinstance(event, Disconnected):
                self._on_disconnected(event)
            elif isinstance(event, Connected):
                self._last_event, self._rebuffs = event, 0
                self._on_refused(event.refused)
            else:
                self._on_refused(event.filters)

    def _on_disconnected(self, event: Disconnected) -> None:
        self._rebuffs = self._rebuffs + 1 if event.was_subscribing else 0
        self._last_event = event
        for member in self._members:
            member.is_connected = False
            member.seen_topics.clear()
            member.on_event(event)
        if self._rebuffs >= MAX_REBUFFS:
            self._takes_others = False
            for member in self._members[1:]:
                self._move_out(member)

    def _on_refused(self, filters: Sequence[str]) -> None:
        """The bus connects anew once a refused filter is granted, which must not cost other sensors a reading."""
        self._takes_others &= not filters
        for member in list(self._members):
            refused = [text for text in filters if text in member.filters]
            if refused and len(self._members) > 1:
                self._move_out(member)
            elif refused and member.is_connected:
                member.on_event(SubscriptionDenied(tuple(refused)))
            elif refused:
                self._connect(member, refused)
        if isinstance(self._last_event, Connected):
            for member in self._members:
                self._bus.state.call_when_subscribed(partial(self._on_subscribed, member))

    def _move_out(self, member: SiteSubscription) -> None:
        try:
            connection = _Connection(member, takes_others=False)
        except ConfigError as error:
            member.on_event(Disconnected(str(error)))
        else:
            self.remove(member)
            connection.add(member)

    def _deliver(self, message: Received) -> None:
        topic = message.topic
        if (readers := self._readers.get(topic)) is None:
            if len(self._readers) >= MAX_REMEMBERED_TOPICS:
                self._readers.clear()
            readers = self._readers[topic] = [each for each in self._members if _reads(each.filters, topic)]
        for member in readers:
            if message.retain and topic in member.seen_topics:
                continue
            if len(member.seen_topics) < MAX_REMEMBERED_TOPICS:
                member.seen_topics.add(topic)
            member.on_event(message)


def _reads(filters: frozenset[str], topic: str) -> bool:
    levels = topic.split("/")
    return any(matches(text.split("/"), levels) for text in filters)
