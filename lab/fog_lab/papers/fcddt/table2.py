"""Reproduces Table 2 of Qian and Barzegaran 2021, "A Decomposed Deep Training Solution for Fog Computing Platforms":
the accuracy of a two-layer MLP and a two-layer CNN on MNIST.

The table has a column for each way to train a model: centrally in the cloud (CC), by federated learning (FL), and by
the paper's method of split learning (FCDDT).
"""

from __future__ import annotations

from functools import partial
from statistics import fmean
from typing import Any, Final

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, Plot, PlotLine, mean_curve, mean_row
from fog_lab.papers.fcddt.training import (
    COMMON_ASSUMPTIONS,
    SIMULATION_NOTES,
    Column,
    TrafficTable,
    TrainingSetup,
    bytes_per_step,
    count_training_rows,
)

PAPER: Final[dict[str, dict[Column, float]]] = {
    "MLP": {"CC": 0.90, "FL": 0.90, "FCDDT": 0.89},
    "CNN": {"CC": 0.96, "FL": 0.96, "FCDDT": 0.96},
}
MODELS: Final[dict[str, dict[str, Any]]] = {"MLP": {"name": "mlp", "hidden": [64]}, "CNN": {"name": "cnn"}}
STEPS: Final = 300
QUICK_STEPS: Final = 150
CURVE_POINTS: Final = 6
COLUMNS: Final[tuple[Column, ...]] = ("CC", "FL", "FCDDT")
"""The training methods, each of which is a column of the table."""


def run(
    settings: ExperimentSettings,
    data: str = "mnist",
    steps: int | None = None,
    models: tuple[str, ...] = ("MLP", "CNN"),
) -> ExperimentOutcome:
    step_count = steps or (QUICK_STEPS if settings.quick else STEPS)
    seeds = settings.seed_range(full=5)
    row_count = count_training_rows(data, settings)
    outcome = ExperimentOutcome(assumptions=list(COMMON_ASSUMPTIONS), simulated=list(SIMULATION_NOTES))
    setups = {
        name: TrainingSetup(data=data, model=MODELS[name], steps=step_count, evaluations=CURVE_POINTS)
        for name in models
    }
    first_setup = next(iter(setups.values()))
    outcome.setting = {
        "nodes": first_setup.nodes,
        "batch of one node": first_setup.batch,
        "learning rate": first_setup.lr,
        "steps": step_count,
        "optimiser": "SGD",
        # FCDDT runs the first block (top-level layer) of the model on the nodes, and the rest in the cloud.
        "cut": "after the first block",
        "seeds": list(seeds),
    }
    byte_table = TrafficTable("model", "method")  # the traffic is per training step
    for name, setup in setups.items():
        compare_methods(outcome, settings, name, setup, PAPER.get(name, {}), seeds, row_count, byte_table)
    byte_table.report(outcome)
    return outcome


def compare_methods(
    outcome: ExperimentOutcome,
    settings: ExperimentSettings,
    name: str,
    setup: TrainingSetup,
    paper: dict[Column, float],
    seeds: range,
    row_count: int,
    byte_table: TrafficTable,
) -> None:
    """Train one model with all three methods, and add results, a plot and findings to the outcome.

    `paper` holds the published accuracies, and `row_count` is the number of training examples. The bytes of each method
    are added to `byte_table`.
    """
    means: dict[Column, float] = {}
    lines: list[PlotLine] = []
    runs_by_method = settings.run_per_seed({column: partial(setup.run, column) for column in COLUMNS}, seeds, name)
    for column, runs in runs_by_method.items():
        accuracies = [result.accuracy() for result in runs]
        curves = [setup.accuracy_curve(column, result) for result in runs]
        step_bytes = bytes_per_step(setup, column, runs[-1], row_count)
        means[column] = fmean(accuracies)
        outcome.rows.append(
            mean_row(name, column, accuracies, "accuracy", paper.get(column), extra_json=step_bytes.as_json())
        )
        byte_table.add(name, column, step_bytes=step_bytes)
        lines.append(PlotLine(column, mean_curve(curves)))
        if column in paper:
            lines.append(PlotLine(f"{column}, paper", [(0, paper[column]), (setup.steps, paper[column])], dashed=True))
    outcome.plots.append(
        Plot(name=name.lower(), title=f"{name}: accuracy on the test set", x="step", y="accuracy", lines=lines)
    )
    gap = abs(means["FCDDT"] - means["CC"])
    outcome.add_verdict(f"{name}: |FCDDT - CC| <= 0.01", gap <= 0.01, f"{gap:.4f}")
    if paper:
        shortfall = {column: paper[column] - means[column] for column in COLUMNS}
        worst = max(shortfall, key=lambda column: shortfall[column])
        evidence = f"worst: {worst} {means[worst]:.4f} against {paper[worst]:.3f}"
        outcome.add_verdict(
            f"{name}: every value within 0.02 of the paper's or above", shortfall[worst] <= 0.02, evidence
        )
