"""The server's way to a coordinator, live or simulated, for many threads."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from fog_common.errors import Refused, Unreachable
from fog_common.wire.api.requests import Body, FetchResult, Question
from foglearn.client import Client, reply_body
from foglearn.result import fetch, write_result

if TYPE_CHECKING:
    from fog_sim.world import Simulation

CONNECTIONS: Final = 8
BUSY_S: Final = 10.0


class Gateway(Protocol):
    def ask(self, question: Question[Body]) -> Body: ...

    def write_result(self, question: FetchResult, folder: Path) -> None:
        """Write the files of `fogctl job result`."""

    def client(self) -> AbstractContextManager[Client]:
        """A connection for this thread alone."""


class ClientPool:
    """A Client serves one request at a time, so connections are opened as they are needed, and kept."""

    def __init__(self, connect: Callable[[], Client]) -> None:
        self._connect = connect
        self._idle: list[Client] = []
        self._room = threading.Semaphore(CONNECTIONS)
        self._closed = False

    def ask(self, question: Question[Body]) -> Body:
        with self.client() as client:
            return client.ask(question)

    def write_result(self, question: FetchResult, folder: Path) -> None:
        with self.client() as client:
            fetch(client, question.job, folder, question.round)

    @contextmanager
    def client(self) -> Iterator[Client]:
        if self._closed or not self._room.acquire(timeout=BUSY_S):
            raise Unreachable(f"all {CONNECTIONS} connections to the coordinator are waiting for answers; try again")
        try:
            try:
                client = self._idle.pop()
            except IndexError:
                client = self._connect().__enter__()
            try:
                yield client
            finally:
                self._idle.append(client)
                if self._closed:
                    self.close()
        finally:
            self._room.release()

    def close(self) -> None:
        """A connection that is in use is closed when it comes back."""
        self._closed = True
        with suppress(IndexError):
            while True:
                self._idle.pop().__exit__(None, None, None)


class SimulatedGateway:
    """A simulation whose time stands still."""

    def __init__(self, world: Simulation) -> None:
        self._coordinator, self._lock = world.coordinator, threading.Lock()

    def ask(self, question: Question[Body]) -> Body:
        with self._lock:
            body: Body = reply_body(self._coordinator.reply(question.verb, msgspec.to_builtins(question)))
        return body

    def write_result(self, question: FetchResult, folder: Path) -> None:
        write_result(self.ask(question), lambda digest: memoryview(self._coordinator.files.contents[digest]), folder)

    def client(self) -> AbstractContextManager[Client]:
        raise Refused("this is a simulated run, which has ended; `fogctl demo --ui --write` starts a live fleet")
