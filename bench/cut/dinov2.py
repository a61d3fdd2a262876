"""Fine-tunes DINOv2 with LoRA on CIFAR-10, with its first layers frozen in ONNX Runtime on the board.

The memory is measured at the model's own 224 pixels. The accuracy is measured at 84, which takes a seventh of the time,
beside the uncut network in plain torch with the same batches and the same trained weights.
"""

from __future__ import annotations

import os
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np
import torch

from bench.cut.fleet import board_and_server, measure_peaks
from fog_learning.data.loading import load_dataset
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from foglearn.pretrained import with_pretrained_base

FRONT_BLOCKS: Final = 4
"""The embeddings, and three of the twelve layers."""
TRAIN_PHOTOS, TEST_PHOTOS = 1000, 1000
LR: Final = 0.001


def job(size: int, steps: int, rounds: int, evaluation: str) -> dict[str, Any]:
    return {
        "name": f"dinov2-{size}",
        "method": {"name": "fcddt", "cut": FRONT_BLOCKS, "backward": "frozen_front", "round_steps": steps},
        "model": {"name": "pretrained", "source": "facebook/dinov2-small", "train": "lora", "classes": 10},
        "data": {"name": "photos", "image": {"size": size, "fit": "stretch"}},
        "nodes": {"select": {"names": ["agent-1"]}},
        "train": {"rounds": rounds, "batch_size": 16, "optimizer": "adam", "lr": LR},
        "evaluation": {"where": evaluation},
    }


def measure() -> dict[str, dict[str, float]]:
    cifar = load_dataset("cifar10-subset", {}, os.environ)
    with TemporaryDirectory(prefix="foglearn-bench-") as folder:
        np.savez(Path(folder, "train.npz"), x=cifar.train_x[:TRAIN_PHOTOS], y=cifar.train_y[:TRAIN_PHOTOS])
        np.savez(Path(folder, "test.npz"), x=cifar.test_x[:TEST_PHOTOS], y=cifar.test_y[:TEST_PHOTOS])
        paths, training = {"photos": folder}, job(84, steps=60, rounds=1, evaluation="central")
        with board_and_server(paths) as fleet:
            peaks = measure_peaks(fleet, job(224, steps=2, rounds=2, evaluation="none"))
            cut_accuracy = measure_peaks(fleet, training).metrics["accuracy"]
        uncut_accuracy = _uncut_accuracy(training, paths)
    commonest = np.bincount(cifar.test_y[:TEST_PHOTOS]).max() / TEST_PHOTOS
    return {
        "cut_pretrained_front_mb": {"value": peaks.measured_mb["front"]},
        "cut_pretrained_plan_error": {"value": peaks.plan_error, **peaks.figures("dinov2")},
        "cut_pretrained_accuracy_gap": {
            "value": 100 * abs(cut_accuracy - uncut_accuracy),
            "cut": cut_accuracy,
            "uncut": uncut_accuracy,
            "commonest_class": float(commonest),
        },
    }


def _uncut_accuracy(spec: dict[str, Any], paths: dict[str, str]) -> float:
    backend = TorchBackend(job_from(with_pretrained_base(spec)), {"front-0": 0}, 1, paths, device="cpu", evaluates=True)
    network = backend.models.build_module()
    for name in backend.models.changing_names(0, FRONT_BLOCKS):
        network.get_parameter(name).requires_grad_(False)
    optimiser = torch.optim.Adam([weight for weight in network.parameters() if weight.requires_grad], lr=LR)
    for step in range(spec["method"]["round_steps"]):
        x, y = backend.batches.batch_at(0, step)
        optimiser.zero_grad()
        torch.nn.functional.cross_entropy(network(x), y).backward()
        optimiser.step()
    rows = backend.rows.test()
    with torch.no_grad():
        batches = (rows.take(slice(start, start + 50)) for start in range(0, len(rows), 50))
        return sum(int((network.eval()(x).argmax(1) == y).sum()) for x, y in batches) / len(rows)
