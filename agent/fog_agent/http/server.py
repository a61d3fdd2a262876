"""An ASGI application on a port, in a thread of its own.

uvicorn speaks HTTP, but connections are accepted here: its own server bounds neither their number nor the time of a slow client, and wakes ten
times a second when idle.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
import time
from collections.abc import Callable
from typing import Final

from starlette.types import ASGIApp
from uvicorn.config import Config
from uvicorn.server import ServerState

from fog_agent.http.access import listen, server_context, server_url
from fog_agent.http.config import HttpConfig
from fog_agent.http.connection import HttpConnection, closing_response
from fog_agent.http.errors import HttpError

GRACE_S: Final = 1.0
"""Time that open requests get when the server closes."""
ACCEPT_PAUSE_S: Final = 0.1
"""Pause after a connection could not be accepted, as when no file is left."""


class HttpServer:
    def __init__(self, app: ASGIApp, config: HttpConfig, on_error: Callable[[str], None] = lambda reason: None) -> None:
        """Listens at once, and answers after `start`. on_error: see HttpConnection. ConfigError for port, address, certificate or key."""
        self._config, self._on_error = config, on_error
        self._tls = server_context(config)
        self._socket = listen(config)
        self._socket.setblocking(False)
        self.url = server_url(config, self._socket.getsockname()[1])
        self._uvicorn = Config(
            app,
            http=HttpConnection,
            ws="none",
            lifespan="off",
            interface="asgi3",
            log_config=None,
            log_level="error",
            access_log=False,
            proxy_headers=False,
            timeout_keep_alive=int(config.client_timeout_s) + 1,
        )
        self._uvicorn.load()
        self._state = ServerState()
        self._open: dict[HttpConnection, asyncio.Task[None]] = {}
        self._loop = asyncio.new_event_loop()
        self._closing = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="http", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Free the port, let open requests end within GRACE_S, and end the thread. Once, after `start`."""
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        with self._socket:
            accepting = asyncio.create_task(self._accept())
            await self._closing.wait()
            accepting.cancel()
            await asyncio.wait([accepting])
        for connection in list(self._state.connections):
            connection.shutdown()
        if self._open:
            await asyncio.wait(self._open.values(), timeout=GRACE_S)

    async def _accept(self) -> None:
        while True:
            try:
                client, _ = await self._loop.sock_accept(self._socket)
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
                await self._loop.connect_accepted_socket(lambda: connection, client, ssl=self._tls)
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
