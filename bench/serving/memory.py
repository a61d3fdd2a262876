"""Compares the estimated memory for serving a model with the peak memory of a real worker that serves it.

    python -m bench.serving.memory [FILE.onnx …]

Without files, it measures all built-in models. Each is served on a new local fleet, and gets first a small batch and
then the largest allowed one. A row is one example of a batch.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from bench.lazy_data import make_jpeg
from bench.serving.served import memory_mb, untrained_model_file
from fog_common.wire.serving.deployment import DEFAULT_MAX_BATCH, Export
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES
from fog_learning.models import MODELS
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.messages import InferTensor, pack_bytes
from foglearn.client import Client
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.inference import InferenceClient
from foglearn.job_polling import wait_until_serving
from foglearn.registry import Registry, push_model
from foglearn.submission import serving_job, submit


@contextmanager
def serving(source: Path | bytes, **keys: Any) -> Iterator[tuple[Client, Export, int, str]]:
    """Serve a model file under the name `model` on a new fleet. `keys` are added to the job's `method` section.

    Yield a client, the description of the model's ONNX export, and the worker's process id and URL.
    """
    with tempfile.TemporaryDirectory() as folder, LocalFleet(Path(folder), 1) as fleet, fleet.client(60.0) as client:
        fleet.wait_for_nodes(client, 2)
        push_model(client, "model", source)
        job = submit(client, serving_job("model") | {"method": {"name": "serve", **keys}}).job
        serving_status = wait_until_serving(client, job, lambda text: None, 300.0).serving
        assert serving_status is not None
        yield (
            client,
            Registry(client).show("model").exports["float32"],
            fleet.workers_of("agent-1")[0],
            serving_status.nodes[0].url,
        )


def estimates_and_peaks(source: Path | bytes) -> dict[int, tuple[float, float]]:
    """Return the estimate and the measured peak in MB, for each batch size.

    Each size runs twice, with JPEGs if the model takes images.
    """
    with serving(source, deadline_s=600, queue_mb=32) as (client, export, pid, _):
        model = InferenceClient(client, "model")
        spec = export.signature.inputs[0]
        results = {}
        for rows in (4, 4, DEFAULT_MAX_BATCH, DEFAULT_MAX_BATCH):
            photos = InferTensor(spec.name, "BYTES", (rows,), pack_bytes([make_jpeg(640, 480)] * rows))
            if export.signature.accepted_image:
                tensor = photos
            else:
                tensor = array_tensor(spec, np.ones(spec.concrete_shape(rows, 1), np.float32))
            model.infer([tensor], deadline_s=600)
            results[rows] = (SERVING_WORKER_BYTES + export.session_bytes(rows)) / 1e6, memory_mb(pid)["value"]
    return results


if __name__ == "__main__":
    for name in sys.argv[1:] or MODELS:
        model_file = untrained_model_file(name, MODELS[name].example_shape) if name in MODELS else Path(name)
        columns = [
            f" | {rows} rows: {estimate:.0f} / {peak:.0f} MB = {estimate / peak:.2f}"
            for rows, (estimate, peak) in estimates_and_peaks(model_file).items()
        ]
        sys.stdout.write(name + "".join(columns) + "\n")
