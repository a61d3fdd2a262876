"""Accepts the HTTP connections of a node's inference server, in place of uvicorn's own server.

That server limits neither the number of connections nor the time that a slow client may take, and it wakes up ten times
a second when idle. Importing this module raises ImportError if uvicorn lacks an internal that is needed here.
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
"""The pause after `accept` has failed, for example because the process is out of file descriptors."""


class Acceptor:
    """Accepts up to `http.max_connections` connections, and drops clients that are too slow."""

    def __init__(
        self, uvicorn_config: Config, config: HttpConfig, tls: ssl.SSLContext | None, on_error: Callable[[str], None]
    ) -> None:
        """`on_error` is called with the reason of each request that is rejected before the application sees it."""
        self._uvicorn_config = uvicorn_config
        self._config = config
        self._tls = tls
        self._on_error = on_error
        self._state = ServerState()
        self._connection_tasks: dict[HttpConnection, asyncio.Task[None]] = {}

    async def serve(self, listener: socket.socket, closing: asyncio.Event, grace_s: float) -> None:
        """Serve until `closing` is set. Then close the socket, and give open requests `grace_s` seconds to finish."""
        with listener:
            accept_task = asyncio.create_task(self._accept(listener))
            await closing.wait()
            accept_task.cancel()
            await asyncio.wait([accept_task])
        for connection in list(self._state.connections):
            connection.shutdown()
        if self._connection_tasks:
            await asyncio.wait(self._connection_tasks.values(), timeout=grace_s)

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                client, _ = await asyncio.get_running_loop().sock_accept(listener)
            except OSError:
                await asyncio.sleep(ACCEPT_PAUSE_S)
                continue
            if self._make_room():
                connection = HttpConnection(self._uvicorn_config, self._state, self._on_error)
                self._connection_tasks[connection] = asyncio.create_task(self._run_connection(client, connection))
            else:
                self._reject_client(client)
            await asyncio.sleep(0)  # sock_accept does not yield while connections keep coming

    def _make_room(self) -> bool:
        """Make room for another connection if possible, and return whether there is room.

        At the limit, the client that has been idle longest is dropped, so that idle clients cannot lock others out.
        """
        if len(self._connection_tasks) < self._config.max_connections:
            return True
        idle_connections = [connection for connection in self._connection_tasks if connection.is_waiting_for_client]
        if not idle_connections:
            return False
        longest_idle = min(idle_connections, key=lambda connection: connection.waiting_since)
        self._connection_tasks.pop(longest_idle).cancel()
        return True

    def _reject_client(self, client: socket.socket) -> None:
        error = HttpError(
            "queue_full", f"all {self._config.max_connections} connections are busy (http.max_connections); try again"
        )
        self._on_error(error.reason)
        with client, contextlib.suppress(OSError):
            if self._tls is None:  # a TLS client could not read a response without a handshake
                client.send(closing_response(error))
                client.recv(1 << 16)  # closing with unread bytes would reset the connection

    async def _run_connection(self, client: socket.socket, connection: HttpConnection) -> None:
        """Keep a connection open until it is lost or its client is too slow."""
        timeout_s = self._config.client_timeout_s
        try:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            async with asyncio.timeout(timeout_s):
                await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, client, ssl=self._tls)
            while not connection.lost.is_set():
                waited_s = time.monotonic() - connection.waiting_since if connection.is_waiting_for_client else 0
                remaining_s = timeout_s - waited_s
                if remaining_s <= 0:
                    break
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(remaining_s):
                        await connection.lost.wait()
        except OSError:
            pass  # the handshake failed
        finally:
            self._connection_tasks.pop(connection, None)
            if connection.transport is not None and not connection.lost.is_set():
                connection.transport.abort()
