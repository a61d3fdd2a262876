"""Starts private MQTT brokers for tests, and collects the events of a client that is connected to one.

Tests wait for the event that they expect, and never sleep for a fixed time.
"""

from __future__ import annotations

import os
import queue
import shutil
import socket
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import TypeVar

import pytest

from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Disconnected, Received
from fog_common.bus.mqtt import MqttBus
from foglearn.fleet.broker import Broker, find_mosquitto, start_process

TIMEOUT_S = 20.0
"""How long to wait for an expected event. Only a failing test waits this long."""
E = TypeVar("E", bound=BusEvent)


def require_program(program: str, path: str | None) -> str:
    """Return `path`. If the program was not found, skip the test, or fail it if the variable CI is set."""
    if path:
        return path
    message = f"{program} is not installed (apt-get install {program})"
    if os.environ.get("CI"):
        pytest.fail(message)
    pytest.skip(message)


def nats_server() -> str:
    return require_program(
        "nats-server", shutil.which("nats-server") or shutil.which("nats-server", path="/usr/sbin:/usr/local/bin")
    )


def start_nats(folder: Path, port: int = 0) -> Broker:
    """Start Debian's nats-server with its MQTT listener, as a second kind of broker. It speaks only MQTT 3.1.1."""
    program = nats_server()
    with socket.create_server(("127.0.0.1", port)) as mqtt, socket.create_server(("127.0.0.1", 0)) as native:
        port, native_port = mqtt.getsockname()[1], native.getsockname()[1]
    config = folder / "nats.conf"
    config.write_text(
        "server_name: fog\n"
        f'listen: "127.0.0.1:{native_port}"\n'
        f'jetstream {{ store_dir: "{folder}/jetstream" }}\n'
        f'mqtt {{ listen: "127.0.0.1:{port}" }}\n'
    )
    return start_process([program, "-c", str(config)], port, folder / "nats.log", "nats-server")


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Broker]:
    """Run a private mosquitto on a free port, with its log in `tmp_path`."""
    require_program("mosquitto", find_mosquitto())
    with Broker.start("mosquitto", log=tmp_path / "mosquitto.log") as running:
        yield running


class Inbox:
    """An `on_event` callback for an MQTT client, which stores the events so that a test can wait for them."""

    def __init__(self) -> None:
        self._queue: queue.Queue[BusEvent] = queue.Queue()
        self.seen: list[BusEvent] = []

    def __call__(self, event: BusEvent) -> None:
        self._queue.put(event)

    def next(self, kind: type[E], where: Callable[[E], bool] = lambda event: True) -> E:
        """Return the next event of this type that satisfies `where`. Every event that is read is added to `seen`."""
        while True:
            try:
                event = self._queue.get(timeout=TIMEOUT_S)
            except queue.Empty:
                raise AssertionError(
                    f"no such {kind.__name__} within {TIMEOUT_S:.0f} s; before it came {self.seen[-5:]}"
                ) from None
            self.seen.append(event)
            if isinstance(event, kind) and where(event):
                return event

    def payloads_before(self, payload: bytes) -> list[bytes]:
        """Wait for `payload`, and return the payloads that arrive before it, in order."""
        received: list[bytes] = []
        while (event := self.next(Received)).payload != payload:
            received.append(event.payload)
        return received

    def wait_for_all(self, payloads: Collection[bytes]) -> None:
        """Wait until all of these payloads have arrived, in any order."""
        while missing := set(payloads).difference(self.payloads()):
            self.next(Received, lambda event: event.payload in missing)

    def payloads(self) -> list[bytes]:
        """Return all payloads that have arrived so far."""
        while not self._queue.empty():
            self.seen.append(self._queue.get())
        return [event.payload for event in self.seen if isinstance(event, Received)]

    def count(self, kind: type[BusEvent]) -> int:
        self.payloads()
        return sum(isinstance(event, kind) for event in self.seen)


def first_event(config: BrokerConfig) -> BusEvent:
    """Try once to connect, and return the resulting `Connected` or `Disconnected` event."""
    inbox = Inbox()
    bus = MqttBus(config, "test", inbox, backoff=Backoff(initial_s=60.0))
    bus.start()
    try:
        return inbox.next(Connected | Disconnected)
    finally:
        bus.close()
