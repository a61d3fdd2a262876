"""The part of S3 that a store of small files uses, in memory and on loopback."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit


@contextmanager
def bucket() -> Iterator[tuple[str, dict[str, bytes]]]:
    """Give the endpoint of a bucket named `fog`, and its objects by key."""
    objects: dict[str, bytes] = {}

    class Handler(BaseHTTPRequestHandler):
        @property
        def key(self) -> str:
            return self.path.removeprefix("/fog/")

        def do_PUT(self) -> None:
            objects[self.key] = self.rfile.read(int(self.headers["Content-Length"]))
            self.reply(200)

        def do_DELETE(self) -> None:
            objects.pop(self.key, None)
            self.reply(204)

        def do_GET(self) -> None:
            if query := parse_qs(urlsplit(self.path).query):
                listed = [
                    (
                        f"<Contents><Key>{key}</Key><Size>{len(content)}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
                    )
                    for key, content in list(objects.items())
                    if key.startswith(query["prefix"][0])
                ]
                self.reply(200, f"<ListBucketResult>{''.join(listed)}</ListBucketResult>".encode())
            elif self.key in objects:
                first, last = map(int, re.findall(r"\d+", self.headers["Range"]))
                part = objects[self.key][first : last + 1]
                self.reply(
                    206, part, {"Content-Range": f"bytes {first}-{first + len(part) - 1}/{len(objects[self.key])}"}
                )
            else:
                self.reply(404)

        def reply(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
            self.send_response(status)
            for name, value in {"Content-Length": str(len(body)), "ETag": '"1"', **(headers or {})}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", objects
        finally:
            server.shutdown()
