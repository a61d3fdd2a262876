"""Extends uvicorn's HTTP/1.1 protocol class with limits on headers and pipelining, and with errors in JSON.

That class is not part of uvicorn's public API. Importing this module raises ImportError if uvicorn lacks a name that is
used here.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Final

from httptools import HttpParserUpgrade, HttpRequestParser
from uvicorn.config import Config
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle
from uvicorn.server import ServerState

from fog_agent.worker.http.body import BODY_COMPLETE_KEY
from fog_agent.worker.request_errors import HttpError

MAX_HEADER_BYTES: Final = 16_384
MAX_HEADERS: Final = 100
MAX_READ_BYTES: Final = 65_536
"""The size of one socket read, a quarter of asyncio's default.

Each connection holds about two such buffers, which the memory budget for bodies does not count.
"""
MAX_PIPELINED_REQUESTS: Final = 8
"""How many requests on a connection may wait behind the one that is being answered."""
UVICORN_INTERNALS: Final[dict[type, tuple[str, ...]]] = {
    HttpToolsProtocol: (
        *("cycle", "flow", "headers", "parser", "pipeline", "scope", "transport", "url"),
        *("on_response_complete", "send_400_response", "shutdown"),
    ),
    RequestResponseCycle: ("more_body", "response_complete"),
    FlowControl: ("write_paused",),
    ServerState: ("connections",),
}
"""The attributes and methods of uvicorn's classes that the server relies on."""


def _require_attributes(class_: type, names: tuple[str, ...]) -> None:
    """Raise ImportError unless each name is a member of the class or is used by one of its methods.

    Instance attributes do not exist on the class, so they can be found only in the code of its methods.
    """
    members = {name: getattr(class_, name, None) for name in dir(class_)}
    methods: list[Any] = [member for member in members.values() if hasattr(member, "__code__")]
    used = {name for method in methods for name in method.__code__.co_names}
    if missing := sorted(set(names) - used - members.keys()):
        raise ImportError(f"uvicorn's {class_.__name__} has no {missing[0]}")


for _class, _names in UVICORN_INTERNALS.items():
    _require_attributes(_class, _names)


def closing_response(error: HttpError) -> bytes:
    """Return the raw bytes of an error response that closes the connection."""
    head = b"content-type: application/json\r\ncontent-length: %d\r\nconnection: close\r\n\r\n" % len(error.body)
    return f"HTTP/1.1 {error.status} {HTTPStatus(error.status).phrase}\r\n".encode() + head + error.body


class _Parser(HttpRequestParser):
    """A request parser that keeps the bytes after an `Upgrade` request, which httptools treats as another protocol."""

    bytes_after_upgrade = b""

    def __init__(self, connection: HttpConnection) -> None:
        super().__init__(connection)
        if hasattr(self, "set_dangerous_leniencies"):
            # uvicorn sets this too, so that a request with `Connection: close` is answered even if data follows it.
            self.set_dangerous_leniencies(lenient_data_after_close=True)

    def feed_data(self, data: bytes) -> None:  # type: ignore[override]
        try:
            super().feed_data(data)
        except HttpParserUpgrade as upgrade:
            self.bytes_after_upgrade = data[upgrade.args[0] :]


class HttpConnection(HttpToolsProtocol):
    """One client's connection. It ignores offers to upgrade to another protocol."""

    def __init__(self, config: Config, state: ServerState, on_error: Callable[[str], None]) -> None:
        """`on_error` is called with the reason of each request that is rejected before the application sees it."""
        super().__init__(config, state, {})
        self.lost = asyncio.Event()
        self.waiting_since = time.monotonic()
        """When the current wait for the client began. It is valid only while `is_waiting_for_client`."""
        self._on_error = on_error
        self._header_bytes = 0
        """The bytes received since the last complete header block or body chunk, which the parser buffers."""
        self._error: HttpError | None = None
        self.parser: _Parser = _Parser(self)
        self._head_to_reparse = b""
        """The request line and headers of an `Upgrade` request, without that header.

        They are parsed a second time, so that the request's body is read as usual.
        """

    @property
    def is_waiting_for_client(self) -> bool:
        """Whether it is the client's turn: to finish the handshake, send a request's headers, or read a response."""
        # `cycle` is uvicorn's state of the newest request and its response.
        return self.cycle is None or self.cycle.response_complete or self.flow.write_paused

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        if hasattr(transport, "max_size"):
            transport.max_size = MAX_READ_BYTES  # asyncio's undocumented size of one read

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if hasattr(self, "_unset_keepalive_if_required"):
            # After a reset, the keep-alive timer would hold on to the connection's buffers until it fires.
            self._unset_keepalive_if_required()
        self.lost.set()

    def pause_writing(self) -> None:
        self.waiting_since = time.monotonic()
        super().pause_writing()

    def data_received(self, data: bytes | memoryview) -> None:
        self._header_bytes += len(data)
        super().data_received(data)
        while self._head_to_reparse:
            data = self._head_to_reparse + self.parser.bytes_after_upgrade
            self._head_to_reparse = b""
            self.parser = _Parser(self)
            super().data_received(data)
        if self._header_bytes > MAX_HEADER_BYTES or len(self.headers or ()) > MAX_HEADERS:
            self._close_with_error(_headers_too_large_error())

    def on_headers_complete(self) -> None:
        # `_header_bytes` counts whole socket reads, which may include a body, so the exact size is checked as well.
        is_too_long = (
            self._header_bytes > MAX_HEADER_BYTES
            and len(self.url) + sum(len(name) + len(value) for name, value in self.headers) > MAX_HEADER_BYTES
        )
        if is_too_long or len(self.headers) > MAX_HEADERS:
            self._error = _headers_too_large_error()
        elif len(self.pipeline) >= MAX_PIPELINED_REQUESTS:
            self._error = HttpError(
                "queue_full", f"more than {MAX_PIPELINED_REQUESTS} requests wait on this connection"
            )
        if self._error is not None:
            raise self._error  # the parser stops, and uvicorn calls send_400_response
        self._header_bytes = 0
        if self.parser.should_upgrade() and self.parser.get_method() != b"CONNECT":
            request_line = b"%b %b HTTP/%b" % (
                self.parser.get_method(),
                self.url,
                self.parser.get_http_version().encode(),
            )
            header_lines = [b"%b: %b" % (name, value) for name, value in self.headers if name != b"upgrade"]
            self._head_to_reparse = b"\r\n".join([request_line, *header_lines, b"\r\n"])
        else:
            super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._header_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        if not self._head_to_reparse:
            self.scope["state"][BODY_COMPLETE_KEY] = True
            super().on_message_complete()

    def on_response_complete(self) -> None:
        self.waiting_since = time.monotonic()
        super().on_response_complete()

    def send_400_response(self, msg: str) -> None:
        self._close_with_error(self._error or HttpError("bad_input", "the request is not valid HTTP/1.1"))

    def _close_with_error(self, error: HttpError) -> None:
        """Close the connection. Send the error first, unless the client would mistake it for an earlier response."""
        if self.transport.is_closing():
            return
        cycle = self.cycle
        all_answered = cycle is None or cycle.response_complete
        is_receiving_body = not all_answered and cycle.more_body and not self.pipeline
        if not is_receiving_body:  # otherwise the application already has the request, and records its failure
            self._on_error(error.reason)
        if all_answered or is_receiving_body:
            self.transport.write(closing_response(error))
        self.transport.close()


def _headers_too_large_error() -> HttpError:
    return HttpError(
        "too_large", f"a request may have at most {MAX_HEADER_BYTES} bytes of headers and {MAX_HEADERS} headers", 431
    )
