"""Reproduces the row of VGG-16 in Table 3 of Qian and Barzegaran 2021, and checks that its training is exact.

The model trains on a GPU if there is one. Otherwise it takes as many steps as fit into an hour of one core, which is
enough to compare the methods but far too few for the paper's accuracy.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import numpy as np

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, find_cifar
from fog_lab.papers.fcddt.table2 import CURVE_POINTS, compare_methods
from fog_lab.papers.fcddt.training import (
    COMMON_ASSUMPTIONS,
    SIMULATION_NOTES,
    Column,
    TrafficTable,
    TrainingSetup,
    count_training_rows,
)
from fog_learning.data import Dataset
from fog_learning.data.loading import load_dataset

PAPER: Final[dict[Column, float]] = {"CC": 0.93, "FL": 0.92, "FCDDT": 0.885}
GPU_STEPS, GPU_QUICK_STEPS = 3000, 200
CPU_STEPS, CPU_QUICK_STEPS = 350, 10
CPU_QUICK_TEST_IMAGES = 500


def run(settings: ExperimentSettings) -> ExperimentOutcome:
    dataset_name = find_cifar(settings)
    image_count = count_training_rows(dataset_name, settings)
    vgg = vgg_setup(dataset_name, settings.quick, has_gpu())
    outcome = ExperimentOutcome(assumptions=list(COMMON_ASSUMPTIONS), simulated=list(SIMULATION_NOTES))
    outcome.setting = {"data": dataset_name, "training images": image_count, "momentum": vgg.momentum}
    byte_table = TrafficTable("model", "method")
    report_vgg(outcome, settings, vgg, image_count, byte_table)
    byte_table.report(outcome)
    return outcome


def vgg_setup(data: str, quick: bool = False, on_gpu: bool = False) -> TrainingSetup:
    """Return how VGG-16 is trained. The nodes run its first two convolutions and their pooling."""
    setup = partial(TrainingSetup, data=data, model={"name": "vgg16"}, momentum=0.9, cut=2)
    if on_gpu:
        steps = GPU_QUICK_STEPS if quick else GPU_STEPS
        return setup(steps=steps, batch=32, lr=0.02, device="cuda", evaluations=CURVE_POINTS)
    # An evaluation on 5 000 images costs as much as 50 steps, so there is only one. There are only two nodes, because
    # FL moves each node's 61 MB twice in a step, which takes longer than computing its batch.
    return setup(
        steps=CPU_QUICK_STEPS if quick else CPU_STEPS,
        nodes=2,
        batch=16,
        lr=0.001,
        test_limit=CPU_QUICK_TEST_IMAGES if quick else None,
    )


def report_vgg(
    outcome: ExperimentOutcome,
    settings: ExperimentSettings,
    vgg: TrainingSetup,
    image_count: int,
    byte_table: TrafficTable,
) -> None:
    """Add VGG-16's accuracy, bytes and exactness to the outcome."""
    from fog_lab.papers.fcddt.exactness import report_exactness

    seeds = settings.seed_range(full=3) if vgg.device == "cuda" else settings.seed_range(full=1, quick=1)
    outcome.setting["VGG16"] = (
        f"on {vgg.device}: {vgg.steps} steps, {vgg.nodes} nodes, batch of one node {vgg.batch}, learning rate {vgg.lr}, "
        f"cut after block {vgg.cut}, seeds {list(seeds)}"
        + (f", {vgg.test_limit} test images" if vgg.test_limit else "")
    )
    outcome.assumptions.append(
        f"VGG16 trains for {vgg.steps * vgg.nodes * vgg.batch / image_count:.2g} epochs, without augmentation. "
        "It has GroupNorm, and linear layers of 512 units. The paper describes neither its variant nor its training."
    )
    compare_methods(outcome, settings, "VGG16", vgg, PAPER, seeds, image_count, byte_table)
    worst = min(row.ours or 0.0 for row in outcome.rows if row.row == "VGG16")
    rules = trivial_accuracies(load_dataset(vgg.data, {}, settings.env))
    evidence = ", ".join(f"{name} {accuracy:.4f}" for name, accuracy in {"worst method": worst, **rules}.items())
    outcome.add_verdict("VGG16: every method beats the trivial rules", worst > max(rules.values()), evidence)
    report_exactness(outcome, settings, "VGG16", vgg)


def trivial_accuracies(data: Dataset) -> dict[str, float]:
    """Return the test accuracy of two rules that need no training steps."""
    train_x, test_x = (x.reshape(len(x), -1) for x in (data.train_x, data.test_x))
    labels, counts = np.unique(data.train_y, return_counts=True)
    means = np.stack([train_x[data.train_y == label].mean(axis=0) for label in labels])
    # The squared distance to each mean, less the image's own squared norm, which is the same for all of them.
    distances = (means**2).sum(axis=1) - 2 * (test_x @ means.T)
    return {
        "commonest class": float(np.mean(data.test_y == labels[counts.argmax()])),
        "nearest mean image": float(np.mean(data.test_y == labels[distances.argmin(axis=1)])),
    }


def has_gpu() -> bool:
    import torch

    return bool(torch.cuda.is_available())
