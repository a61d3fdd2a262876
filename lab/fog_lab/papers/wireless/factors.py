"""Checks which communication factors affect which metrics of federated learning, as tabulated by Chen et al. 2021.

Each factor, such as spectrum or transmit power, is reduced in turn in a simulated radio cell. There a scheduler grants
resource blocks (slices of the spectrum) to some nodes in each round. Five groups of metrics are then compared with a
base run. T_T and E_T are the time and energy of transmission, T_C and E_C those of computing, and N_T is the number of
rounds to the target accuracy. Reliability is the fraction of the granted updates that count in the model. A tick in the
table, which we have as a presentation slide, claims an effect.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Any, Final, Literal

from msgspec import Struct
from msgspec.structs import asdict, replace

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, ResultTable, paired_difference, summary_row
from fog_lab.papers.report import format_number
from fog_lab.papers.wireless.runs import CellRun
from fog_sim.links import CellModel, NodeModel, SchedulerModel

COLUMNS: Final = {
    "loss": ("loss",),
    "T_T, E_T": ("T_T", "E_T"),
    "T_C, E_C": ("T_C", "E_C"),
    "N_T": ("N_T",),
    "reliability": ("reliability",),
}
"""The metrics behind each column of the slide."""
UNITS: Final = {"T_T": "s", "E_T": "J", "T_C": "s", "E_C": "J", "N_T": "rounds", "time": "s", "energy": "J"}
LINK_COLUMNS: Final = ("loss", "T_T, E_T", "N_T", "reliability")
"""The columns that a change to the radio link should affect."""
EXPECTED_EFFECTS: Final[dict[str, tuple[str, ...]]] = {
    "spectrum": LINK_COLUMNS,
    "computation": ("loss", "T_C, E_C", "N_T"),
    "transmit power": LINK_COLUMNS,
    "channel": LINK_COLUMNS,
    "devices": LINK_COLUMNS,
    "parameters trained": ("loss", "T_C, E_C", "N_T", "reliability"),
    "parameters sent": ("T_T, E_T",),
}
"""The columns that each factor should affect. The slide gives only their number, so we reconstructed which they are,
before the first run.
"""
BASE: Final = "base"
MIN_EFFECT: Final = 0.05
"""The smallest change that counts as an effect, as a fraction of the base run's value."""
MIN_RELIABILITY_EFFECT: Final = 0.01
FINAL_ROUNDS: Final = 5

ObservedEffect = Literal["moves", "flat", "open"]
RunMetrics = Mapping[str, float]


class FactorStudy(Struct, frozen=True, kw_only=True):
    """The parameters of the base run, and the amount by which each factor is reduced."""

    data: str = "mnist"
    nodes: int = 16
    rows: int = 200
    """The mean number of training examples per node."""
    hidden: int = 32
    """The width of the MLP's hidden layer."""
    rounds: int = 40
    lr: float = 0.05
    target: float = 0.85
    """The accuracy to reach."""
    flops: float = 5e7
    blocks: int = 8
    """The number of resource blocks that the scheduler grants in a round."""
    up_dbm: float = 16.0
    """A node's transmit power, in dBm."""
    time_s: float | None = None
    """The time budget of a round, or None for no budget."""
    by: int = 4
    """The divisor by which a factor is reduced."""

    @property
    def title(self) -> str:
        return f"{'no budget' if self.time_s is None else f'{self.time_s:g} s a round'}, factors / {self.by}"

    def with_factor_reduced(self, factor: str) -> CellRun:
        """Return the base run with one factor of EXPECTED_EFFECTS reduced."""
        divisors = dict.fromkeys(EXPECTED_EFFECTS, 1) | {factor: self.by}
        default_cell = CellModel()
        nodes = self.nodes // divisors["devices"]
        job: dict[str, Any] = {
            "method": {"name": "fedavg", "local_steps": 5},
            "model": {"name": "mlp", "hidden": [self.hidden // divisors["parameters trained"]]},
            "data": {
                "name": self.data,
                "partition": {"kind": "dirichlet", "alpha": 0.5},
                "train_limit": nodes * self.rows,
                "test_limit": 2000,
            },
            "train": {"rounds": self.rounds, "batch_size": 32, "lr": self.lr},
        }
        if divisors["parameters sent"] > 1:
            job["compression"] = {"up": "float16" if self.by == 2 else {"quantize": 32 // self.by}, "down": "none"}
        # The channel is weakened by enlarging the cell until the path gain has fallen by the divisor.
        cell = replace(
            default_cell,
            bandwidth_hz=default_cell.bandwidth_hz / divisors["spectrum"],
            up_dbm=self.up_dbm - 10 * math.log10(divisors["transmit power"]),
            radius_m=default_cell.radius_m * divisors["channel"] ** (1 / default_cell.path_loss),
            scheduler=SchedulerModel(by="random", blocks=self.blocks, time_s=self.time_s),
        )
        return CellRun(job=job, nodes=nodes, cell=cell, node=NodeModel(flops=self.flops / divisors["computation"]))

    def simulate(self, factor: str, seed: int) -> dict[str, float]:
        """Return the metrics of one run by name.

        Times and energies per round cover only rounds in which a node sends. A run that misses the target counts with
        its last round.
        """
        report = self.with_factor_reduced(factor).simulate(seed)
        until_target = report.until(self.target)
        granted_rounds = [each for each in report.rounds if each.granted] or report.rounds
        return {
            "loss": fmean(each.loss for each in report.rounds[-FINAL_ROUNDS:] if each.loss is not None),
            "T_T": fmean(each.send_s for each in granted_rounds),
            "E_T": fmean(each.send_j for each in granted_rounds),
            "T_C": fmean(each.train_s for each in granted_rounds),
            "E_C": fmean(each.train_j for each in granted_rounds),
            "N_T": len(until_target.rounds),
            "reliability": report.reliability,
            "time": until_target.seconds,
            "energy": until_target.joules,
            "missed": float((until_target.rounds[-1].accuracy or 0.0) < self.target),
        }


def relative_change(name: str, varied: Sequence[RunMetrics], base: Sequence[RunMetrics]) -> tuple[float, float, float]:
    """Return the mean and 95 % interval of a metric's paired differences, as fractions of the base run's mean.

    Differences in reliability stay absolute.
    """
    varied_values = [each[name] for each in varied]
    base_values = [each[name] for each in base]
    scale = 1.0 if name == "reliability" else fmean(base_values)
    mean, low, high = paired_difference(varied_values, base_values)
    return mean / scale, low / scale, high / scale


def classify_effect(column: str, varied: Sequence[RunMetrics], base: Sequence[RunMetrics]) -> ObservedEffect:
    """Classify a factor's effect on a column by the confidence intervals of its metrics.

    It "moves" if one interval lies entirely beyond the minimum effect, is "flat" if all lie within it, and is otherwise
    "open".
    """
    min_effect = MIN_RELIABILITY_EFFECT if column == "reliability" else MIN_EFFECT
    intervals = [relative_change(name, varied, base)[1:] for name in COLUMNS[column]]
    if any(low > min_effect or high < -min_effect for low, high in intervals):
        return "moves"
    return "flat" if all(-min_effect <= low and high <= min_effect for low, high in intervals) else "open"


VERDICT_LABELS: Final[dict[tuple[bool, ObservedEffect], str]] = {
    (True, "moves"): "✔ holds",
    (True, "flat"): "✔ FAILS",
    (True, "open"): "✔ open",
    (False, "moves"): "MOVES",
    (False, "flat"): "flat",
    (False, "open"): "open",
}
"""The table cell for each pair of (effect expected, effect observed)."""


def _format_change(name: str, varied: Sequence[RunMetrics], base: Sequence[RunMetrics]) -> str:
    mean, low, high = (100 * each for each in relative_change(name, varied, base))
    if math.isfinite(low) and high - low >= 0.5:
        return f"{round(mean):+d} ({round(low):+d} to {round(high):+d})"
    return f"{round(mean):+d}"


def _report_study(outcome: ExperimentOutcome, title: str, runs: Mapping[str, Sequence[RunMetrics]]) -> None:
    base = runs[BASE]
    for factor, seed_runs in runs.items():
        outcome.rows += [
            summary_row(f"{title}: {factor}", name, [each[name] for each in seed_runs], UNITS.get(name, ""))
            for name in seed_runs[0]
        ]
    names = [name for metric_names in COLUMNS.values() for name in metric_names]
    effects = {
        (factor, column): classify_effect(column, runs[factor], base)
        for factor in EXPECTED_EFFECTS
        for column in COLUMNS
    }
    changes = [[factor, *(_format_change(name, runs[factor], base) for name in names)] for factor in EXPECTED_EFFECTS]
    verdict_rows = [
        [factor, *(VERDICT_LABELS[column in expected_to_move, effects[factor, column]] for column in COLUMNS)]
        for factor, expected_to_move in EXPECTED_EFFECTS.items()
    ]
    base_cells = [
        f"{format_number(fmean(each[name] for each in base))} {UNITS.get(name, '')}".strip() for name in names
    ]
    outcome.tables += [
        ResultTable(
            f"{title}: change in % of the base (reliability: in points), with 95 % interval",
            ("factor", *names),
            [[BASE, *base_cells], *changes],
        ),
        ResultTable(f"{title}: the slide's ticks, whose columns are reconstructed", ("factor", *COLUMNS), verdict_rows),
    ]
    ticked = [observed for (factor, column), observed in effects.items() if column in EXPECTED_EFFECTS[factor]]
    unticked = [observed for (factor, column), observed in effects.items() if column not in EXPECTED_EFFECTS[factor]]
    for claim, cells, expected in (
        ("each ticked figure moves", ticked, "moves"),
        ("no other figure moves", unticked, "flat"),
    ):
        evidence = (
            f"of {len(cells)}: {cells.count('moves')} move, {cells.count('flat')} are flat, "
            f"{cells.count('open')} are open"
        )
        outcome.add_verdict(f"{title}: {claim}", set(cells) == {expected}, evidence)


def run(settings: ExperimentSettings, studies: Sequence[FactorStudy] = ()) -> ExperimentOutcome:
    studies = studies or (FactorStudy(), FactorStudy(time_s=3.0, by=2))
    seeds = settings.seed_range(full=10)
    outcome = ExperimentOutcome(
        setting={
            **asdict(studies[0]),
            "time_s": [study.time_s for study in studies],
            "by": [study.by for study in studies],
            "seeds": list(seeds),
        },
        assumptions=[
            "RECONSTRUCTED: our copy of the slide has only the number of ticks in each row. "
            "Their columns follow from what each factor acts on, and were fixed before the first run.",
            "A metric (figure) moves if the whole 95 % interval of its paired differences "
            f"is beyond {MIN_EFFECT:.0%} of the base (reliability: "
            f"{100 * MIN_RELIABILITY_EFFECT:g} point), is flat if the interval is within that, and is open otherwise. "
            "The intervals are not corrected for multiple comparisons.",
            "In the order of the factors, these quantities are divided: the bandwidth of a resource block; "
            "a node's FLOP/s; its transmit power; the path gain, by enlarging the cell; the number of nodes, "
            "with the same number of examples per node; the hidden units; and the bits of each value that is sent.",
            "The loss is measured on held-out examples at the end of training. "
            "T_T and T_C are the seconds that a round's slowest node takes to send and to train. "
            "E_T and E_C are the joules that all of a round's nodes radiate and spend on training. "
            "N_T, time and energy are counted until the target accuracy is reached. "
            "Reliability is the fraction of the granted updates that go into the model.",
            "The scheduler picks nodes and their resource blocks at random, "
            "but grants none to a node that would miss the round's time budget. "
            "The chance of a transmission error does not depend on an update's size.",
        ],
        simulated=[
            "Training and messages are real; the cell, its errors, and the nodes' speed and power are modelled."
        ],
    )
    runs = settings.run_per_seed(
        {
            (study.title, factor): partial(study.simulate, factor)
            for study in studies
            for factor in (BASE, *EXPECTED_EFFECTS)
        },
        seeds,
    )
    for study in studies:
        _report_study(outcome, study.title, {factor: runs[study.title, factor] for factor in (BASE, *EXPECTED_EFFECTS)})
    return outcome
