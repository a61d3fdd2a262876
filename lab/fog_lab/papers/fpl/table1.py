"""FPL, Table I: energy of a training, and the carbon that follows from it."""

from __future__ import annotations

from itertools import pairwise
from typing import Final

from fog_lab.papers.base import ExperimentSettings, Outcome, TableRow, above, mean_row, mean_std
from fog_lab.papers.fpl.fig6 import NETWORK
from fog_lab.papers.fpl.learning import FiveSources
from fog_lab.papers.fpl.runs import expenses, report, runs

PAPER: Final = {
    "SL": (0.11, 38.74),
    "transfer images": (0.13, 45.07),
    "FPL J→F2": (0.21, 71.45),
    "gFL F1/F2": (0.23, 77.97),
    "FPL J→F1": (0.25, 84.98),
    "gFL C2/F1/F2": (0.33, 112.68),
}
"""Method -> (kWh, g of CO2), from the lowest up."""
KWH: Final = 3.6e6
"""Joules."""
GRAMS_PER_KWH: Final = 243.0


def run(settings: ExperimentSettings, setup: FiveSources | None = None) -> Outcome:
    """setup: for tests."""
    found = runs(settings, setup)
    outcome = report(found)
    outcome.simulated.append(NETWORK)
    outcome.assumptions += [
        "Energy is that of training (see `fogctl docs energy`): the ops of every node, and the bytes and connected power of the sources' LTE. "
        "Idle power and the radios' tails, which grow with the seconds of fpl-fig6, are left out. The paper's is that of a server.",
        f"Grams are joules / 3.6e6 x {GRAMS_PER_KWH:g} g/kWh, the factor that the paper names. Its own grams are 340 to 352 per kWh of its table.",
        "The paper trains on other amounts of data: compare the column `to SL`.",
    ]
    spent = {
        arm: [one.of(curve.epochs) for one, curve in zip(each, found.curves[arm], strict=True)]
        for arm, each in expenses(settings, found, PAPER).items()
    }
    joules = {arm: [each.joules for each in trainings] for arm, trainings in spent.items()}
    least = mean_std(joules["SL"])[0]
    for arm, (kwh, grams) in PAPER.items():
        mean, std = mean_std(joules[arm])
        radio = mean_std([each.radio_j for each in spent[arm]])[0]
        carbon = GRAMS_PER_KWH / KWH
        outcome.rows += [
            mean_row(arm, "energy", joules[arm], "J", kwh * KWH, note=f"radio {radio / mean:.0%}"),
            TableRow(row=arm, column="energy to SL", paper=kwh / PAPER["SL"][0], ours=mean / least, unit="ratio"),
            TableRow(
                row=arm, column="carbon", paper=grams, ours=carbon * mean, std=None if std is None else carbon * std, unit="g of CO2", note="derived"
            ),
        ]
    outcome.findings = [above(f"energy: {low} < {high}", joules[high], joules[low], " J") for low, high in pairwise(PAPER)]
    return outcome
