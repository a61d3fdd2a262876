"""Measures the CPU time that a real serving worker needs for a JPEG that is posted to it.

    python -m bench.serving.jpeg FILE.onnx

The baseline ("bare") decodes the same JPEG with Pillow and runs an onnxruntime session in this process. For a small and
a large photo, the output has both times, and the median and range of their ratio. The file must be a model that takes
images, as `fogctl model pull --onnx` writes it.
"""

from __future__ import annotations

import io
import sys
import time
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

import numpy as np
import psutil
from PIL import Image, ImageOps

from bench.lazy_data import make_jpeg
from bench.serving.memory import serving
from fog_learning.serving.inference.onnx_sessions import runtime_session

REPEATS, REQUESTS = 9, 8


def main(file: Path) -> None:
    session = runtime_session(file.read_bytes())
    with serving(file) as (_, export, pid, url):
        assert export.signature.image, "the model takes no images"
        size = export.signature.image.size[::-1]
        worker = psutil.Process(pid)
        connection = HTTPConnection(url.removeprefix("http://"))

        def run_bare(content: bytes) -> None:
            image = Image.open(io.BytesIO(content))
            image.draft("RGB", (2 * size[0], 2 * size[1]))
            session.run(None, {"input": np.asarray(ImageOps.fit(image, size), np.float32).transpose(2, 0, 1)[None]})

        def measure_pair(content: bytes) -> tuple[float, float]:
            """Return the CPU seconds per image of the worker and of the baseline."""
            cpu_before = sum(worker.cpu_times()[:2])
            bare_s = 0.0
            for _ in range(REQUESTS):
                connection.request("POST", "/v2/models/model/infer", content)
                assert b"outputs" in connection.getresponse().read()
                bare_s -= time.thread_time()
                run_bare(content)
                bare_s += time.thread_time()
            return (sum(worker.cpu_times()[:2]) - cpu_before) / REQUESTS, bare_s / REQUESTS

        for dimensions in ((640, 480), (4000, 3000)):
            content = make_jpeg(*dimensions)
            pairs = [measure_pair(content) for _ in range(REPEATS)]
            ratios = sorted(served / bare for served, bare in pairs)
            served_s, bare_s = map(median, zip(*pairs, strict=True))
            times = f"{1000 * served_s:.0f} against {1000 * bare_s:.0f} ms"
            sys.stdout.write(
                f"{dimensions}, {len(content) / 1e6:.2f} MB: "
                f"{times}, {median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})\n"
            )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
