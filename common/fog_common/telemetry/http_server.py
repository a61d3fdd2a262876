"""A small HTTP server for read-only pages such as /metrics, /healthz and /readyz.

It uses only the standard library and is imported only when needed. Unless configured otherwise, it listens on loopback.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Final, NamedTuple

from fog_common.errors import ConfigError

CLIENT_TIMEOUT_S: Final = 10.0
"""A client that neither sends nor receives for this long is disconnected."""
TEXT_CONTENT_TYPE: Final = "text/plain; charset=utf-8"


class Page(NamedTuple):
    status: int
    body: bytes
    content_type: str = TEXT_CONTENT_TYPE


class PageServer:
    """Serves pages in a background thread from the moment it is created."""

    def __init__(self, host: str, port: int, pages: Mapping[str, Callable[[], Page]], config_key: str) -> None:
        """Start to serve.

        Args:
            port: The port, or 0 for any free one. The attribute `port` holds the actual port.
            pages: Maps a path to the function that renders its page. That function runs on the request's thread.
            config_key: The configuration key that an error names.

        Raises:
            ConfigError: The server cannot listen on that port.
        """

        class Handler(BaseHTTPRequestHandler):
            timeout = CLIENT_TIMEOUT_S
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                render_page = pages.get(self.path.split("?", 1)[0])
                page = Page(404, f"there are {', '.join(pages)}\n".encode()) if render_page is None else render_page()
                self.send_response(page.status)
                self.send_header("Content-Type", page.content_type)
                self.send_header("Content-Length", str(len(page.body)))
                self.end_headers()
                if self.command == "GET":
                    self.wfile.write(page.body)

            do_HEAD = do_GET

            def version_string(self) -> str:
                return "foglearn"

            def log_message(self, format: str, *arguments: Any) -> None:
                """Do not log scrapes."""

        try:
            self._server = _Server((host, port), Handler)
        except (OSError, OverflowError) as error:
            raise ConfigError(
                f"{config_key}: cannot listen on {host}:{port}: "
                f"{getattr(error, 'strerror', None) or error}; choose another port"
            ) from None
        self.port: int = self._server.server_address[1]
        self._thread = threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.1}, name="pages", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


class _Server(ThreadingHTTPServer):
    block_on_close = False

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore the error, since a client may disconnect in the middle of a page."""
