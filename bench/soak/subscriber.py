"""The client in the plant that receives the nodes' events and statuses."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from bench.peers.network import SERVER_ADDRESS
from bench.soak.fleet import EVENTS_TOPIC, PLANT_PORT
from bench.soak.hall import ALARM_SCENE
from bench.soak.records import Event, Live, Problem, Recorder, Signal, Watched
from bench.soak.site import Site
from fog_common.bus.base import BrokerConfig, BusEvent, Disconnected, Received
from fog_common.bus.mqtt import MqttBus

PLANT_BROKER = BrokerConfig(SERVER_ADDRESS, PLANT_PORT, insecure=True, keepalive_s=300)
LATE_STATUS_S: Final = 15.0


class Subscriber:
    """Records what arrives, and passes each photo's event on to be labelled."""

    def __init__(self, sites: Mapping[str, Site], recorder: Recorder) -> None:
        self._sites = sites
        self._recorder = recorder
        self.live_sources: set[tuple[str, str]] = set()
        """The node and the name of each source whose last status was `live`."""
        self.watchers: dict[str, tuple[str, float]] = {}
        """For each machine in the hall, the node of its last live status and when that came."""
        bus = MqttBus(PLANT_BROKER, "subscriber", self._on_bus_event)
        bus.subscribe(f"{EVENTS_TOPIC}/#", qos=1)
        bus.start()

    def record_silent_machines(self) -> None:
        for machine, (node, _) in self.watchers.copy().items():
            self._on_live_machine(machine, node)

    def _on_bus_event(self, event: BusEvent) -> None:
        if isinstance(event, Disconnected):
            self._recorder.add(Problem(time.time(), f"the subscriber has lost the plant's broker: {event.reason}"))
        if not isinstance(event, Received) or not event.payload:
            return
        message = json.loads(event.payload)
        node, source = message["node"], message["source"]
        if source not in ("camera", "sensor"):
            self._on_hall_message(event.topic, message)
        elif event.topic.endswith("/events"):
            key = message["file"] if source == "camera" else str(round(_unix_time(message["time"])))
            self._recorder.add(Event(time.time(), node, source, key, message["id"]))
            if source == "camera":
                self._sites[node].ask_for_label(message["id"], key)
        elif not message["alive"]:
            self.live_sources.discard((node, source))
        elif (node, source) not in self.live_sources:
            self.live_sources.add((node, source))
            self._recorder.add(Live(_unix_time(message["time"]), node, source))

    def _on_hall_message(self, topic: str, message: dict[str, Any]) -> None:
        if not topic.startswith(f"{EVENTS_TOPIC}/machines/"):
            return
        machine, node = message["machine"], message["node"]
        if topic.endswith("/events"):
            is_alarm = message.get("anomaly") or message.get("class") == ALARM_SCENE
            self._recorder.add(Signal(_unix_time(message["time"]), machine, node, is_alarm))
        elif message["alive"]:
            self._on_live_machine(machine, node)

    def _on_live_machine(self, machine: str, node: str) -> None:
        now = time.time()
        last_node, last_at = self.watchers.get(machine, (node, now))
        self.watchers[machine] = node, now
        if node != last_node or now > last_at + LATE_STATUS_S:
            self._recorder.add(Watched(now, machine, node != last_node, now - last_at))


def _unix_time(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()
