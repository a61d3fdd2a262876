"""Gives the threads of the `fogctl ui` web server access to a coordinator, which is either live or simulated."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from fog_common.errors import Refused, Unreachable
from fog_common.wire.api.requests import ApiRequest, FetchResult, ReplyBody
from foglearn.client import Client, reply_body
from foglearn.result import fetch_result, write_result

if TYPE_CHECKING:
    from fog_sim.world import Simulation

MAX_CONNECTIONS: Final = 8
ACQUIRE_TIMEOUT_S: Final = 10.0


class Gateway(Protocol):
    """What the operations of the HTTP API need from a coordinator. It may be used from several threads."""

    def ask(self, request: ApiRequest[ReplyBody]) -> ReplyBody:
        """Send a request to the coordinator, and return its reply."""

    def write_result(self, request: FetchResult, folder: Path) -> None:
        """Download a job's result into a folder, as `fogctl job result` does."""

    def client(self) -> AbstractContextManager[Client]:
        """Return a connection that only the calling thread uses."""


class ClientPool:
    """The gateway to a live coordinator.

    A Client handles one request at a time, so the pool opens up to MAX_CONNECTIONS on demand and reuses them.
    """

    def __init__(self, connect: Callable[[], Client]) -> None:
        self._connect = connect
        self._idle_clients: list[Client] = []
        self._free_slots = threading.Semaphore(MAX_CONNECTIONS)
        self._closed = False

    def ask(self, request: ApiRequest[ReplyBody]) -> ReplyBody:
        with self.client() as client:
            return client.ask(request)

    def write_result(self, request: FetchResult, folder: Path) -> None:
        with self.client() as client:
            fetch_result(client, request.job, folder, request.round)

    @contextmanager
    def client(self) -> Iterator[Client]:
        if self._closed or not self._free_slots.acquire(timeout=ACQUIRE_TIMEOUT_S):
            raise Unreachable(
                f"all {MAX_CONNECTIONS} connections to the coordinator are waiting for answers; try again"
            )
        try:
            try:
                client = self._idle_clients.pop()
            except IndexError:
                client = self._connect().__enter__()  # stays open for reuse, until `close` calls `__exit__`
            try:
                yield client
            finally:
                self._idle_clients.append(client)
                if self._closed:
                    self.close()
        finally:
            self._free_slots.release()

    def close(self) -> None:
        """Close the idle connections. One that is in use is closed when it is returned."""
        self._closed = True
        with suppress(IndexError):
            while True:
                self._idle_clients.pop().__exit__(None, None, None)


class SimulatedGateway:
    """The gateway to the coordinator of a finished simulation, whose clock no longer advances."""

    def __init__(self, world: Simulation) -> None:
        self._coordinator = world.coordinator
        self._lock = threading.Lock()

    def ask(self, request: ApiRequest[ReplyBody]) -> ReplyBody:
        with self._lock:
            body: ReplyBody = reply_body(self._coordinator.reply(request.command, msgspec.to_builtins(request)))
        return body

    def write_result(self, request: FetchResult, folder: Path) -> None:
        def read_file(digest: str) -> memoryview:
            return memoryview(self._coordinator.files.contents[digest])

        write_result(self.ask(request), read_file, folder)

    def client(self) -> AbstractContextManager[Client]:
        raise Refused("this is a simulated run, which has ended; `fogctl demo --ui --write` starts a live fleet")
