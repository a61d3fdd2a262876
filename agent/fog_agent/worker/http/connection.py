"""One client's HTTP/1.1 connection. httptools parses it, and this module adds the limits on sizes and times.

No ASGI server stands in between, because it would cost a request more than all of a small model's work (ADR 32).
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections import deque
from collections.abc import Awaitable
from functools import lru_cache
from http import HTTPStatus
from typing import Any, Final, Protocol
from urllib.parse import unquote

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser, parse_url

from fog_agent.worker.http.response import HttpResponse, error_response
from fog_agent.worker.request_errors import HttpError

MAX_HEADER_BYTES: Final = 16_384
MAX_HEADERS: Final = 100
MAX_READ_BYTES: Final = 65_536
"""The size of one socket read. A connection holds about two, which the memory budget for bodies does not count."""
MAX_PIPELINED_REQUESTS: Final = 8
"""How many requests on a connection may wait behind the one that is being answered."""
_PHRASES: Final = {status.value: status.phrase for status in HTTPStatus}


class HttpRequest:
    """A request whose head has arrived. The names of its `headers` are in lower case."""

    def __init__(self, method: str, path: str, headers: dict[bytes, bytes], keeps_alive: bool) -> None:
        self.method = method
        self.path = path
        self.headers = headers
        self.keeps_alive = keeps_alive
        self.unread = bytearray()
        """The part of the body that has arrived and is not yet taken."""
        self.is_complete = False
        self.is_answered = False


class Application(Protocol):
    def answer(self, request: HttpRequest, connection: HttpConnection) -> Awaitable[None]:
        """Call `connection.send` once."""

    def count_error(self, reason: str) -> None:
        """Count a request that the server has rejected."""


class HttpConnection(asyncio.BufferedProtocol):
    """Hands the requests of a connection to the application, one after the other.

    The parser's `on_*` callbacks queue the requests, and `task` answers them. A client that lets the server wait for
    `timeout_s` is dropped. The wait for a body is not counted here, since the application answers it with an error.
    """

    _transport: asyncio.Transport | None = None
    _wakeup: asyncio.Future[None] | None = None
    _is_lost = _is_closing = _is_writing_paused = False
    _header_bytes = 0
    """The bytes received since the last complete head or chunk of a body, which the parser buffers."""

    def __init__(
        self,
        app: Application,
        client: socket.socket,
        tls: ssl.SSLContext | None,
        timeout_s: float,
        buffer: memoryview,
        connections: set[HttpConnection],
    ) -> None:
        """Serve `client`, and stay in the server's `connections` until the end. They all share one `buffer`."""
        self._app = app
        self._timeout_s = timeout_s
        self._buffer = buffer
        self._connections = connections
        connections.add(self)
        self._loop = asyncio.get_running_loop()
        self._requests: deque[HttpRequest] = deque()
        self.waiting_since: float | None = time.monotonic()
        """Since when it is the client's turn: to finish the handshake, send a request's head, or read a response."""
        self._timer = self._loop.call_later(timeout_s, self._drop_if_slow)
        self.task = self._loop.create_task(self._serve(client, tls))

    @property
    def is_alone(self) -> bool:
        """Whether no other connection has an open request."""
        return not any(other._requests for other in self._connections if other is not self)

    async def receive(self, request: HttpRequest) -> bytes:
        """Return the next part of the body, or b"" at its end. Raise HttpError if the connection ends first."""
        while not (request.unread or request.is_complete):
            if self._is_lost:
                raise HttpError("bad_input", "the connection ended before the body")
            if request.headers.pop(b"expect", b"").lower() == b"100-continue":
                self._write(b"HTTP/1.1 100 Continue\r\n\r\n")
            await self._read_more()
        chunk = bytes(request.unread)
        request.unread.clear()
        return chunk

    async def send(self, request: HttpRequest, response: HttpResponse) -> None:
        """Write the response, and wait until the client has read nearly all of it."""
        request.is_answered = True
        request.keeps_alive &= not self._is_closing
        body = b"" if request.method == "HEAD" else response.body
        self._write(_head(response, request.keeps_alive) + body[:MAX_READ_BYTES])
        if len(body) > MAX_READ_BYTES:
            self._write(memoryview(body)[MAX_READ_BYTES:])
        self.waiting_since = time.monotonic()
        while self._is_writing_paused and not self._is_lost:
            await self._next_event()
        self.waiting_since = time.monotonic()

    def shut_down(self) -> None:
        """End the connection after the current request."""
        self._is_closing = True
        self._wake()

    async def _serve(self, client: socket.socket, tls: ssl.SSLContext | None) -> None:
        self._parser = _request_parser(self)
        try:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            transport, _ = await self._loop.connect_accepted_socket(lambda: self, client, ssl=tls)
            while not self._is_closing:
                if not self._requests:
                    await self._read_more()
                    continue
                request, self.waiting_since = self._requests[0], None
                await self._app.answer(request, self)
                # Closing with unread bytes would reset the connection, and the client would lose the response.
                while not (request.is_complete or self._is_closing):
                    await self._read_more()
                self._is_closing |= not self._requests.popleft().keeps_alive
            if not transport.is_closing():
                transport.close()
            while not self._is_lost:
                await self._next_event()
        except OSError:
            pass  # the handshake failed
        finally:
            self._timer.cancel()
            self._connections.discard(self)
            if self._transport is not None and not self._is_lost:
                self._transport.abort()
            del self._parser  # it refers to this object

    def _drop_if_slow(self) -> None:
        """This timer is not moved for each request, which would cost more than to let it fire early."""
        waited_s = 0.0 if self.waiting_since is None else time.monotonic() - self.waiting_since
        if waited_s >= self._timeout_s:
            self.task.cancel()
        else:
            self._timer = self._loop.call_later(self._timeout_s - waited_s, self._drop_if_slow)

    def _read_more(self) -> asyncio.Future[None]:
        assert self._transport is not None
        self._transport.resume_reading()
        return self._next_event()

    def _next_event(self) -> asyncio.Future[None]:
        self._wakeup = self._loop.create_future()
        return self._wakeup

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    def _write(self, data: bytes | memoryview) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def _close_with_error(self, error: HttpError) -> None:
        """Close the connection. Send the error first, unless the client would mistake it for an earlier response."""
        assert self._transport is not None
        self._app.count_error(error.reason)
        unanswered = [request for request in self._requests if not request.is_answered]
        if not any(request.is_complete for request in unanswered):
            self._write(closing_response(error))
            for request in unanswered:
                request.is_answered = True
        self._transport.close()

    # -- called by the transport -----------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self._connections.discard(self)
        self.shut_down()

    def pause_writing(self) -> None:
        self._is_writing_paused = True

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self._wake()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        assert self._transport is not None
        if self._transport.is_closing():
            return
        self._header_bytes += nbytes
        try:
            self._parse(self._buffer[:nbytes])
        except HttpError as error:
            self._close_with_error(error)
        else:
            if len(self._requests) > 1 or (self._requests and len(self._requests[0].unread) > MAX_READ_BYTES):
                self._transport.pause_reading()
        self._wake()

    def _parse(self, data: bytes | memoryview) -> None:
        while data:
            try:
                self._parser.feed_data(data)
                break
            except HttpParserError as error:
                invalid = HttpError("bad_input", "the request is not valid HTTP/1.1")
                raise error.__context__ if isinstance(error.__context__, HttpError) else invalid from None
            except HttpParserUpgrade as upgrade:
                # The parser takes what follows such a head for another protocol, so it gets the head without the offer.
                version = self._parser.get_http_version().encode()
                lines = [b"%b %b HTTP/%b" % (self._parser.get_method(), self._url, version)]
                lines += [b"%b: %b" % header for header in self._headers if header[0] != b"upgrade"]
                data = b"\r\n".join([*lines, b"", data[upgrade.args[0] :]])
                self._parser = _request_parser(self)
        if self._header_bytes > MAX_HEADER_BYTES:
            raise _headers_too_large_error()

    # -- called by the parser --------------------------------------------------------------

    def on_message_begin(self) -> None:
        self._url = b""
        self._headers: list[tuple[bytes, bytes]] = []

    def on_url(self, url: bytes) -> None:
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers.append((name.lower(), value.rstrip()))
        if len(self._headers) > MAX_HEADERS:
            raise _headers_too_large_error()

    def on_headers_complete(self) -> None:
        # `_header_bytes` counts whole socket reads, which may include a body, so the exact size is checked as well.
        if (
            self._header_bytes > MAX_HEADER_BYTES
            and len(self._url) + sum(len(name) + len(value) for name, value in self._headers) > MAX_HEADER_BYTES
        ):
            raise _headers_too_large_error()
        if len(self._requests) > MAX_PIPELINED_REQUESTS:
            raise HttpError("queue_full", f"more than {MAX_PIPELINED_REQUESTS} requests wait on this connection")
        self._header_bytes = 0
        parser = self._parser
        if (method := parser.get_method().decode()) == "CONNECT":
            raise HttpError("unsupported", "this server is no proxy", 405)
        if not parser.should_upgrade():
            keeps_alive = parser.should_keep_alive() and parser.get_http_version() == "1.1"
            self._requests.append(HttpRequest(method, _path_of(self._url), dict(self._headers), keeps_alive))

    def on_body(self, body: bytes) -> None:
        self._header_bytes = 0
        if not self._requests[-1].is_answered:
            self._requests[-1].unread += body

    def on_message_complete(self) -> None:
        if not self._parser.should_upgrade():
            self._requests[-1].is_complete = True


def closing_response(error: HttpError) -> bytes:
    return _head(error_response(error), keeps_alive=False) + error.body


@lru_cache(maxsize=16)
def _path_of(url: bytes) -> str:
    return unquote(parse_url(url).path.decode("ascii"))


def _request_parser(connection: HttpConnection) -> HttpRequestParser:
    parser = HttpRequestParser(connection)
    # A request with `Connection: close` is answered even if data follows it.
    parser.set_dangerous_leniencies(lenient_data_after_close=True)
    return parser


def _headers_too_large_error() -> HttpError:
    return HttpError(
        "too_large", f"a request may have at most {MAX_HEADER_BYTES} bytes of headers and {MAX_HEADERS} headers", 431
    )


def _head(response: HttpResponse, keeps_alive: bool) -> bytes:
    lines = [f"{name}: {value}\r\n" for name, value in response.headers.items()]
    if not keeps_alive:
        lines.append("connection: close\r\n")
    return (
        f"HTTP/1.1 {response.status} {_PHRASES[response.status]}\r\ncontent-length: {len(response.body)}\r\n"
        f"content-type: {response.media_type}\r\n{''.join(lines)}\r\n"
    ).encode()
