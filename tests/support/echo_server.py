"""Helpers for tests of the HTTP server through which a node answers inference requests.

The real server runs in front of a fake worker, which returns each request's inputs as its outputs. The other functions
are minimal HTTP clients for it.
"""

from __future__ import annotations

import json
import queue
import socket
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from typing import Any
from urllib.parse import urlsplit

from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.http.routes import InferenceApp
from fog_agent.worker.http.server import HttpServer
from fog_common.runtime.serving_events import ServedVersions
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal, InferReply, InferRequest

X = TensorSpec("x", "FP32", (-1, 2))
SIGNATURE = Signature((X,), (X,), classes=("cat", "bär"))
INFER_PATH = "/v2/models/pets/infer"


def request_body(request: dict[str, Any] | None = None, **tensor: Any) -> bytes:
    """Return a valid request for SIGNATURE as JSON. `request` overrides its keys, and `tensor` those of its input."""
    return json.dumps(
        {"inputs": [{"name": "x", "shape": [1, 2], "datatype": "FP32", "data": [1, 2], **tensor}], **(request or {})}
    ).encode()


def fetch(url: str, path: str, content: Any = None, headers: dict[str, Any] | None = None) -> tuple[int, Any]:
    """Send a GET, or a POST if there is `content`, and return (status, decoded JSON)."""
    with closing(HTTPConnection(urlsplit(url).netloc, timeout=60)) as connection:
        connection.request("GET" if content is None else "POST", path, content, headers or {})
        response = connection.getresponse()
        return response.status, json.loads(response.read())


def send_raw(url: str, content: bytes) -> socket.socket:
    """Connect to the local server, send these bytes, and return the open connection."""
    connection = socket.create_connection(("127.0.0.1", urlsplit(url).port), timeout=60)
    connection.sendall(content)
    return connection


def request_head(*lines: str, path: str = INFER_PATH) -> bytes:
    """Return the request line of a POST with these header lines, and no body."""
    return "\r\n".join([f"POST {path} HTTP/1.1", "Host: localhost", *lines, "", ""]).encode()


def read_response(connection: socket.socket) -> tuple[int, Any]:
    """Read one response, close the connection, and return (status, decoded JSON)."""
    with connection, HTTPResponse(connection) as response:
        response.begin()
        return response.status, json.loads(response.read())


class EchoWorker:
    """Serves the model `pets` by echoing the inputs. Version 3 is the default, and version 4 is also known.

    A request with the id `refuse REASON` is refused for that reason. One with the id `hold` is answered only when the
    test calls the function that it finds in `held_replies`.
    """

    def __init__(self, signature: Signature = SIGNATURE) -> None:
        self.served_versions = ServedVersions("pets", 3, {3: signature, 4: signature}, 8_000_000)
        self.held_replies: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self.url = ""
        self.counters = dict[str, float]()

    def submit_request(
        self, request: InferRequest, on_reply: Callable[[InferReply], None], inline_runner: object = None
    ) -> None:
        self.last_request = request
        outputs = tuple(tensor for tensor in request.inputs if not request.outputs or tensor.name in request.outputs)
        answer = InferAnswer(outputs, request.version or 3)
        if problem := request_problem(request, self.served_versions.signatures[3]):
            on_reply(InferRefusal("bad_input", problem))
        elif request.id.startswith("refuse "):
            on_reply(InferRefusal(request.id.split()[1], "as asked"))
        elif request.id == "hold":
            self.held_replies.put(lambda: on_reply(answer))
        else:
            on_reply(answer)


@contextmanager
def echo_server(signature: Signature = SIGNATURE, **options: Any) -> Iterator[EchoWorker]:
    """Serve on a free port, and yield the worker, whose `url` is the address. `options` go to `HttpConfig`."""
    worker = EchoWorker(signature)
    config = HttpConfig(port=0, **options)
    app = InferenceApp(worker, config)
    with closing(HttpServer(app, config)) as server:
        server.start()
        worker.url = server.url
        worker.counters = app.counters
        yield worker
