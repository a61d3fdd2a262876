"""Reproduces Table 3 of Qian and Barzegaran 2021, "A Decomposed Deep Training Solution for Fog Computing Platforms":
accuracy on CIFAR-10.

The table has a column for each way to train a model: centrally in the cloud (CC), by federated learning (FL), and by
the paper's method of split learning (FCDDT). LeNet-5 runs on the CPU. VGG-16 runs only if there is a GPU.
"""

from __future__ import annotations

from typing import Final

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, TableRow, find_dataset
from fog_lab.papers.fcddt.table2 import COLUMNS, CURVE_POINTS, compare_methods
from fog_lab.papers.fcddt.training import (
    COMMON_ASSUMPTIONS,
    SIMULATION_NOTES,
    Column,
    TrafficTable,
    TrainingSetup,
    count_training_rows,
)

PAPER: Final[dict[str, dict[Column, float]]] = {
    "LeNet5": {"CC": 0.445, "FL": 0.45, "FCDDT": 0.45},
    "VGG16": {"CC": 0.93, "FL": 0.92, "FCDDT": 0.885},
}
STEPS, QUICK_STEPS = 1000, 200
VGG_STEPS = 3000
NEEDS_GPU = "not run: needs a GPU"


def run(settings: ExperimentSettings, steps: int | None = None) -> ExperimentOutcome:
    """Run the experiment. Tests override `steps`."""
    dataset_name = find_dataset(("cifar10", "cifar10-subset"), settings.env)
    image_count = count_training_rows(dataset_name, settings)
    seeds = settings.seed_range(full=3)
    step_count = steps or (QUICK_STEPS if settings.quick else STEPS)
    lenet = TrainingSetup(
        data=dataset_name,
        model={"name": "lenet5"},
        steps=step_count,
        batch=50,
        lr=0.05,
        momentum=0.9,
        evaluations=CURVE_POINTS,
    )
    outcome = ExperimentOutcome(assumptions=list(COMMON_ASSUMPTIONS), simulated=list(SIMULATION_NOTES))
    outcome.setting = {
        "data": dataset_name,
        "training images": image_count,
        "nodes": lenet.nodes,
        "batch of one node": lenet.batch,
        "learning rate": lenet.lr,
        "momentum": lenet.momentum,
        "steps": lenet.steps,
        "cut": "after the first block",
        "seeds": list(seeds),
    }
    outcome.assumptions.append(
        "In FL, a node's optimiser is reset each round, so the server applies the momentum instead, "
        "to the average of the nodes' weight changes (`server_optimizer: momentum`)."
    )
    if image_count < 50_000:
        outcome.assumptions.append(
            f"{image_count:,} training images, the paper has 50,000: accuracies are lower for all columns."
        )
    # The traffic is per training step.
    byte_table = TrafficTable("model", "method")
    # Train with all three methods, which adds their results to `outcome` and `byte_table`.
    compare_methods(outcome, settings, "LeNet5", lenet, PAPER["LeNet5"], seeds, image_count, byte_table)
    if not has_gpu():
        outcome.rows += [
            TableRow(row="VGG16", column=column, paper=PAPER["VGG16"][column], unit="accuracy", note=NEEDS_GPU)
            for column in COLUMNS
        ]
        outcome.findings.append(f"VGG16 {NEEDS_GPU} (13 convolutions; a step takes seconds on a CPU).")
    else:
        vgg = TrainingSetup(
            data=dataset_name,
            model={"name": "vgg16"},
            steps=QUICK_STEPS if settings.quick else VGG_STEPS,
            batch=32,
            lr=0.02,
            momentum=0.9,
            cut=2,  # the nodes run the first two blocks of layers
            device="cuda",
            evaluations=CURVE_POINTS,
        )
        compare_methods(outcome, settings, "VGG16", vgg, PAPER["VGG16"], seeds, image_count, byte_table)
    outcome.tables.append(byte_table.table())
    outcome.findings.append(byte_table.finding())
    return outcome


def has_gpu() -> bool:
    import torch

    return bool(torch.cuda.is_available())
