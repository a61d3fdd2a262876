"""A local fleet serves untrained models of the zoo for images of 28 x 28, with one thread.

The worker, the same HTTP server as an echo, and a bare session take short turns, so that a change of the machine's speed hits all three.
Each figure is the median of the turns.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

import msgspec
import numpy as np
import psutil

from bench.serving.clients import bare_loop, http_loop, posted
from fog_common.wire.api.jobs import CARD, ModelCard
from fog_common.wire.api.verbs import PushModel, ReadPush, SubmitJob
from fog_common.wire.inputs import Inputs
from fog_learning.backend.onnx import runtime_session
from fog_learning.export.source import export_source
from fog_learning.inference.messages import InferTensor
from fog_learning.models import resolve_model
from fog_learning.models.drawn import first_weights
from fog_learning.ops.arrays import Arrays
from fogctl.client import Client
from fogctl.files import upload
from fogctl.fleet.local_fleet import LocalFleet
from fogctl.following import poll, until_answering
from fogctl.inference import InferenceClient

SHAPE: Final = (1, 28, 28)
IN_FLIGHT: Final = 16
TURNS: Final = 9
TURN_S: Final = 0.15
BROKER_REQUESTS: Final = 1500
"""More than a node remembers."""
IMAGES: Final = np.random.default_rng(0).integers(0, 256, (32, *SHAPE)).astype(np.float32)


class Served:
    """A model of the zoo in a job on one node, and in a bare session here."""

    def __init__(self, fleet: LocalFleet, client: Client, zoo_name: str, node: str) -> None:
        self.name, self.result = f"on-{node}", _result(zoo_name)
        self.session = runtime_session(export_source(self.result).whole)
        client.ask(PushModel(self.name, stored := upload(client, self.result)))
        poll(client, ReadPush(self.name, stored), lambda pushed: bool(pushed.model))
        job = client.ask(
            SubmitJob({"name": self.name, "method": {"name": "serve"}, "model": {"registry": self.name}, "nodes": {"select": {"names": [node]}}})
        )
        serving = until_answering(client, job.job, lambda text: None, 120.0).serving
        assert serving is not None
        self.url, (self.pid,) = serving.nodes[0].url, fleet.workers_of(node)
        self.start_s = self.cpu_s()

    def cpu_s(self) -> float:
        return sum(psutil.Process(self.pid).cpu_times()[:2])

    def memory_mb(self) -> dict[str, float]:
        """The peak as `value`, and the part of the present memory that is mapped files."""
        kib = dict(re.findall(r"(\w+):\s+(\d+) kB", Path(f"/proc/{self.pid}/status").read_text()))
        return {"value": int(kib["VmHWM"]) * 1024 / 1e6, "libraries": int(kib["RssFile"]) * 1024 / 1e6}

    def bare(self, rows: int) -> tuple[list[float], float]:
        return bare_loop(partial(self.session.run, None, {"input": IMAGES[:rows]}), TURN_S / 2)


def measure() -> dict[str, dict[str, Any]]:
    """The figures of BARS, each with `value` and its parts."""
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        LocalFleet(Path(folder), 3, broker="mosquitto", start_agents=False) as fleet,
        fleet.client(60.0) as client,
        _reference("echo") as echo,
    ):
        first, second, third = fleet.agents
        fleet.start_agent(first, http={"enabled": False})
        for node in (second, third):
            fleet.start_agent(node)
        fleet.wait_for_nodes(client, 3)
        plain, small, heavy = (Served(fleet, client, *each) for each in (("cnn", first), ("cnn", second), ("leaf_cnn", third)))
        ready_mb, asker = plain.memory_mb()["value"], InferenceClient(client, plain.name)
        for _ in range(BROKER_REQUESTS):
            asker.infer((InferTensor("input", "FP32", (1, *SHAPE), IMAGES[:1].tobytes()),))
        return {
            "serve_start_s": {"value": small.start_s, "without_http": plain.start_s, "leaf_cnn": heavy.start_s},
            "serve_latency": _latency(small, echo, binary=True),
            "serve_json": _latency(small, echo, binary=False),
            "serve_rate": _rate(small, echo, 1) | _floor(small, Path(folder, "floor.safetensors")),
            "serve_rate_32": _rate(small, echo, 32),
            "serve_rate_heavy": _rate(heavy, echo, 1),
            "serve_rss_mb": {**plain.memory_mb(), "when_ready": ready_mb},
            "serve_http_rss_mb": {**small.memory_mb(), "leaf_cnn": heavy.memory_mb()["value"]},
        }


def _latency(served: Served, echo: str, binary: bool) -> dict[str, float]:
    request = posted(served.name, IMAGES[:1], binary)
    turns = [(http_loop(served.url, request, 1, TURN_S), http_loop(echo, request, 1, TURN_S / 2), served.bare(1)) for _ in range(TURNS)]
    ms = [[1000 * median(latencies) for latencies, _ in turn] for turn in turns]
    ratio = median(ours / (1.3 * (echoed + bare) + 0.5) for ours, echoed, bare in ms)
    return {"value": ratio, **dict(zip(("ms", "echo_ms", "bare_ms"), np.median(ms, axis=0).tolist(), strict=True))}


def _rate(served: Served, echo: str, rows: int) -> dict[str, float]:
    """Its parts are images a second; `bare_32` is the bare loop with full batches."""
    request = posted(served.name, IMAGES[:rows])
    turns = [
        (http_loop(served.url, request, IN_FLIGHT, TURN_S), http_loop(echo, request, IN_FLIGHT, TURN_S / 2), served.bare(rows)) for _ in range(TURNS)
    ]
    ours, echoed, bare = (round(rows * median(rate for _, rate in each)) for each in zip(*turns, strict=True))
    return {
        "value": median(turn[0][1] / turn[2][1] for turn in turns),
        "served": ours,
        "bare": bare,
        "bare_32": round(32 / median(served.bare(32)[0])),
        "echo": echoed,
        "echo_ratio": median(turn[1][1] / turn[2][1] for turn in turns),
    }


def _floor(served: Served, file: Path) -> dict[str, float]:
    """Images a second of bench.serving.floor with one image a request, and their share of the bare loop's."""
    file.write_bytes(served.result)
    with _reference("floor", str(file)) as url:
        turns = [(http_loop(url, posted(served.name, IMAGES[:1]), IN_FLIGHT, TURN_S)[1], served.bare(1)[1]) for _ in range(TURNS)]
    return {"floor": round(median(floor for floor, _ in turns)), "floor_ratio": median(floor / bare for floor, bare in turns)}


def _result(zoo_name: str) -> bytes:
    card = ModelCard(job="bench", model={"name": zoo_name}, outputs=10, inputs=Inputs(SHAPE, (0.0,), (255.0,), classes=tuple("0123456789")))
    weights = first_weights(resolve_model(card.model, SHAPE, card.outputs), seed=0)
    return bytes(Arrays({name: array.astype(np.float32) for name, array in weights.items()}).encode({CARD: msgspec.json.encode(card).decode()}))


@contextmanager
def _reference(name: str, *arguments: str) -> Iterator[str]:
    """The URL of a server of this package, in a process of its own."""
    command = [sys.executable, "-m", f"bench.serving.{name}", *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield process.stdout.readline().strip()
