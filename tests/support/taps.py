"""A client that records all that passes a broker."""

from __future__ import annotations

import contextlib
import queue
from collections.abc import Callable, Iterator
from typing import Final

from bench.wiretap import Wiretap

from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Received
from fog_common.bus.mqtt import MqttBus

PATIENCE_S: Final = 60.0


@contextlib.contextmanager
def tapped(broker: BrokerConfig, meddle: Callable[[MqttBus, Received], None] = lambda bus, message: None) -> Iterator[list[Received]]:
    """All messages that pass meanwhile; complete after the block, and with heartbeats in full. meddle: gets each at once."""
    events, heard, wiretap = queue.SimpleQueue[BusEvent](), list[Received](), Wiretap()

    def on_event(event: BusEvent) -> None:
        events.put(event)
        if isinstance(event, Received):
            meddle(bus, event)

    bus = MqttBus(broker, "tap", on_event)
    with contextlib.closing(bus):
        bus.subscribe("#", qos=0)
        bus.start()
        while not isinstance(events.get(timeout=PATIENCE_S), Connected):
            pass
        yield heard
        bus.publish("tap/end", b"end", qos=1)
        while not isinstance(event := events.get(timeout=PATIENCE_S), Received) or event.topic != "tap/end":
            heard += [Received(event.topic, wiretap.plain(event.topic, event.payload), event.retain)] if isinstance(event, Received) else []
