"""Measures the start-up time, latency, throughput and memory of serving workers: `python -m bench --only serving`.

A local fleet serves untrained built-in models for images of 28 x 28 pixels, with one thread each. There are two
baselines. The "echo" is the same HTTP server without a model, and the "bare" session is onnxruntime alone in this
process. The worker and the baselines take short turns, so that a change in the machine's speed affects all three. Each
figure is the median of the turns.

The fleet has TLS, and the jobs are sealed. HTTP is plain text on loopback, for the worker as for the echo.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from statistics import median
from typing import Any, Final

import numpy as np

from bench.serving.clients import build_http_request, http_loop
from bench.serving.served import IMAGES, IN_FLIGHT, REPEATS, SAMPLE_S, SHAPE, ServedModel, memory_mb, reference_process
from bench.workers import LIGHT_LIBRARIES, over_imports
from fog_learning.serving.inference.messages import InferTensor
from fog_testkit.fleets.tls import TlsFleet
from foglearn.inference import InferenceClient

BROKER_REQUESTS: Final = 1500
"""The requests that the worker without HTTP gets through the broker. They are more than a node remembers, so its memory
reaches a steady state.
"""


def measure() -> dict[str, dict[str, Any]]:
    """Return the `serve_*` figures, each with its `value` and further details."""
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        TlsFleet(Path(folder), 3, start_agents=False) as fleet,
        fleet.client(60.0) as client,
        reference_process("echo") as echo,
    ):
        first, second, third = fleet.agents
        fleet.start_agent(first, http={"enabled": False})
        for node in (second, third):
            fleet.start_agent(node)
        fleet.wait_for_nodes(client, 3)
        without_http = ServedModel(fleet, client, "cnn", first)
        small = ServedModel(fleet, client, "cnn", second)
        heavy = ServedModel(fleet, client, "leaf_cnn", third)
        ready_mb = memory_mb(without_http.pid)["value"]
        inference_client = InferenceClient(client, without_http.name)
        for _ in range(BROKER_REQUESTS):
            inference_client.infer((InferTensor("input", "FP32", (1, *SHAPE), IMAGES[:1].tobytes()),))
        return {
            "serve_start_s": {"value": small.start_s, "without_http": without_http.start_s, "leaf_cnn": heavy.start_s},
            "serve_start_ratio": over_imports(small.start_s, f"{LIGHT_LIBRARIES}, onnxruntime"),
            "serve_latency": _latency(small, echo, binary=True),
            "serve_json": _latency(small, echo, binary=False),
            "serve_rate": _rate(small, echo, 1) | _floor(small, Path(folder, "floor.safetensors")),
            "serve_rate_32": _rate(small, echo, 32),
            "serve_rate_heavy": _rate(heavy, echo, 1),
            "serve_rss_mb": {**memory_mb(without_http.pid), "when_ready": ready_mb},
            "serve_http_rss_mb": {**memory_mb(small.pid), "leaf_cnn": memory_mb(heavy.pid)["value"]},
        }


def _latency(served: ServedModel, echo: str, binary: bool) -> dict[str, float]:
    """Measure the latency of one image. `value` is the worker's, divided by the sum of the two baselines."""
    request = build_http_request(served.name, IMAGES[:1], binary)
    samples = [
        (
            http_loop(served.url, request, 1, SAMPLE_S),
            http_loop(echo, request, 1, SAMPLE_S / 2),
            served.run_bare_session(1),
        )
        for _ in range(REPEATS)
    ]
    ms = [[1000 * median(latencies) for latencies, _ in sample] for sample in samples]
    ratio = median(ours / (echoed + bare) for ours, echoed, bare in ms)
    return {"value": ratio, **dict(zip(("ms", "echo_ms", "bare_ms"), np.median(ms, axis=0).tolist(), strict=True))}


def _rate(served: ServedModel, echo: str, rows: int) -> dict[str, float]:
    """Measure the throughput with `rows` images in a request. `value` is the worker's, divided by the bare session's.

    `served`, `bare` and `echo` are images per second, and so is `bare_32`, for the bare session with batches of 32.
    """
    request = build_http_request(served.name, IMAGES[:rows])
    samples = [
        (
            http_loop(served.url, request, IN_FLIGHT, SAMPLE_S),
            http_loop(echo, request, IN_FLIGHT, SAMPLE_S / 2),
            served.run_bare_session(rows),
        )
        for _ in range(REPEATS)
    ]
    rates = [[rate for _, rate in sample] for sample in samples]
    served_images_s, echo_images_s, bare_images_s = (
        round(rows * median(column)) for column in zip(*rates, strict=True)
    )
    return {
        "value": median(ours / bare for ours, _, bare in rates),
        "served": served_images_s,
        "bare": bare_images_s,
        "bare_32": round(32 / median(served.run_bare_session(32)[0])),
        "echo": echo_images_s,
        "echo_ratio": median(echoed / bare for _, echoed, bare in rates),
    }


def _floor(served: ServedModel, file: Path) -> dict[str, float]:
    """Measure the minimal server of bench.serving.floor with one image in a request.

    Return its images per second, and their ratio to those of the bare session.
    """
    file.write_bytes(served.result)
    with reference_process("floor", str(file)) as url:
        samples = [
            (
                http_loop(url, build_http_request(served.name, IMAGES[:1]), IN_FLIGHT, SAMPLE_S)[1],
                served.run_bare_session(1)[1],
            )
            for _ in range(REPEATS)
        ]
    return {
        "floor": round(median(floor for floor, _ in samples)),
        "floor_ratio": median(floor / bare for floor, bare in samples),
    }
