"""An HTTP and an SMTP server on loopback, which keep the messages that they get."""

from __future__ import annotations

import email
import email.policy
import json
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from queue import SimpleQueue
from socketserver import StreamRequestHandler, ThreadingTCPServer
from threading import Event, Thread
from typing import Any, NamedTuple


class Post(NamedTuple):
    path: str
    headers: Any
    body: Any


class MessageServer(ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, handler: type[StreamRequestHandler]) -> None:
        super().__init__(("127.0.0.1", 0), handler)
        self.host = f"127.0.0.1:{self.server_address[1]}"
        self.received: SimpleQueue[Any] = SimpleQueue()
        self.status, self.ntfy_code = 200, 1
        self.smtp_replies = {"EHLO": "250-here\r\n250 AUTH PLAIN", "AUTH": "235 ok", "DATA": "354 go on"}
        self.answers = Event()
        """While it is clear, HTTP requests hang."""
        self.answers.set()

    def take(self) -> Any:
        """Wait for the next message that was accepted."""
        return self.received.get(timeout=60)


class Http(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        post = Post(self.path, self.headers, json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.server.answers.wait()
        if (status := self.server.status) == 200:
            self.server.received.put(post)
        with suppress(OSError):
            self.send_response(status, self.path)  # servers quote what they were sent
            self.send_header("Location", "/login")
            self.end_headers()
            self.wfile.write(json.dumps({"error": str(post), "code": status * 100 + self.server.ntfy_code}).encode())

    def log_message(self, *_: Any) -> None:
        pass


class Smtp(StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(b"220 here\r\n")
        for line in self.rfile:
            reply = self.server.smtp_replies.get(line[:4].decode().upper(), "250 ok")
            self.wfile.write(f"{reply}\r\n".encode())
            if reply.startswith("354"):
                content = b"".join(iter(lambda: self.rfile.readline() or b".\r\n", b".\r\n"))
                self.server.received.put(email.message_from_bytes(content, policy=email.policy.default))
                self.wfile.write(b"250 ok\r\n")


@contextmanager
def message_server(
    handler: type[StreamRequestHandler] = Http, tls: ssl.SSLContext | None = None
) -> Iterator[MessageServer]:
    with MessageServer(handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.answers.set()
            server.shutdown()
