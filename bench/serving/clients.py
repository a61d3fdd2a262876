"""Load generators for the serving benchmarks. They run closed loops, in which a request follows the last answer.

The HTTP client uses bare sockets, because a library would cost more than the server that is measured.
"""

from __future__ import annotations

import json
import re
import select
import socket
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final
from urllib.parse import urlsplit

_RESPONSE_HEADER: Final = re.compile(rb"HTTP/1.1 (\d+).*?\r\ncontent-length: (\d+).*?\r\n\r\n", re.DOTALL)
"""Its groups are the status and the length of the body."""
TIMEOUT_S: Final = 60.0


def build_http_request(model: str, images: Any, binary: bool = True, id: str = "") -> bytes:
    """Return a complete HTTP request of the Open Inference Protocol for an array of float32 images.

    With `binary`, the tensor follows the JSON as raw bytes. Otherwise it is part of the JSON.
    """
    values = {"parameters": {"binary_data_size": images.nbytes}} if binary else {"data": images.ravel().tolist()}
    tensor = {"name": "input", "datatype": "FP32", "shape": images.shape, **values}
    request: dict[str, Any] = {"inputs": [tensor], "parameters": {"binary_data_output": binary}}
    if id:
        request["id"] = id
    body = json.dumps(request).encode()
    json_length_header = ""
    if binary:
        json_length_header = f"Inference-Header-Content-Length: {len(body)}\r\n"
        body += images.tobytes()
    headers = f"Host: localhost\r\n{json_length_header}Content-Length: {len(body)}\r\n"
    return f"POST /v2/models/{model}/infer HTTP/1.1\r\n{headers}\r\n".encode() + body


def http_loop(
    url: str, request: bytes | Callable[[], bytes], in_flight: int, seconds: float
) -> tuple[list[float], float]:
    """Send requests for `seconds` on `in_flight` connections, with one request at a time on each.

    Return the latency of each request in seconds, and the requests per second. Exit on any status but 200.
    """
    address = urlsplit(url)
    latencies = []
    sent_at = {}
    next_request = request if callable(request) else lambda: request
    with ExitStack() as stack:
        connections = [
            stack.enter_context(socket.create_connection((address.hostname, address.port))) for _ in range(in_flight)
        ]
        received = dict.fromkeys(connections, b"")
        started_at = time.perf_counter()
        for connection in connections:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sent_at[connection] = time.perf_counter()
            connection.sendall(next_request())
        while sent_at:
            readable, _, _ = select.select(sent_at, [], [], TIMEOUT_S)
            if not readable:
                raise SystemExit(f"bench: {url} does not answer")
            for connection in readable:
                chunk = connection.recv(1 << 16)
                if not chunk:
                    raise SystemExit(f"bench: {url} has closed a connection")
                received[connection] += chunk
                if is_complete(received[connection]):
                    now = time.perf_counter()
                    latencies.append(now - sent_at.pop(connection))
                    if now < started_at + seconds:
                        sent_at[connection] = now
                        received[connection] = b""
                        connection.sendall(next_request())
        return latencies, len(latencies) / (time.perf_counter() - started_at)


def is_complete(response: bytes) -> bool:
    header = _RESPONSE_HEADER.match(response)
    if header is None or len(response) < header.end() + int(header[2]):
        return False
    if header[1] != b"200":
        raise SystemExit(f"bench: status {header[1].decode()}: {response[header.end() :].decode()}")
    return True


def bare_loop(run: Callable[[], object], seconds: float) -> tuple[list[float], float]:
    """Call `run` repeatedly for `seconds`. Return the duration of each call in seconds, and the calls per second."""
    latencies = []
    started_at = time.perf_counter()
    while (now := time.perf_counter()) < started_at + seconds:
        run()
        latencies.append(time.perf_counter() - now)
    return latencies, len(latencies) / (now - started_at)
