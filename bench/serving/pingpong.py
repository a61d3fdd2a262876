"""The baseline for a round trip through the MQTT broker: the paho library alone, in two processes.

It uses TLS, QoS 0, no threads, and no Nagle delay. The benchmark is the near end, which sends pings and times them. It
starts the far end, which answers each with BYTES bytes:

    python -m bench.serving.pingpong PORT BYTES CA CERTIFICATE KEY
"""

from __future__ import annotations

import os
import select
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import paho.mqtt.client as mqtt

from bench.serving.clients import TIMEOUT_S

PING: Final = "raw/ping"
PONG: Final = "raw/pong"


class PahoEnd:
    """One end of the round trip: an MQTT client that is subscribed to one topic."""

    def __init__(self, port: int, topic: str, tls_files: Sequence[str]) -> None:
        self.client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, protocol=mqtt.MQTTv5)
        self._events = 0
        self.client.on_subscribe = self.client.on_message = self._count
        ca, certificate, key = tls_files
        self.client.tls_set(ca, certificate, key)
        self.client.connect("127.0.0.1", port, keepalive=0)
        connection = self.client.socket()
        assert isinstance(connection, socket.socket)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.connection = connection
        self.client.subscribe(topic)
        self.receive()

    def _count(self, *arguments: object) -> None:
        self._events += 1

    def receive(self) -> None:
        """Wait for one message, or for the acknowledgement of the subscription."""
        deadline = time.monotonic() + TIMEOUT_S
        while not self._events:
            if self.client.loop() != mqtt.MQTT_ERR_SUCCESS or time.monotonic() > deadline:
                raise SystemExit("bench: the ping-pong gets no message")
        self._events -= 1

    def round_trip(self, payload: bytes) -> None:
        self.client.publish(PING, payload)
        self.receive()


@contextmanager
def near_end(port: int, tls_files: Sequence[str]) -> Iterator[PahoEnd]:
    end = PahoEnd(port, PONG, tls_files)
    try:
        yield end
    finally:
        end.client.disconnect()


def main(port: int, size_bytes: int, tls_files: Sequence[str]) -> None:
    """Print the process id, then answer until the standard input closes."""
    end = PahoEnd(port, PING, tls_files)
    end.client.on_message = lambda *_: end.client.publish(PONG, bytes(size_bytes))
    sys.stdout.write(f"{os.getpid()}\n")
    sys.stdout.flush()
    while sys.stdin not in select.select([end.connection, sys.stdin], [], [])[0]:
        end.client.loop_read()
        end.client.loop_write()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
