"""Measures how much more memory a trainer needs for a large data set than for a small one of the same kind.

    python -m bench.lazy_data

Trainers should read large data sets on demand. This trains on a folder of photos and on a NumPy file, each on a fleet
of real processes, and samples the trainer's anonymous memory, which excludes mapped files. It writes 5 GB into the
temporary folder.
"""

from __future__ import annotations

import io
import os
import re
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from fog_common.wire.api.states import ENDED_STATES, FINISHED
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import brief_status
from foglearn.submission import submit


def make_jpeg(width: int, height: int) -> bytes:
    """Return a JPEG with about as many bytes per pixel as a camera's."""
    grain = np.random.default_rng(0).integers(64, 192, (height // 4, width // 4, 3), np.uint8)
    file = io.BytesIO()
    Image.fromarray(grain).resize((width, height)).save(file, "JPEG", quality=80)
    return file.getvalue()


def write_photos(folder: Path, count: int, width: int, height: int) -> None:
    """Write two classes, landscape and portrait. The photos of a class are hard links to one file."""
    for label, size in enumerate(((width, height), (height, width))):
        class_folder = folder / str(label)
        class_folder.mkdir(parents=True)
        first = class_folder / "first.jpg"
        first.write_bytes(make_jpeg(*size))
        for index in range(1, count // 2):
            os.link(first, class_folder / f"{index}.jpg")


def write_array(folder: Path, rows: int) -> None:
    folder.mkdir()
    np.savez(
        folder / "rows.npz",
        x=np.broadcast_to(np.arange(rows, dtype=np.float32)[:, None], (rows, 2500)),
        y=np.arange(rows) % 2,
    )


def peak_mb(folder: Path, model: dict[str, Any]) -> float:
    """Train on the data set in `folder`, and return the peak of the trainer's RssAnon in MB, sampled every 5 ms."""
    data = {"name": "set", "local": True}
    job = {
        "name": "large",
        "method": {"name": "fedavg"},
        "model": model | {"classes": 2},
        "data": data,
        "train": {"rounds": 2, "lr": 0.001},
    }
    options = {"datasets": {"set": str(folder)}}
    with LocalFleet(folder.with_suffix(".fleet"), 1, agent_options=options) as fleet, fleet.client() as client:
        fleet.wait_for_nodes(client, 2)
        name = submit(client, job | {"evaluation": {"where": "federated"}}).job
        peak_kib = 0
        while (status := brief_status(client, name)).state not in ENDED_STATES:
            # Take 40 samples between status requests. Without a worker, pid 0 only makes the loop wait.
            for pid in (fleet.workers_of("agent-1") or [0]) * 40:
                with suppress(OSError, IndexError):
                    process_status = Path(f"/proc/{pid}/status").read_text()
                    peak_kib = max(peak_kib, int(re.findall(r"RssAnon:\s+(\d+)", process_status)[0]))
                time.sleep(0.005)
    assert status.state == FINISHED, status.line
    return peak_kib * 1024 / 1e6


def main() -> None:
    with tempfile.TemporaryDirectory() as scratch:
        small_photos, photos, small_array, array = (Path(scratch, name) for name in ("few", "photos", "small", "array"))
        write_photos(small_photos, 64, 320, 240)
        write_photos(photos, 1000, 4000, 3000)
        write_array(small_array, 200)
        write_array(array, 500_000)
        for title, folders, model in (
            ("1 000 photos of 12 MP", (small_photos, photos), {"name": "cnn", "input_shape": [3, 224, 224]}),
            ("an array of 5 GB", (small_array, array), {"name": "mlp", "input_shape": [2500]}),
        ):
            small_mb, large_mb = (peak_mb(folder, model) for folder in folders)
            sys.stdout.write(
                f"{title}: {large_mb:.0f} MB against {small_mb:.0f} MB, so {large_mb - small_mb:.0f} MB more\n"
            )


if __name__ == "__main__":
    main()
