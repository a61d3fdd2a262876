"""A minimal Python server of the Open Inference Protocol, as a baseline for the throughput of a serving worker.

    python -m bench.serving.floor FILE

It parses, checks, batches and encodes requests with the worker's own functions, but directly on httptools. It has no
state machine, deadlines, limits, error replies or metrics, so its cost is a floor for that of a worker.
FILE is the safetensors result of a training job. The server prints its URL, and exits when its standard input closes.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Any

import httptools
import numpy as np

from fog_agent.worker.http.request import JSON_LENGTH_HEADER, ParsedRequest, parse_request
from fog_agent.worker.http.response import encode_answer
from fog_common.system.heap import keep_freed_memory
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.messages import InferAnswer, InferRequest, InferTensor
from fog_learning.serving.inference.onnx_sessions import runtime_session


class Batcher:
    """Runs the model once for all requests that arrive in one iteration of the event loop."""

    def __init__(self, result: bytes) -> None:
        files = export_source(result)
        self._session = runtime_session(files.full_model_bytes)
        self._signature = files.export.signature
        self._waiting: list[tuple[asyncio.Transport, ParsedRequest]] = []

    def add(self, client: asyncio.Transport, request: ParsedRequest) -> None:
        if problem := request_problem(InferRequest(request.inputs), self._signature):
            raise ValueError(problem)
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._compute)
        self._waiting.append((client, request))

    def _compute(self) -> None:
        batch, self._waiting = self._waiting, []
        rows = np.frombuffer(b"".join(request.inputs[0].data for _, request in batch), np.float32).reshape(
            self._signature.inputs[0].shape
        )
        (scores,) = self._session.run(None, {"input": rows})
        end = 0
        for client, request in batch:
            start = end
            end += request.inputs[0].shape[0]
            request_scores = scores[start:end]
            answer = InferAnswer((InferTensor("output", "FP32", request_scores.shape, request_scores.tobytes()),), 1)
            text, parts = encode_answer("floor", self._signature, request, answer)
            body = b"".join([text, *parts])
            client.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body))


class Connection(asyncio.Protocol):
    """One client's connection. The httptools parser calls its `on_*` methods."""

    def __init__(self, batcher: Batcher) -> None:
        self._batcher = batcher
        self._parser = httptools.HttpRequestParser(self)
        self._body = b""
        self._headers: dict[bytes, bytes] = {}

    def connection_made(self, transport: Any) -> None:
        self._client = transport

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name] = value

    def on_body(self, body: bytes) -> None:
        self._body += body

    def on_message_complete(self) -> None:
        body, self._body = self._body, b""
        self._batcher.add(self._client, parse_request(body, self._headers[JSON_LENGTH_HEADER.encode()]))


async def serve(result: bytes) -> None:
    batcher = Batcher(result)
    async with await asyncio.get_running_loop().create_server(lambda: Connection(batcher), "127.0.0.1", 0) as server:
        sys.stdout.write(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}\n")
        sys.stdout.flush()
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    keep_freed_memory()
    asyncio.run(serve(Path(sys.argv[1]).read_bytes()))
