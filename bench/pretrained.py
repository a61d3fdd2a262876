"""Measures federated training of a classification head on a frozen, pretrained DINOv2 model.

    python -m bench.pretrained FOLDER

Three live nodes train on CIFAR-10 images, stored as JPEGs of various sizes. The baseline is a logistic regression on
the features of all nodes together. The result has both accuracies, and the bytes and times of the rounds.

FOLDER holds CIFAR-10 as *train*.npz and *test*.npz. The model is downloaded.
"""

from __future__ import annotations

import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

import numpy as np
import psutil
from PIL import Image
from sklearn.linear_model import LogisticRegressionCV

from fog_common.wire.api.states import ENDED_STATES, FINISHED
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import brief_status
from foglearn.jobs import Job
from foglearn.submission import submit

SIZES: Final = ((32, 32), (96, 72), (240, 320), (640, 480), (300, 300))
JOB: Final = {
    "name": "cifar",
    "method": {"name": "fedavg"},
    "model": {"name": "pretrained", "source": "facebook/dinov2-small"},
    "data": {"name": "jpegs", "partition": {"kind": "dirichlet", "alpha": 0.5}},
    "train": {"rounds": 30, "local_epochs": 1},
}


def write_jpegs(source: Path, folder: Path) -> None:
    for part, count in (("train", 1500), ("test", 500)):
        arrays = np.load(next(source.glob(f"*{part}*.npz")))
        for index, (pixels, label) in enumerate(zip(arrays["x"][:count], arrays["y"], strict=False)):
            class_folder = folder / part / str(label)
            class_folder.mkdir(parents=True, exist_ok=True)
            image = Image.fromarray(pixels.transpose(1, 2, 0)).resize(SIZES[index % len(SIZES)])
            image.save(class_folder / f"{index}.jpg", quality=90)


def measure(source: Path, folder: Path) -> dict[str, float]:
    write_jpegs(source, folder / "jpegs")
    paths = {"jpegs": str(folder / "jpegs")}
    with LocalFleet(folder / "fleet", 3, agent_options={"datasets": paths}) as fleet, fleet.client(60.0) as client:
        fleet.wait_for_nodes(client, 4)
        job = Job(client, submit(client, JOB, log=print).job, False)
        cpu_s_by_pid = {}
        preparing_s = 0.0
        while (status := brief_status(client, job.name)).state not in ENDED_STATES:
            for pid in (pid for node in fleet.tiers_and_sites() for pid in fleet.workers_of(node)):
                with suppress(psutil.Error):
                    cpu_s_by_pid[pid] = sum(psutil.Process(pid).cpu_times()[:2])
            if status.state == "preparing":
                preparing_s = sum(cpu_s_by_pid.values())
            client.process_next_event(client.now() + 0.5)
        assert status.state == FINISHED, status.line
        status = job.status()
        history = job.history()

    def features(node: str, slot: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the features and labels of a slot (one node's numbered part of the training data).

        The server has the slot -1, which gives the test data.
        """
        feature_cache = folder / "fleet" / node / "features.sqlite"
        rows = TorchBackend(job_from(status.spec), {}, 3, paths, feature_cache=feature_cache).rows
        x, y = (rows.train(slot) if slot >= 0 else rows.test()).take(slice(None))
        return x.numpy(), y.numpy()

    features_by_slot = {task.slot: features(task.node, task.slot) for task in status.tasks}
    test = features_by_slot.pop(-1)
    train_x, train_y = map(np.concatenate, zip(*features_by_slot.values(), strict=True))
    baseline = LogisticRegressionCV(max_iter=2000).fit(train_x, train_y)
    round_seconds = np.diff([record["wall_s"] for record in history], prepend=0).tolist()
    return {
        "accuracy": status.metrics["accuracy"],
        "central_accuracy": baseline.score(*test),
        "round_bytes": (history[-1]["bytes"] - history[0]["bytes"]) / (len(history) - 1),
        "all_rounds_cpu_s": sum(cpu_s_by_pid.values()) - preparing_s,
        "first_round_s": round_seconds[0],
        "longest_later_round_s": max(round_seconds[1:]),
    }


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        sys.stdout.write(f"{measure(Path(sys.argv[1]), Path(scratch))}\n")
