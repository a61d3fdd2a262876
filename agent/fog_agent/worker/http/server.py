"""Runs an ASGI application on a port, in a separate thread.

uvicorn implements HTTP, and fog_agent.worker.http.acceptor accepts and limits the connections. If the installed uvicorn
lacks the internals that this needs, its public server runs instead. That server does not drop clients that are slow to
send headers or to read a response, and its own errors are plain text and are not counted.
"""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import threading
from collections.abc import Callable
from functools import partial
from typing import Final

from starlette.types import ASGIApp
from uvicorn import Config, Server

from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.http.access import listen, server_tls_context, server_url
from fog_common.system.credentials import credential_path

log = logging.getLogger(__name__)

SHUTDOWN_GRACE_S: Final = 1.0
"""The seconds that open requests get to finish when the server closes."""


class HttpServer:
    """An HTTP server that listens as soon as it is created, and answers once `start` is called."""

    def __init__(self, app: ASGIApp, config: HttpConfig, on_error: Callable[[str], None] = lambda reason: None) -> None:
        """Open the listening socket. Raise ConfigError if the port, address, certificate or key is unusable.

        `on_error` is called with the reason of each request that is rejected before the application sees it.
        """
        tls = server_tls_context(config)
        self._socket = listen(config)
        self._socket.setblocking(False)
        self.url = server_url(config, self._socket.getsockname()[1])
        make_config = partial(
            Config,
            app,
            ws="none",
            lifespan="off",
            interface="asgi3",
            log_config=None,
            log_level="error",
            access_log=False,
            proxy_headers=False,
            # In whole seconds, and never shorter than the timeout that the acceptor enforces.
            timeout_keep_alive=int(config.client_timeout_s) + 1,
        )
        try:
            from fog_agent.worker.http.acceptor import Acceptor
            from fog_agent.worker.http.connection import HttpConnection
        except ImportError as error:
            log.warning(
                "%s, so slow HTTP clients are not dropped; "
                "install the version of uvicorn in foglearn's constraints.txt",
                error,
            )
            uvicorn_config = make_config(
                http="h11",  # unlike httptools, it limits the size of a request's headers
                limit_concurrency=config.max_connections + 1,  # uvicorn counts the new connection too
                server_header=False,
                # A relative path refers to systemd's $CREDENTIALS_DIRECTORY, if that is set.
                ssl_certfile=credential_path(config.tls_cert) if tls else None,
                ssl_keyfile=credential_path(config.tls_key) if tls else None,
            )
            serve = partial(_serve_with_stock_uvicorn, uvicorn_config)
        else:
            uvicorn_config = make_config(http=HttpConnection)
            serve = partial(Acceptor(uvicorn_config, config, tls, on_error).serve)
        uvicorn_config.load()
        self._serve = serve
        self._loop = asyncio.new_event_loop()
        self._closing = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="http", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Free the port, give open requests SHUTDOWN_GRACE_S to finish, and end the thread.

        Call this once, after `start`.
        """
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve(self._socket, self._closing, SHUTDOWN_GRACE_S))


async def _serve_with_stock_uvicorn(
    uvicorn_config: Config, listener: socket.socket, closing: asyncio.Event, grace_s: float
) -> None:
    """Serve like `Acceptor.serve`, but with uvicorn's public server."""
    uvicorn_config.timeout_graceful_shutdown = math.ceil(grace_s)
    server = Server(uvicorn_config)
    with listener:
        serve_task = asyncio.create_task(server.serve([listener]))
        await closing.wait()
        server.should_exit = True
        await serve_task
