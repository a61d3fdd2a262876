"""Records all messages that pass through a test's broker, so that the test can check what was sent."""

from __future__ import annotations

import contextlib
import queue
from collections.abc import Callable, Iterator
from typing import Final

from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Received
from fog_common.bus.mqtt import MqttBus
from fog_testkit.wiretap import Wiretap

TIMEOUT_S: Final = 60.0


@contextlib.contextmanager
def record_traffic(
    broker: BrokerConfig, intercept: Callable[[MqttBus, Received], None] = lambda bus, message: None
) -> Iterator[list[Received]]:
    """Yield a list that is filled, at the end of the `with` block, with all messages published during it.

    Heartbeats that travelled as deltas are expanded. `intercept` is called with each message as soon as it arrives.
    """
    events = queue.SimpleQueue[BusEvent]()
    received = list[Received]()
    wiretap = Wiretap()

    def on_event(event: BusEvent) -> None:
        events.put(event)
        if isinstance(event, Received):
            intercept(bus, event)

    bus = MqttBus(broker, "tap", on_event)
    with contextlib.closing(bus):
        bus.subscribe("#", qos=0)
        bus.start()
        while not isinstance(events.get(timeout=TIMEOUT_S), Connected):
            pass
        yield received
        bus.publish("tap/end", b"end", qos=1)
        while True:
            event = events.get(timeout=TIMEOUT_S)
            if not isinstance(event, Received):
                continue
            if event.topic == "tap/end":
                break
            received.append(Received(event.topic, wiretap.expand(event.topic, event.payload), event.retain))
