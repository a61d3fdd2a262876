"""Measures the CPU time, latency and memory with which foglearn, LitServe or BentoML answers requests.

One client sends one request at a time over a connection that stays open.
"""

from __future__ import annotations

import json
import socket
import statistics
from http import HTTPStatus
from http.client import HTTPResponse
from typing import Final

import numpy as np

from bench.peers.apps.onnx_model import MODEL_FILE, OnnxModel
from bench.peers.deployment import Failed
from bench.peers.serving.servers import HTTP_HOST, HTTP_PORT, NODE, Server
from bench.serving.clients import TIMEOUT_S, http_loop

WARM_UP_S: Final = 2.0
DURATION_S: Final = 10.0
TOLERANCE: Final = 1e-4
"""The largest error of a score, relative to the largest score."""


def measure_server(server: Server) -> dict[str, float]:
    """Start a server and return its metrics. Raise Failed if its answer before or after the measurement is wrong."""
    deployment = server.deployment
    url = f"http://{HTTP_HOST}:{HTTP_PORT}"
    request = server.request()
    (deployment.folder / MODEL_FILE).write_bytes(server.model.onnx)
    server.start()
    deployment.wait("the first answer", lambda: _answer(request) is not None)
    check_answer(server, _answer(request))
    http_loop(url, request, 1, WARM_UP_S)

    cpu_before_s = deployment.cpu_s(NODE)
    latencies, _ = http_loop(url, request, 1, DURATION_S)
    metrics = {
        "answers": len(latencies),
        "cpu_ms": 1000 * (deployment.cpu_s(NODE) - cpu_before_s) / len(latencies),
        "latency_ms": 1000 * statistics.median(latencies),
        "rss_mb": deployment.memory_mb()[NODE],
        "pss_mb": deployment.pss_mb(NODE),
    }
    check_answer(server, _answer(request))
    return metrics


def check_answer(server: Server, answer: bytes | None) -> None:
    """Raise Failed unless the body of an answer has the scores that ONNX Runtime computes in this process."""
    if answer is None:
        raise Failed("the server has stopped answering")
    (expected,) = OnnxModel(server.deployment.folder / MODEL_FILE).scores(server.model.tensor)
    scores = np.array(server.scores(json.loads(answer)), float)
    if scores.shape != expected.shape or not np.allclose(scores, expected, 0, TOLERANCE * np.abs(expected).max()):
        raise Failed(f"the answer is {scores.tolist()}, but ONNX Runtime computes {expected.tolist()}")


def _answer(request: bytes) -> bytes | None:
    """Return the body of the answer, or None if the server is not ready. Raise Failed if it reports an error."""
    try:
        connection = socket.create_connection((HTTP_HOST, HTTP_PORT), TIMEOUT_S)
    except ConnectionRefusedError:
        return None
    with connection, HTTPResponse(connection) as response:
        connection.sendall(request)
        response.begin()
        body = response.read()
    if response.status == HTTPStatus.SERVICE_UNAVAILABLE:
        return None
    if response.status != HTTPStatus.OK:
        raise Failed(f"status {response.status}: {body.decode(errors='replace')}")
    return body
