"""What the serving benchmarks share: served models, input images, and the processes of the baselines.

The models come from the zoo, the project's built-in architectures. They are untrained, because only speed and memory
are measured.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
import psutil

from bench.serving.clients import bare_loop
from fog_common.wire.api.jobs import MODEL_CARD_KEY, ModelCard
from fog_common.wire.api.requests import PushModel, ReadPush, SubmitJob
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.arrays import Arrays
from fog_learning.models import resolve_model
from fog_learning.models.initial_weights import initial_weights
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.onnx_sessions import runtime_session
from foglearn.client import Client
from foglearn.files import upload
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import poll, wait_until_serving

SHAPE: Final = (1, 28, 28)
IN_FLIGHT: Final = 16
"""The number of concurrent requests that saturates a worker."""
REPEATS: Final = 9
SAMPLE_S: Final = 0.15
"""The length of one measurement. Each is repeated REPEATS times, in turns with its baselines."""
IMAGES: Final = np.random.default_rng(0).integers(0, 256, (32, *SHAPE)).astype(np.float32)


class ServedModel:
    """A model that a serving job runs on one node, and the same model in a bare onnxruntime session in this process.

    `result` is the model's file, `pid` the worker's process id, and `start_s` the worker's CPU seconds until it was
    ready.
    """

    def __init__(
        self, fleet: LocalFleet, client: Client, zoo_name: str, node: str, *, via: str = "", **keys: Any
    ) -> None:
        """Register the model, serve it on `node`, and wait until it answers.

        If the model is cut in two, `via` names the node that computes the second part. `keys` are added to the job's
        `method` section.
        """
        self.name = f"on-{node}"
        self.result = untrained_model_file(zoo_name)
        self.session = runtime_session(export_source(self.result).full_model_bytes)
        stored = upload(client, self.result)
        client.ask(PushModel(self.name, stored))
        poll(client, ReadPush(self.name, stored), lambda pushed: bool(pushed.model))
        spec = {
            "name": self.name,
            "method": {"name": "serve", **keys},
            "model": {"registry": self.name},
            "nodes": {"select": {"names": [node]}},
        }
        if via:
            spec["placement"] = {"names": [via]}
        self.job = client.ask(SubmitJob(spec)).job
        serving = wait_until_serving(client, self.job, lambda text: None, 120.0).serving
        assert serving is not None
        (self.url,) = [server.url for server in serving.nodes if server.node == node]
        (self.pid,) = fleet.workers_of(node)
        self.start_s = sum(psutil.Process(self.pid).cpu_times()[:2])

    def run_bare_session(self, rows: int) -> tuple[list[float], float]:
        """Run batches of `rows` images in this process. Return each run's seconds, and the runs per second."""
        return bare_loop(partial(self.session.run, None, {"input": IMAGES[:rows]}), SAMPLE_S / 2)


def memory_mb(pid: int) -> dict[str, float]:
    """Return a process's peak memory as `value`, and its current memory in mapped files as `libraries`."""
    kib = dict(re.findall(r"(\w+):\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text()))
    return {"value": int(kib["VmHWM"]) * 1024 / 1e6, "libraries": int(kib["RssFile"]) * 1024 / 1e6}


def untrained_model_file(zoo_name: str, shape: tuple[int, ...] = SHAPE) -> bytes:
    """Return a safetensors file like the result of a training job, but with initial weights."""
    card = ModelCard(
        job="bench",
        model={"name": zoo_name},
        outputs=10,
        inputs=Inputs(shape, (0.0,), (255.0,), classes=tuple("0123456789")),
    )
    weights = initial_weights(resolve_model(card.model, shape, card.outputs), seed=0)
    return bytes(
        Arrays({name: array.astype(np.float32) for name, array in weights.items()}).encode(
            {MODEL_CARD_KEY: msgspec.json.encode(card).decode()}
        )
    )


@contextmanager
def reference_process(name: str, *arguments: str) -> Iterator[str]:
    """Run a baseline, the module `name` of this package, in its own process.

    Yield the first line that it prints, which is a server's URL or a process id.
    """
    command = [sys.executable, "-m", f"bench.serving.{name}", *arguments]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield process.stdout.readline().strip()
