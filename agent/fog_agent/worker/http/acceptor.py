"""Accepts connections in place of uvicorn's own server, which bounds neither their number nor the time of a slow client, and wakes ten times a
second when idle. Importing this module raises ImportError if uvicorn lacks one of the internals that this takes.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import time
from collections.abc import Callable
from typing import Final

from uvicorn.config import Config
from uvicorn.server import ServerState

from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.http.connection import HttpConnection, closing_response
from fog_agent.worker.request_errors import HttpError

ACCEPT_PAUSE_S: Final = 0.1
"""Pause after a connection could not be accepted, as when no file is left."""


class Acceptor:
    def __init__(self, uvicorn: Config, config: HttpConfig, tls: ssl.SSLContext | None, on_error: Callable[[str], None]) -> None:
        """on_error: see HttpConnection."""
        self._uvicorn, self._config, self._tls, self._on_error = uvicorn, config, tls, on_error
        self._state = ServerState()
        self._open: dict[HttpConnection, asyncio.Task[None]] = {}

    async def serve(self, listening: socket.socket, closing: asyncio.Event, grace_s: float) -> None:
        """Serve until `closing` is set; then close the socket, and let open requests end."""
        with listening:
            accepting = asyncio.create_task(self._accept(listening))
            await closing.wait()
            accepting.cancel()
            await asyncio.wait([accepting])
        for connection in list(self._state.connections):
            connection.shutdown()
        if self._open:
            await asyncio.wait(self._open.values(), timeout=grace_s)

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            try:
                client, _ = await asyncio.get_running_loop().sock_accept(listening)
            except OSError:
                await asyncio.sleep(ACCEPT_PAUSE_S)
                continue
            if self._make_room():
                connection = HttpConnection(self._uvicorn, self._state, self._on_error)
                self._open[connection] = asyncio.create_task(self._attend(client, connection))
            else:
                self._turn_away(client)
            await asyncio.sleep(0)  # sock_accept does not yield while connections keep coming

    def _make_room(self) -> bool:
        """Whether a further connection may be opened. Silent clients give way, so that they cannot lock others out."""
        if len(self._open) < self._config.max_connections:
            return True
        oldest = min((each for each in self._open if each.waits), key=lambda each: each.since, default=None)
        if oldest is not None:
            self._open.pop(oldest).cancel()
        return oldest is not None

    def _turn_away(self, client: socket.socket) -> None:
        error = HttpError("queue_full", f"all {self._config.max_connections} connections are busy (http.max_connections); try again")
        self._on_error(error.reason)
        with client, contextlib.suppress(OSError):
            if self._tls is None:
                client.send(closing_response(error))
                client.recv(1 << 16)  # closing with unread bytes would reset the connection

    async def _attend(self, client: socket.socket, connection: HttpConnection) -> None:
        """The life of a connection: until it is lost, or its client is too slow."""
        timeout_s = self._config.client_timeout_s
        try:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            async with asyncio.timeout(timeout_s):
                await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, client, ssl=self._tls)
            while not connection.lost.is_set() and (left_s := timeout_s - (time.monotonic() - connection.since if connection.waits else 0)) > 0:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(left_s):
                        await connection.lost.wait()
        except OSError:
            pass  # the handshake failed
        finally:
            self._open.pop(connection, None)
            if connection.transport is not None and not connection.lost.is_set():
                connection.transport.abort()
