"""Accepts the connections of a node's inference server, on a thread of its own that sleeps while no client is there."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from typing import Final

from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.http.access import listen, server_tls_context, server_url
from fog_agent.worker.http.connection import MAX_READ_BYTES, Application, HttpConnection, closing_response
from fog_agent.worker.request_errors import HttpError

SHUTDOWN_GRACE_S: Final = 1.0
"""The seconds that open requests get to finish when the server closes."""
ACCEPT_PAUSE_S: Final = 0.1
"""The pause after `accept` has failed, for example because the process is out of file descriptors."""


class HttpServer:
    """An HTTP server that listens as soon as it is created, and answers once `start` is called."""

    def __init__(self, app: Application, config: HttpConfig) -> None:
        """Open the listening socket. Raise ConfigError if the port, address, certificate or key is unusable."""
        self._app = app
        self._config = config
        self._tls = server_tls_context(config)
        self._listener = listen(config)
        self._listener.setblocking(False)
        self.url = server_url(config, self._listener.getsockname()[1])
        self._connections: set[HttpConnection] = set()
        self._loop = asyncio.new_event_loop()
        self._closing = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="http", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Free the port, give open requests SHUTDOWN_GRACE_S to finish, and end the thread. Call it after `start`."""
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        with self._listener:
            accept_task = asyncio.create_task(self._accept())
            await self._closing.wait()
            accept_task.cancel()
            await asyncio.wait([accept_task])
        for connection in self._connections:
            connection.shut_down()
        if self._connections:
            await asyncio.wait([connection.task for connection in self._connections], timeout=SHUTDOWN_GRACE_S)

    async def _accept(self) -> None:
        buffer = memoryview(bytearray(MAX_READ_BYTES))
        while True:
            try:
                client, _ = await self._loop.sock_accept(self._listener)
            except OSError:
                await asyncio.sleep(ACCEPT_PAUSE_S)
                continue
            if len(self._connections) < self._config.max_connections or self._drop_longest_idle():
                HttpConnection(self._app, client, self._tls, self._config.client_timeout_s, buffer, self._connections)
            else:
                self._reject(client)
            await asyncio.sleep(0)  # sock_accept does not yield while connections keep coming

    def _drop_longest_idle(self) -> bool:
        """Make room, so that idle clients cannot lock others out. Return False if none is idle."""
        idle_since = {each: each.waiting_since for each in self._connections if each.waiting_since is not None}
        if idle_since:
            longest_idle = min(idle_since, key=idle_since.__getitem__)
            self._connections.remove(longest_idle)
            longest_idle.task.cancel()
        return bool(idle_since)

    def _reject(self, client: socket.socket) -> None:
        error = HttpError(
            "queue_full", f"all {self._config.max_connections} connections are busy (http.max_connections); try again"
        )
        self._app.count_error(error.reason)
        with client, contextlib.suppress(OSError):
            if self._tls is None:  # a TLS client could not read a response without a handshake
                client.send(closing_response(error))
                client.recv(MAX_READ_BYTES)  # closing with unread bytes would reset the connection
