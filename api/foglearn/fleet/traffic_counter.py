"""Counts the bytes that a fleet sends through an MQTT broker, for the demo and tests.

Traffic is counted by plane, the topic level that gives its kind: `d2d` within a site, `to` across sites, `cast` for
broadcasts, `node` for nodes' online status and `ctl` for users' requests to the coordinator. The topic level after it,
the scope, names the destination site of `d2d` and `cast` messages.
"""

from __future__ import annotations

import secrets

from fog_common.bus.base import BrokerConfig, BusEvent, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.errors import WireError
from fog_common.wire import topics

PLANES = ("d2d", "to", "cast", "node", "ctl")


class TrafficCounter:
    """An MQTT client that subscribes to all of a fleet's topics as soon as it is created.

    It counts on the connection's thread, and any thread may read the counts.
    """

    def __init__(self, fleet: str, broker: BrokerConfig, site: str = "") -> None:
        """Connect to the broker of `site` and start counting."""
        self.bytes = dict.fromkeys(PLANES, 0)
        """Payload bytes by plane."""
        self.frames = dict.fromkeys(PLANES, 0)
        """The number of MQTT messages by plane."""
        self.stray_bytes = 0
        """Payload bytes of other sites' internal traffic, which should not reach this broker."""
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
