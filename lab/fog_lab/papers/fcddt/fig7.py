"""Reproduces Fig. 7 of Qian and Barzegaran 2021, "A Decomposed Deep Training Solution for Fog Computing Platforms":
accuracy by batch size.

The paper's method, FCDDT, is split learning: the nodes run the first layers, and the cloud the rest. B is the batch
size of one node. The paper shows VGG-16 on CIFAR-10, and gives no numbers in its text.
"""

from __future__ import annotations

from functools import partial
from statistics import fmean

import msgspec

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, Plot, PlotLine, find_cifar, mean_row
from fog_lab.papers.fcddt.training import (
    COMMON_ASSUMPTIONS,
    SIMULATION_NOTES,
    TrafficTable,
    TrainingSetup,
    bytes_per_step,
    count_training_rows,
)

BATCHES = (10, 25, 50, 100, 200, 400)
QUICK_BATCHES = (10, 50, 200)
QUICK_STEPS, STEPS = 120, 600


def run(
    settings: ExperimentSettings, setup: TrainingSetup | None = None, batches: tuple[int, ...] | None = None
) -> ExperimentOutcome:
    batch_sizes = batches or (QUICK_BATCHES if settings.quick else BATCHES)
    seeds = settings.seed_range(full=3, quick=1)
    steps = QUICK_STEPS if settings.quick else STEPS
    base_setup = setup or TrainingSetup(
        data=find_cifar(settings),
        model={"name": "lenet5"},
        steps=steps,
        lr=0.05,
        momentum=0.9,
    )
    outcome = ExperimentOutcome(
        setting=base_setup.setting(seeds),
        assumptions=[
            *COMMON_ASSUMPTIONS[:1],  # only the one about the settings that the paper does not give
            (
                "The paper's figure is VGG-16 on CIFAR-10 on a GPU; here the model is LeNet-5, which a CPU can do. "
                "B is the batch of one node."
            ),
            "All batch sizes take the same number of steps: a larger batch sees more images.",
        ],
        simulated=list(SIMULATION_NOTES),
    )
    points = []
    # A table of the measured and the predicted traffic per training step, with a row for each batch size.
    byte_table = TrafficTable("batch")
    row_count = count_training_rows(base_setup.data, settings)
    setups = {batch: msgspec.structs.replace(base_setup, batch=batch) for batch in batch_sizes}
    runs = settings.run_per_seed(
        {f"B={batch}": partial(batch_setup.run, "FCDDT") for batch, batch_setup in setups.items()}, seeds
    )
    for (batch, batch_setup), seed_runs in zip(setups.items(), runs.values(), strict=True):
        accuracies = [result.accuracy() for result in seed_runs]
        step_bytes = bytes_per_step(batch_setup, "FCDDT", seed_runs[-1], row_count)
        byte_table.add(f"B={batch}", step_bytes=step_bytes)
        points.append((float(batch), fmean(accuracies)))
        outcome.rows.append(
            mean_row(f"B={batch}", "FCDDT", accuracies, "accuracy", extra_json={"batch": batch, **step_bytes.as_json()})
        )
    outcome.plots = [
        Plot(
            name="batch",
            title="Accuracy by batch size",
            x="batch of one node",
            y="accuracy",
            lines=[PlotLine("FCDDT", points)],
            log_x=True,
        )
    ]
    best_batch, best_accuracy = max(points, key=lambda point: point[1])
    smallest_batch, smallest_accuracy = points[0]
    effect = "better, until it no longer matters" if best_batch > smallest_batch else "no better here"
    outcome.findings.append(
        f"Best at B={best_batch:g} ({best_accuracy:.3f}), smallest batch {smallest_accuracy:.3f}: "
        f"with the same number of steps a larger batch is {effect}."
    )
    byte_table.report(outcome)
    return outcome
