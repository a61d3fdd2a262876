"""A baseline for the serving benchmark: the worker's HTTP server without a model, which returns each request's body.

`python -m bench.serving.echo` prints the server's URL, and exits when its standard input closes.
"""

from __future__ import annotations

import sys

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.http.server import HttpServer
from fog_common.system.heap import keep_freed_memory


async def echo(scope: Scope, receive: Receive, send: Send) -> None:
    await Response(await Request(scope, receive).body())(scope, receive, send)


if __name__ == "__main__":
    keep_freed_memory()
    server = HttpServer(echo, HttpConfig(port=0))
    server.start()
    sys.stdout.write(f"{server.url}\n")
    sys.stdout.flush()
    sys.stdin.read()
    server.close()
