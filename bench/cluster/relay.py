"""Puts a TCP relay between each coordinator and the broker, so that one of them alone can lose the broker."""

from __future__ import annotations

import contextlib
import signal
import socket
import threading
from collections.abc import Iterator

from fog_common.bus.base import BrokerConfig
from fog_testkit.fleets.cluster import COORDINATORS, StandbyFleet


class Relay:
    """Listens on a free port of the broker's address, and forwards to the broker."""

    def __init__(self, broker: BrokerConfig) -> None:
        self._target = broker.host, broker.port
        self._listener = socket.create_server((broker.host, 0))
        self.port = self._listener.getsockname()[1]
        self.address = f"{broker.host}:{self.port}"
        self._is_cut = False
        self._clients: list[socket.socket] = []
        self._lock = threading.Lock()
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """End all connections, and each new one, until `mend`."""
        with self._lock:
            self._is_cut = True
            while self._clients:
                _end(self._clients.pop())

    def mend(self) -> None:
        self._is_cut = False

    def close(self) -> None:
        self.cut()
        _end(self._listener)

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:  # closed
                return
            with self._lock:
                try:
                    if self._is_cut:
                        raise ConnectionRefusedError
                    server = socket.create_connection(self._target)
                except OSError:
                    _end(client)
                    continue
                self._clients.append(client)
            for pair in ((client, server), (server, client)):
                threading.Thread(target=_copy, args=pair, daemon=True).start()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
    _end(target)


def _end(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)  # unlike `close`, this wakes a thread that reads
    connection.close()


@contextlib.contextmanager
def relays(fleet: StandbyFleet) -> Iterator[dict[str, list[Relay]]]:
    """Restart the coordinators behind relays, and yield each one's, one for each node of the broker.

    On leaving, the coordinators are stopped.
    """
    by_name = {name: [Relay(endpoint) for endpoint in fleet.broker_config.endpoints] for name in COORDINATORS}
    fleet.broker_hosts = {name: [relay.address for relay in each] for name, each in by_name.items()}
    try:
        _stop_coordinators(fleet)
        fleet.restore()
        yield by_name
    finally:
        fleet.broker_hosts = {}
        _stop_coordinators(fleet)
        for each in by_name.values():
            for relay in each:
                relay.close()


def _stop_coordinators(fleet: StandbyFleet) -> None:
    for name in set(COORDINATORS) & set(fleet.processes):
        fleet.kill(name, signal.SIGTERM)
