"""A baseline for the serving benchmark: the worker's HTTP server without a model, which returns each request's body.

`python -m bench.serving.echo` prints the server's URL, and exits when its standard input closes.
"""

from __future__ import annotations

import sys

from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.http.connection import HttpConnection, HttpRequest
from fog_agent.worker.http.response import HttpResponse
from fog_agent.worker.http.server import HttpServer
from fog_common.system.heap import keep_freed_memory


class Echo:
    async def answer(self, request: HttpRequest, connection: HttpConnection) -> None:
        body = b""
        while chunk := await connection.receive(request):
            body += chunk
        await connection.send(request, HttpResponse(body))

    def count_error(self, reason: str) -> None: ...


if __name__ == "__main__":
    keep_freed_memory()
    server = HttpServer(Echo(), HttpConfig(port=0))
    server.start()
    sys.stdout.write(f"{server.url}\n")
    sys.stdout.flush()
    sys.stdin.read()
    server.close()
