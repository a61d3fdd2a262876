"""A site for the camera's benchmark: a fleet with one node, the plant's mosquitto, and a subscriber to its events."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import paho.mqtt.client as paho
import psutil
from paho.mqtt.enums import CallbackAPIVersion

import foglearn
from foglearn.fleet.broker import Broker
from foglearn.fleet.local_fleet import LocalFleet

NODE: Final = "agent-1"
TIMEOUT_S: Final = 120.0


class Event(NamedTuple):
    received_at: float
    """By `time.monotonic`."""
    fields: dict[str, Any]


class Site:
    """The broker keeps the subscriber's session over a restart, so an event that is missing was lost by the node."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.events: list[Event] = []
        self.broker = self._start_broker(0)
        self.fleet: LocalFleet

    def stop_broker(self) -> None:
        self.broker.stop()

    def restart_broker(self) -> None:
        self.broker = self._start_broker(self.broker.port)

    def wait_for(self, condition: Callable[[Event], bool]) -> Event:
        deadline = time.monotonic() + TIMEOUT_S
        while (event := next(filter(condition, self.events), None)) is None:
            if time.monotonic() > deadline:
                raise TimeoutError(f"no such event came:\n{self.fleet.worker_log(NODE, 'serve-model')[-3000:]}")
            time.sleep(0.1)
        return event

    def worker_and_decoder(self) -> tuple[psutil.Process, psutil.Process]:
        children = psutil.Process(self.fleet.processes[NODE].pid).children(recursive=True)
        (decoder,) = [child for child in children if "fog_agent.sources.decoder" in child.cmdline()]
        return psutil.Process(decoder.ppid()), decoder

    def _start_broker(self, port: int) -> Broker:
        config = f"persistence true\npersistence_location {self.folder}/"
        return Broker.start("mosquitto", port, config, self.folder / "plant.log")


@contextlib.contextmanager
def serving_site(folder: Path, source: dict[str, Any], model: Path) -> Iterator[Site]:
    """Serve the ONNX file on a node with this source, and wait for the first event."""
    site = Site(folder)
    with contextlib.ExitStack() as stack:
        stack.callback(site.stop_broker)
        subscriber = paho.Client(CallbackAPIVersion.VERSION2, "subscriber", clean_session=False)
        subscriber.on_connect = lambda client, *_: client.subscribe("alarms/+/+/+/events", qos=1)
        subscriber.on_message = lambda client, data, message: site.events.append(
            Event(time.monotonic(), json.loads(message.payload))
        )
        subscriber.reconnect_delay_set(1, 1)
        subscriber.connect(site.broker.host, site.broker.port)
        subscriber.loop_start()
        stack.callback(subscriber.loop_stop)
        stack.callback(subscriber.disconnect)

        plant = {"host": site.broker.host, "port": site.broker.port, "publish_under": "alarms"}
        options = {"sources": {"belt": source}, "brokers": {"plant": plant}, "spawner": ""}
        (folder / "fleet").mkdir()
        site.fleet = stack.enter_context(LocalFleet(folder / "fleet", 1, broker="mosquitto", agent_options=options))
        with site.fleet.client(TIMEOUT_S) as client:
            site.fleet.wait_for_nodes(client, 2, TIMEOUT_S)
        with foglearn.connect(f"127.0.0.1:{site.fleet.broker_config.port}", timeout=TIMEOUT_S) as fleet:
            version = fleet.models.push(model, "model", image={"scale": (0, 1), "fit": "stretch"})
            fleet.serve(version, nodes=NODE, sources="belt", events="plant", timeout=TIMEOUT_S)
        site.wait_for(lambda event: True)
        yield site
