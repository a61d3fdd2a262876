"""Runs the web server of `fogctl ui` with uvicorn on a background thread, and enforces where it may listen.

Requests carry a bearer token, so any address other than loopback needs TLS and a token from a file.
"""

from __future__ import annotations

import ipaddress
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import uvicorn

from fog_common.errors import ConfigError, FogError, explain_os_error
from fog_common.system.threads import start_thread
from fogctl.web.access import AccessControl, certificate_names, read_token
from fogctl.web.app import WebApp
from fogctl.web.gateway import Gateway
from fogctl.web.operations import About


@dataclass(frozen=True, slots=True)
class ListenOptions:
    """Where and how `fogctl ui` listens. A combination that would expose the token raises ConfigError."""

    host: str = "127.0.0.1"
    port: int = 0
    token_file: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None

    def __post_init__(self) -> None:
        if (self.tls_cert is None) != (self.tls_key is None):
            raise ConfigError("--tls-cert and --tls-key go together; pass both")
        try:
            is_loopback = ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            is_loopback = self.host == "localhost"
        if not is_loopback and not (self.tls_cert and self.token_file):
            raise ConfigError(
                f"--host {self.host}: beyond loopback the server needs --tls-cert, --tls-key and --token-file; "
                "or use an SSH tunnel"
            )


class WebServer:
    """The HTTP server, which answers requests for the duration of its `with` block."""

    def __init__(
        self,
        gateway: Gateway,
        server_info: About,
        listen_options: ListenOptions = ListenOptions(),
        on_link: Callable[[str], None] = lambda link: None,
        screen: str = "",
    ) -> None:
        """Bind the socket. Raises ConfigError if a file is invalid or the port is taken.

        `gateway` is the connection to the coordinator. A login link holds a one-time code, so `on_link` is called with
        a new link whenever the previous one has been used. It leads to `screen`, such as `label/washers`.
        """
        self._screen = screen
        host = listen_options.host
        host_names = certificate_names(listen_options.tls_cert) if listen_options.tls_cert else [host]
        self.access = AccessControl(
            read_token(listen_options.token_file) if listen_options.token_file else "",
            host_names,
            lambda: on_link(self.link),
        )
        uvicorn_config = uvicorn.Config(
            WebApp(gateway, server_info, self.access),
            ssl_certfile=listen_options.tls_cert,
            ssl_keyfile=listen_options.tls_key,
            lifespan="off",
            ws="none",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_graceful_shutdown=1,
        )
        try:
            uvicorn_config.load()
        except OSError as error:
            raise ConfigError(
                f"--tls-key {listen_options.tls_key}: "
                f"expected the PEM key of {listen_options.tls_cert} ({error.strerror})"
            ) from None
        with explain_os_error(f"cannot listen on {host}:{listen_options.port}", "choose another --port or --host"):
            self._socket = socket.create_server(
                (host, listen_options.port),
                family=socket.AF_INET6 if ":" in host else socket.AF_INET,
            )
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # connections inherit it
        # The URL needs a name that the certificate covers, and that is not a wildcard.
        name = host if host in host_names else next((name for name in host_names if "*" not in name), "localhost")
        self.port: int = self._socket.getsockname()[1]
        scheme = "https" if listen_options.tls_cert else "http"
        url_host = f"[{name}]" if ":" in name else name  # an IPv6 address needs brackets
        self.url = f"{scheme}://{url_host}:{self.port}"
        self._server = uvicorn.Server(uvicorn_config)
        # This takes the place of Thread.join, because in Python 3.11 a Ctrl-C during join marks the thread as ended.
        self._stopped = threading.Event()

    @property
    def link(self) -> str:
        """The login link for a browser. The code is in the URL's fragment, so that it reaches no log."""
        if not self.access.login_code:
            return f"{self.url}/#/{self._screen}" if self._screen else f"{self.url}/"
        return f"{self.url}/#code={self.access.login_code}" + (f"&/{self._screen}" if self._screen else "")

    def __enter__(self) -> Self:
        start_thread("web", self._run)
        return self

    def __exit__(self, *error: object) -> None:
        self._server.should_exit = True
        self._stopped.wait(3.0)

    def _run(self) -> None:
        try:
            with self._socket:
                self._server.run([self._socket])
        finally:
            self._stopped.set()

    def wait(self) -> None:
        """Block until KeyboardInterrupt. Raises FogError if the server stops first."""
        self._stopped.wait()
        raise FogError("the web server has stopped; run it again with --debug to see why")
