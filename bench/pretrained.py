"""Measures classifiers of photos on a frozen, pretrained DINOv2 model: a head that trains in steps, and `ridge`.

    python -m bench.pretrained FOLDER [--photos 1500]

Three live nodes train on CIFAR-10 images, stored as JPEGs of various sizes. Each model gets a new fleet, so that no
features are cached. Its line has the accuracy, the CPU time of all workers, and the peak memory of the largest one.
`ridge` should be within one point of the head, in no more CPU time, and in at most 350 MB.

The head's line also has the bytes and times of its rounds, and the accuracy of a logistic regression on the features
of all nodes together.

FOLDER holds CIFAR-10 as *train*.npz and *test*.npz. The model is downloaded.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import numpy as np
import psutil
from PIL import Image
from sklearn.linear_model import LogisticRegressionCV

from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.states import ENDED_STATES, FINISHED
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import brief_status
from foglearn.jobs import Job
from foglearn.submission import submit

SIZES: Final = ((32, 32), (96, 72), (240, 320), (640, 480), (300, 300))
SOURCE: Final = "facebook/dinov2-small"
JOB: Final = {
    "name": "cifar",
    "method": {"name": "fedavg"},
    "data": {"name": "jpegs", "partition": {"kind": "dirichlet", "alpha": 0.5}},
}
JOBS: Final[dict[str, dict[str, Any]]] = {
    "head": {**JOB, "model": {"name": "pretrained", "source": SOURCE}, "train": {"rounds": 30, "local_epochs": 1}},
    "ridge": {**JOB, "model": {"name": "ridge", "source": SOURCE}},
    "ridge-int8": {**JOB, "model": {"name": "ridge", "source": SOURCE, "precision": "int8"}},
}
POLL_S: Final = 0.2


def write_jpegs(source: Path, folder: Path, train_count: int) -> None:
    for part, count in (("train", train_count), ("test", train_count // 3)):
        arrays = np.load(next(source.glob(f"*{part}*.npz")))
        for index, (pixels, label) in enumerate(zip(arrays["x"][:count], arrays["y"], strict=False)):
            class_folder = folder / part / str(label)
            class_folder.mkdir(parents=True, exist_ok=True)
            image = Image.fromarray(pixels.transpose(1, 2, 0)).resize(SIZES[index % len(SIZES)])
            image.save(class_folder / f"{index}.jpg", quality=90)


def peak_memory_mb(pid: int) -> float:
    peak = re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(peak[1]) * 1024 / 1e6 if peak else 0.0


def measure(spec: dict[str, Any], paths: dict[str, str], folder: Path) -> dict[str, float]:
    """Run the job on a new fleet in `folder`."""
    with LocalFleet(folder, 3, agent_options={"datasets": paths}) as fleet, fleet.client(60.0) as client:
        fleet.wait_for_nodes(client, 4)
        job = Job(client, submit(client, spec, log=print).job, False)
        cpu_s_by_pid = {}
        preparing_s = peak_mb = 0.0
        while (status := brief_status(client, job.name)).state not in ENDED_STATES:
            for pid in (pid for node in fleet.tiers_and_sites() for pid in fleet.workers_of(node)):
                with suppress(psutil.Error, OSError):
                    cpu_s_by_pid[pid] = sum(psutil.Process(pid).cpu_times()[:2])
                    peak_mb = max(peak_mb, peak_memory_mb(pid))
            if status.state == "preparing":
                preparing_s = sum(cpu_s_by_pid.values())
            client.process_next_event(client.now() + POLL_S)
        assert status.state == FINISHED, status.line
        status = job.status()
        history = job.history()
    metrics = {
        "accuracy": status.metrics["accuracy"],
        "workers_cpu_s": sum(cpu_s_by_pid.values()),
        "all_rounds_cpu_s": sum(cpu_s_by_pid.values()) - preparing_s,
        "peak_mb": peak_mb,
        "base_mb": status.spec["model"]["base"]["file"]["size_bytes"] / 1e6,
    }
    if spec["model"]["name"] != "pretrained":
        return metrics
    round_seconds = np.diff([record["wall_s"] for record in history], prepend=0).tolist()
    return metrics | {
        "central_accuracy": central_accuracy(status, paths, folder),
        "round_bytes": (history[-1]["bytes"] - history[0]["bytes"]) / (len(history) - 1),
        "first_round_s": round_seconds[0],
        "longest_later_round_s": max(round_seconds[1:]),
    }


def central_accuracy(status: JobStatus, paths: dict[str, str], folder: Path) -> float:
    """Return the accuracy of a logistic regression on the features that the nodes of a trained head have cached."""

    def features(node: str, slot: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the features and labels of a slot (one node's numbered part of the training data).

        The server has the slot -1, which gives the test data.
        """
        feature_cache = folder / node / "features.sqlite"
        rows = TorchBackend(job_from(status.spec), {}, 3, paths, feature_cache=feature_cache).rows
        x, y = (rows.train(slot) if slot >= 0 else rows.test()).take(slice(None))
        return x.numpy(), y.numpy()

    features_by_slot = {task.slot: features(task.node, task.slot) for task in status.tasks}
    test = features_by_slot.pop(-1)
    train_x, train_y = map(np.concatenate, zip(*features_by_slot.values(), strict=True))
    return float(LogisticRegressionCV(max_iter=2000).fit(train_x, train_y).score(*test))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--photos", type=int, default=1500, help="training photos; a third as many are for the test")
    parser.add_argument("--models", nargs="+", choices=JOBS, default=list(JOBS))
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        jpegs = Path(scratch, "jpegs")
        write_jpegs(options.folder, jpegs, options.photos)
        for name in options.models:
            metrics = measure(JOBS[name], {"jpegs": str(jpegs)}, Path(scratch, name))
            sys.stdout.write(f"{name}: {metrics}\n")


if __name__ == "__main__":
    main()
