"""Reproduces Table I of the flexible parallel learning (FPL) paper: the energy and carbon of a training.

The paper (Malandrino and Chiasserini 2021) compares several methods (arms) on five data sources.
"""

from __future__ import annotations

from itertools import pairwise
from statistics import fmean
from typing import Final

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, TableRow, mean_row, mean_std, verdict_above
from fog_lab.papers.fpl.fig6 import NETWORK_NOTE
from fog_lab.papers.fpl.learning import FiveSourceSetup
from fog_lab.papers.fpl.runs import new_outcome, simulate_costs, train_all_arms

PAPER: Final = {
    "SL": (0.11, 38.74),
    "transfer images": (0.13, 45.07),
    "FPL J→F2": (0.21, 71.45),
    "gFL F1/F2": (0.23, 77.97),
    "FPL J→F1": (0.25, 84.98),
    "gFL C2/F1/F2": (0.33, 112.68),
}
"""The paper's kWh and grams of CO2 for each method, from the lowest up."""
JOULES_PER_KWH: Final = 3.6e6
GRAMS_PER_KWH: Final = 243.0


def run(settings: ExperimentSettings, setup: FiveSourceSetup | None = None) -> ExperimentOutcome:
    results = train_all_arms(settings, setup)
    outcome = new_outcome(results)
    outcome.simulated.append(NETWORK_NOTE)
    outcome.assumptions += [
        "Energy is that of training (see `fogctl docs energy`): the computation of every node, "
        "and what the sources' LTE radios spend per byte and during transfers. Idle power and the power of radios "
        "that stay awake after a transfer are left out; they grow with the training time in fpl-fig6. "
        "The paper's energy is that of a server.",
        (
            f"Grams are joules / 3.6e6 x {GRAMS_PER_KWH:g} g/kWh, the factor that the paper names. "
            "The values in its table imply 340 to 352 g/kWh."
        ),
        "The paper trains on other amounts of data: compare the column `energy to SL`, the ratio to split learning.",
    ]
    costs = {
        arm: [cost.total_for_epochs(curve.epochs) for cost, curve in zip(seed_costs, results.curves[arm], strict=True)]
        for arm, seed_costs in simulate_costs(settings, results, PAPER).items()
    }
    joules = {arm: [training.joules for training in trainings] for arm, trainings in costs.items()}
    split_learning_j = fmean(joules["SL"])
    split_learning_kwh, _ = PAPER["SL"]
    for arm, (kwh, grams) in PAPER.items():
        mean, std = mean_std(joules[arm])
        radio_j = fmean([training.radio_j for training in costs[arm]])
        grams_per_joule = GRAMS_PER_KWH / JOULES_PER_KWH
        outcome.rows += [
            mean_row(arm, "energy", joules[arm], "J", kwh * JOULES_PER_KWH, note=f"radio {radio_j / mean:.0%}"),
            TableRow(arm, "energy to SL", mean / split_learning_j, "ratio", paper=kwh / split_learning_kwh),
            TableRow(
                arm,
                "carbon",
                grams_per_joule * mean,
                "g of CO2",
                paper=grams,
                std=None if std is None else grams_per_joule * std,
                note="derived",
            ),
        ]
    outcome.findings = [
        verdict_above(f"energy: {low} < {high}", joules[high], joules[low], " J") for low, high in pairwise(PAPER)
    ]
    return outcome
