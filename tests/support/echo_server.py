"""The HTTP server before a worker that answers with its inputs, and a plain client."""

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
    """A good request for SIGNATURE, with changes."""
    return json.dumps(
        {"inputs": [{"name": "x", "shape": [1, 2], "datatype": "FP32", "data": [1, 2], **tensor}], **(request or {})}
    ).encode()


def fetch(url: str, path: str, content: Any = None, headers: dict[str, Any] | None = None) -> tuple[int, Any]:
    """(status, JSON) of a GET, or with content of a POST."""
    with closing(HTTPConnection(urlsplit(url).netloc, timeout=60)) as connection:
        connection.request("GET" if content is None else "POST", path, content, headers or {})
        response = connection.getresponse()
        return response.status, json.loads(response.read())


def send_raw(url: str, content: bytes) -> socket.socket:
    """A connection over which these bytes went."""
    connection = socket.create_connection(("127.0.0.1", urlsplit(url).port), timeout=60)
    connection.sendall(content)
    return connection


def request_head(*lines: str, path: str = INFER_PATH) -> bytes:
    return "\r\n".join([f"POST {path} HTTP/1.1", *lines, "", ""]).encode()


def read_response(connection: socket.socket) -> tuple[int, Any]:
    """(status, JSON) of the next response; the connection is closed."""
    with connection, HTTPResponse(connection) as response:
        response.begin()
        return response.status, json.loads(response.read())


class EchoWorker:
    """Serves pets:3. The id of a request may name a refusal (`refuse REASON`), or be `hold`: then the test answers by calling what is in `held_replies`."""

    def __init__(self, signature: Signature = SIGNATURE) -> None:
        self.served_versions = ServedVersions("pets", 3, {3: signature, 4: signature}, 8_000_000)
        self.held_replies: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self.url, self.counters = "", dict[str, float]()

    def submit_request(
        self, request: InferRequest, on_reply: Callable[[InferReply], None], call_soon: object = None
    ) -> None:
        self.last_request = request
        answer = InferAnswer(
            tuple(each for each in request.inputs if each.name in (request.outputs or [each.name])),
            request.version or 3,
        )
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
    """options: of HttpConfig."""
    worker, config = EchoWorker(signature), HttpConfig(port=0, **options)
    app = InferenceApp(worker, config)
    with closing(HttpServer(app, config, app.count_error)) as server:
        server.start()
        worker.url, worker.counters = server.url, app.counters
        yield worker
