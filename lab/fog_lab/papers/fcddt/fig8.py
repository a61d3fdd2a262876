"""Reproduces Fig. 8 of Qian and Barzegaran 2021, "A Decomposed Deep Training Solution for Fog Computing Platforms":
accuracy by straggler rate and batch size.

The number of nodes is p = 20, because the paper's "even with four FNs" (fog nodes) fits 20 nodes at a straggler rate of
0.8.
"""

from __future__ import annotations

from functools import partial
from statistics import fmean
from typing import Final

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

NODES: Final = 20
STRAGGLER_RATES: Final = (0.0, 0.2, 0.4, 0.6, 0.8)
BATCHES: Final = (100, 200, 500, 1000)
"""The batch sizes of all nodes together. Each node takes 5 to 50 images."""


def run(
    settings: ExperimentSettings,
    setup: TrainingSetup | None = None,
    batches: tuple[int, ...] = BATCHES,
    rates: tuple[float, ...] | None = None,
) -> ExperimentOutcome:
    straggler_rates = rates or ((0.0, 0.4, 0.8) if settings.quick else STRAGGLER_RATES)
    seeds = settings.seed_range(full=3, quick=1)
    base = setup or TrainingSetup(
        data=find_cifar(settings),
        model={"name": "lenet5"},
        nodes=NODES,
        steps=100 if settings.quick else 400,
        lr=0.05,
        momentum=0.9,
        spread=0.5,  # the nodes' speeds are multiplied by random factors within 1 ± spread
        redraw_s=0.005,  # the time after which these factors are drawn again
    )
    outcome = ExperimentOutcome(
        setting=base.setting(seeds, "p"),  # the report's list of parameters, with the number of nodes as "p"
        assumptions=[
            *COMMON_ASSUMPTIONS[:1],
            f'p = {base.nodes}: not given in the paper; "even with four FNs" at rate 0.8 fits 20. '
            "At straggler rate a, the cloud continues with the first ceil((1 - a) p) nodes that answer.",
            "The batch is that of all nodes together (each node takes batch / p images): "
            "1,000 from each of 20 nodes would be the whole training set in three steps.",
            "The paper's figure is VGG-16 on CIFAR-10 on a GPU; here the model is LeNet-5, which a CPU can do.",
            (
                f"The slow nodes change: the nodes' speeds are drawn again every {1000 * base.redraw_s:g} ms of "
                f"virtual time, from 1 ± {base.spread:g}."
            ),
            "All points take the same number of steps.",
            "The formula for the bytes assumes that all p nodes get the weights and send activations. "
            "Those of the last floor(a p) nodes are discarded; only the other nodes get an answer and send gradients.",
        ],
        simulated=[*SIMULATION_NOTES, "Simulated speeds and links decide which nodes answer first in a step."],
    )
    accuracy: dict[tuple[int, float], float] = {}
    # Compares the measured bytes per step with a formula. The arguments are the headings of its first columns.
    byte_table = TrafficTable("batch", "straggler rate")
    row_count = count_training_rows(base.data, settings)
    setups = {
        (batch, rate): msgspec.structs.replace(base, batch=max(1, batch // base.nodes), straggler_rate=rate)
        for batch in batches
        for rate in straggler_rates
    }
    runs = settings.run_per_seed(
        {
            f"batch {batch}, rate {rate:g}": partial(case_setup.run, "FCDDT")
            for (batch, rate), case_setup in setups.items()
        },
        seeds,
    )
    for (batch, rate), seed_runs in zip(setups, runs.values(), strict=True):
        accuracies = [result.accuracy() for result in seed_runs]
        step_bytes = bytes_per_step(setups[batch, rate], "FCDDT", seed_runs[-1], row_count)
        byte_table.add(f"batch {batch}", f"rate {rate:g}", step_bytes=step_bytes)
        accuracy[batch, rate] = fmean(accuracies)
        extra_json = {"batch": batch, "straggler_rate": rate, "p": base.nodes, **step_bytes.as_json()}
        outcome.rows.append(mean_row(f"batch {batch}", f"rate {rate:g}", accuracies, "accuracy", extra_json=extra_json))
    lines = [
        PlotLine(f"batch {batch}", [(rate, accuracy[batch, rate]) for rate in straggler_rates]) for batch in batches
    ]
    outcome.plots = [
        Plot(
            name="stragglers",
            title=f"Accuracy by straggler rate, p = {base.nodes}",
            x="straggler rate",
            y="accuracy",
            lines=lines,
        )
    ]
    _report_verdicts(outcome, accuracy, batches, straggler_rates)
    byte_table.report(outcome)
    return outcome


def _report_verdicts(
    outcome: ExperimentOutcome,
    accuracy: dict[tuple[int, float], float],
    batches: tuple[int, ...],
    rates: tuple[float, ...],
) -> None:
    """Check the paper's claim that at the highest rate the smallest batch loses much, and the two largest little."""
    low, high = min(rates), max(rates)
    accuracy_lost = {batch: accuracy[batch, low] - accuracy[batch, high] for batch in batches}
    summary = ", ".join(f"batch {batch}: {accuracy_lost[batch]:+.3f}" for batch in batches)
    outcome.findings.append(f"Accuracy lost from rate {low:g} to {high:g}: {summary}.")
    small_batch_loss = accuracy_lost[batches[0]]
    large_batch_loss = max(accuracy_lost[batch] for batch in batches[-2:])
    outcome.add_verdict(
        "the paper's shape, first part: the larger the batch, the less is lost (smallest against largest)",
        small_batch_loss > accuracy_lost[batches[-1]],
        summary,
    )
    outcome.add_verdict(
        "the paper's shape, second part: the two largest batches lose less than 0.05",
        large_batch_loss < 0.05,
        f"{large_batch_loss:+.3f}",
    )
    outcome.add_verdict(
        "the paper's shape, third part: the smallest batch falls hard (by 0.1 or more)",
        small_batch_loss >= 0.1,
        f"{small_batch_loss:+.3f}",
    )
