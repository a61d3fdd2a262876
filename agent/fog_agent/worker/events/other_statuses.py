"""Hears what other nodes publish as the status of the machines that this one watches, such as a late last will."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress

import msgspec
from msgspec import Struct

from fog_agent.sources.sensor.connections import SiteSubscription
from fog_agent.worker.events.messages import MAX_MESSAGE_BYTES
from fog_common.bus.base import BrokerConfig, BusEvent, Received
from fog_common.errors import ConfigError


class HeardStatus(Struct, frozen=True):
    node: str
    state: str


class OtherStatuses:
    """One thread calls it, without a lock that `on_status` takes. If the broker refuses, nothing is heard."""

    def __init__(self, broker: BrokerConfig, node: str, on_status: Callable[[str, HeardStatus], None]) -> None:
        self._broker = broker
        self._node = node
        self._on_status = on_status
        self._subscription: SiteSubscription | None = None

    def listen_to(self, topics: Collection[str]) -> None:
        earlier = self._subscription
        if {*topics} == (earlier.filters if earlier else set()):
            return
        self._subscription = None
        if topics:
            with suppress(ConfigError):  # the publisher reports a password that cannot be read
                self._subscription = SiteSubscription(self._broker, [*topics], self._on_event)
                self._subscription.start()
        if earlier is not None:
            earlier.close()

    def _on_event(self, event: BusEvent) -> None:
        if isinstance(event, Received) and len(event.payload) <= MAX_MESSAGE_BYTES:
            with suppress(msgspec.MsgspecError, UnicodeError, RecursionError):
                if (status := msgspec.json.decode(event.payload, type=HeardStatus)).node != self._node:
                    self._on_status(event.topic, status)
