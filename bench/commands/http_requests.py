"""Measures the CPU time of an HTTP request to a served model of a table, beside a plain server of the same graph."""

from __future__ import annotations

import json
import socket
import statistics
import subprocess
import time
from typing import Final, Literal, TypeAlias
from urllib.parse import urlsplit

import numpy as np
import psutil

from bench.commands.inputs import TABLE_COLUMNS, table_values
from bench.commands.site import PLAIN, Cost, Site
from bench.serving.clients import TIMEOUT_S, build_http_request, is_complete
from bench.small_node import meters
from fog_common.system.ports import free_port

Form: TypeAlias = Literal["json", "named", "binary"]
TURNS: Final = 31
REQUESTS: Final = 100
"""The requests of a turn. The two servers take turns, and the median turn counts."""


def request_costs(site: Site, rows: int, model: str, form: Form, keep_alive: bool) -> tuple[Cost, Cost]:
    """Return what one request costs the node's daemon and worker, and the plain server. One is sent at a time."""
    url, plain_port = site.serve(model), free_port()
    request = _request(model, form, rows)
    command = [*PLAIN, "serve", site.graph(model), str(plain_port), *TABLE_COLUMNS]
    with subprocess.Popen(command, env=site.environment) as plain:
        try:
            _wait_for_port(plain, plain_port)
            site.wait_until_quiet()
            servers = {
                url: list(
                    map(psutil.Process, [site.fleet.processes["agent-1"].pid, *site.fleet.workers_of("agent-1")])
                ),
                f"http://127.0.0.1:{plain_port}": meters.tree(plain.pid),
            }
            turns = [[_turn(*server, request, keep_alive) for server in servers.items()] for _ in range(TURNS)]
            ours, theirs = (
                Cost(statistics.median(seconds), meters.peak_mb(processes))
                for seconds, processes in zip(zip(*turns, strict=True), servers.values(), strict=True)
            )
            return ours, theirs
        finally:
            plain.kill()


def _request(model: str, form: Form, rows: int) -> bytes:
    values = table_values(rows)
    if form == "binary":
        return build_http_request(model, values.astype(np.float32))
    if form == "json":
        return build_http_request(model, values, binary=False)
    readings = [dict(zip(TABLE_COLUMNS, row, strict=True)) for row in values.tolist()]
    body = json.dumps(readings if rows > 1 else readings[0])
    return f"POST /v2/models/{model}/infer HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


def _turn(url: str, processes: list[psutil.Process], request: bytes, keep_alive: bool) -> float:
    """Return the CPU seconds of the processes for one request."""
    before_s = meters.cpu_s(processes)
    for _ in range(1 if keep_alive else REQUESTS):
        with socket.create_connection(("127.0.0.1", urlsplit(url).port), TIMEOUT_S) as connection:
            for _ in range(REQUESTS if keep_alive else 1):
                connection.sendall(request)
                response = b""
                while not is_complete(response):
                    if not (chunk := connection.recv(1 << 16)):
                        raise SystemExit(f"{url} has closed a connection")
                    response += chunk
    return (meters.cpu_s(processes) - before_s) / REQUESTS


def _wait_for_port(server: subprocess.Popen[bytes], port: int) -> None:
    while server.poll() is None:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.1)
    raise SystemExit("the plain server has not started")
