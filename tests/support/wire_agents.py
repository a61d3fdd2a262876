"""Connects a fake agent to a real broker, for tests of a running coordinator. It starts no workers."""

from __future__ import annotations

import contextlib
import queue
import time
from typing import Any

from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Received, Will
from fog_common.bus.mqtt import MqttBus
from fog_common.wire import topics
from fog_common.wire.control import messages
from fog_common.wire.control.fragments import ControlCodec
from fog_common.wire.control.messages import Presence
from support.stand_ins import FakeNode

FLEET = "main"


class WireAgent:
    """A `FakeNode` with its own MQTT connection. It acts only while the test calls its methods."""

    def __init__(self, address: BrokerConfig, node: FakeNode) -> None:
        self.node = node
        self._address = address
        self._next_heartbeat_at = 0.0
        self.connect()

    def connect(self) -> None:
        next_nonce = f"{self.node.name}-{self.node.boot_count + 1}"  # the id that the node will have once it has booted
        self.codec = ControlCodec(next_nonce)
        self.events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
        presence = topics.PRESENCE.format(fleet=FLEET, node=self.node.name)
        will = Will(topic=presence, payload=messages.encode(Presence(self.node.name, next_nonce, False)))
        self.bus = MqttBus(self._address, f"{self.node.name}_agent", self.events.put, will=will)
        self.bus.subscribe(*topics.inbox_filters(FLEET, self.node.site, self.node.name, topics.CONTROL), qos=1)
        self.bus.start()

    def send(self, *outgoing: Any) -> None:
        for message in outgoing:
            if isinstance(message, Presence):
                self.bus.publish(
                    topics.PRESENCE.format(fleet=FLEET, node=self.node.name),
                    messages.encode(message),
                    qos=1,
                    retain=True,
                )
            else:
                for payload in self.codec.encode(message):
                    self.bus.publish(topics.to_coordinator(FLEET, self.node.name), payload, qos=1)

    def pump(self) -> None:
        """Answer the messages that have arrived, and send a heartbeat if one is due."""
        now = time.monotonic()
        with contextlib.suppress(queue.Empty):
            while True:
                match self.events.get_nowait():
                    case Connected(max_payload):
                        self.codec.on_connected(max_payload)
                        self.send(*self.node.boot(now))
                    case Received(topic, payload):
                        route = topics.parse(topic)
                        if (message := self.codec.decode(route.sender, route.kind, payload)) is not None:
                            self.send(*self.node.receive(now, message))
        if self.node.up and now >= self._next_heartbeat_at:
            self._next_heartbeat_at = now + 0.3
            self.send(self.node.heartbeat(now))
