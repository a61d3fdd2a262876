"""A client that counts the bytes of a fleet through a broker, by plane. For the demo and for tests of sites."""

from __future__ import annotations

import secrets

from fog_common.bus.base import BrokerConfig, BusEvent, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.errors import WireError
from fog_common.wire import topics

PLANES = ("d2d", "to", "cast", "node", "ctl")


class TrafficCounter:
    """Connects as soon as it is made, and counts from then on, on the connection's thread; any thread may read the counts."""

    def __init__(self, fleet: str, broker: BrokerConfig, site: str = "") -> None:
        """site: the broker's site."""
        self.bytes = dict.fromkeys(PLANES, 0)
        """Payload bytes by plane."""
        self.frames = dict.fromkeys(PLANES, 0)
        self.stray_bytes = 0
        """Payload bytes of other sites' own traffic, which should not reach this broker."""
        self._site = site
        self._bus = MqttBus(broker, f"tap-{secrets.token_hex(4)}", self._on_event)
        self._bus.subscribe(f"{topics.PREFIX}/{fleet}/#", qos=0)
        self._bus.start()

    def _on_event(self, event: BusEvent) -> None:
        if not isinstance(event, Received):
            return
        try:
            plane, scope, *_ = topics.parse(event.topic)
        except WireError:
            return
        self.bytes[plane] += len(event.payload)
        self.frames[plane] += 1
        if plane in ("d2d", "cast") and scope not in (self._site, topics.ALL_SITES):
            self.stray_bytes += len(event.payload)

    def close(self) -> None:
        self._bus.close()
