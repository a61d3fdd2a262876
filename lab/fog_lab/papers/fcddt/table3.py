"""Reproduces Table 3 of Qian and Barzegaran 2021, "A Decomposed Deep Training Solution for Fog Computing Platforms":
accuracy on CIFAR-10.

The table has a column for each way to train a model: centrally in the cloud (CC), by federated learning (FL), and by
the paper's method of split learning (FCDDT). LeNet-5 runs on the CPU, and the row of VGG-16 comes from `vgg16`.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, find_cifar
from fog_lab.papers.fcddt import vgg16
from fog_lab.papers.fcddt.table2 import CURVE_POINTS, compare_methods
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
    "VGG16": vgg16.PAPER,
}
STEPS, QUICK_STEPS = 1000, 200


def run(settings: ExperimentSettings, steps: int | None = None) -> ExperimentOutcome:
    dataset_name = find_cifar(settings)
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
    vgg = vgg16.vgg_setup(dataset_name, settings.quick, vgg16.has_gpu())
    vgg16.report_vgg(outcome, settings, replace(vgg, steps=steps or vgg.steps), image_count, byte_table)
    byte_table.report(outcome)
    return outcome
