"""The survey's table of communication factors: each factor is made smaller on a cell with a scheduler, and five groups of figures are compared."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Any, Final, Literal

from msgspec import Struct
from msgspec.structs import asdict, replace

from fog_lab.papers.base import ExperimentSettings, Outcome, ResultTable, TableRow, difference, held, mean_std
from fog_lab.papers.report import figure
from fog_lab.papers.wireless.runs import CellRun
from fog_sim.links import CellModel, NodeModel, SchedulerModel

COLUMNS: Final = {"loss": ("loss",), "T_T, E_T": ("T_T", "E_T"), "T_C, E_C": ("T_C", "E_C"), "N_T": ("N_T",), "reliability": ("reliability",)}
"""Column of the slide -> its figures."""
UNITS: Final = {"T_T": "s", "E_T": "J", "T_C": "s", "E_C": "J", "N_T": "rounds", "time": "s", "energy": "J"}
OF_THE_LINK: Final = ("loss", "T_T, E_T", "N_T", "reliability")
TICKS: Final[dict[str, tuple[str, ...]]] = {
    "spectrum": OF_THE_LINK,
    "computation": ("loss", "T_C, E_C", "N_T"),
    "transmit power": OF_THE_LINK,
    "channel": OF_THE_LINK,
    "devices": OF_THE_LINK,
    "parameters trained": ("loss", "T_C, E_C", "N_T", "reliability"),
    "parameters sent": ("T_T, E_T",),
}
"""Factor -> its ticked columns. Their number is the slide's; their places are reconstructed, and were fixed before the first run."""
BASE: Final = "base"
LEAST: Final = 0.05
"""The smallest effect, as a fraction of the base's figure."""
LEAST_RELIABILITY: Final = 0.01
LAST: Final = 5
"""Rounds over which the final loss is averaged."""

Effect = Literal["moves", "flat", "open"]
RunFigures = Mapping[str, float]


class FactorCell(Struct, frozen=True, kw_only=True):
    data: str = "mnist"
    nodes: int = 16
    rows: int = 200
    """Of a node, in the mean."""
    hidden: int = 32
    rounds: int = 40
    lr: float = 0.05
    target: float = 0.85
    flops: float = 5e7
    blocks: int = 8
    up_dbm: float = 16.0
    time_s: float | None = None
    """Budget of a round."""
    by: int = 4
    """A factor is divided by this."""

    @property
    def title(self) -> str:
        return f"{'no budget' if self.time_s is None else f'{self.time_s:g} s a round'}, factors / {self.by}"

    def varied(self, factor: str) -> CellRun:
        """The base with one factor of TICKS divided."""
        by = dict.fromkeys(TICKS, 1) | {factor: self.by}
        usual, nodes = CellModel(), self.nodes // by["devices"]
        job: dict[str, Any] = {
            "method": {"name": "fedavg", "local_steps": 5},
            "model": {"name": "mlp", "hidden": [self.hidden // by["parameters trained"]]},
            "data": {"name": self.data, "partition": {"kind": "dirichlet", "alpha": 0.5}, "train_limit": nodes * self.rows, "test_limit": 2000},
            "train": {"rounds": self.rounds, "batch_size": 32, "lr": self.lr},
        }
        if by["parameters sent"] > 1:
            job["compression"] = {"up": "float16" if self.by == 2 else {"quantize": 32 // self.by}, "down": "none"}
        cell = replace(
            usual,
            bandwidth_hz=usual.bandwidth_hz / by["spectrum"],
            up_dbm=self.up_dbm - 10 * math.log10(by["transmit power"]),
            radius_m=usual.radius_m * by["channel"] ** (1 / usual.path_loss),
            scheduler=SchedulerModel(by="random", blocks=self.blocks, time_s=self.time_s),
        )
        return CellRun(job=job, nodes=nodes, cell=cell, node=NodeModel(flops=self.flops / by["computation"]))

    def play(self, factor: str, seed: int) -> dict[str, float]:
        """Figure -> value. T and E are those of a round in which a node sends; a run that misses the target counts with its end."""
        report = self.varied(factor).play(seed)
        reached, busy = report.until(self.target), [each for each in report.rounds if each.granted] or report.rounds
        return {
            "loss": fmean(each.loss for each in report.rounds[-LAST:] if each.loss is not None),
            "T_T": fmean(each.send_s for each in busy),
            "E_T": fmean(each.send_j for each in busy),
            "T_C": fmean(each.train_s for each in busy),
            "E_C": fmean(each.train_j for each in busy),
            "N_T": len(reached.rounds),
            "reliability": report.reliability,
            "time": reached.seconds,
            "energy": reached.joules,
            "missed": float((reached.rounds[-1].accuracy or 0.0) < self.target),
        }


def change(name: str, varied: Sequence[RunFigures], base: Sequence[RunFigures]) -> tuple[float, float, float]:
    """(mean, lower, upper end) of a figure's paired differences, as fractions of the base's mean; those of the reliability as they are."""
    ours, others = [each[name] for each in varied], [each[name] for each in base]
    unit = 1.0 if name == "reliability" else fmean(others)
    mean, low, high = difference(ours, others)
    return mean / unit, low / unit, high / unit


def effect(column: str, varied: Sequence[RunFigures], base: Sequence[RunFigures]) -> Effect:
    """moves: the whole interval of one figure is beyond the smallest effect. flat: those of all its figures are within it."""
    least = LEAST_RELIABILITY if column == "reliability" else LEAST
    intervals = [change(name, varied, base)[1:] for name in COLUMNS[column]]
    if any(low > least or high < -least for low, high in intervals):
        return "moves"
    return "flat" if all(-least <= low and high <= least for low, high in intervals) else "open"


MARKS: Final[dict[tuple[bool, Effect], str]] = {
    (True, "moves"): "✔ holds",
    (True, "flat"): "✔ FAILS",
    (True, "open"): "✔ open",
    (False, "moves"): "MOVES",
    (False, "flat"): "flat",
    (False, "open"): "open",
}
"""(ticked, effect) -> cell."""


def _interval(name: str, varied: Sequence[RunFigures], base: Sequence[RunFigures]) -> str:
    mean, low, high = (100 * each for each in change(name, varied, base))
    return f"{round(mean):+d}" + (f" ({round(low):+d} to {round(high):+d})" if math.isfinite(low) and high - low >= 0.5 else "")


def _add(outcome: Outcome, title: str, runs: Mapping[str, Sequence[RunFigures]]) -> None:
    base = runs[BASE]
    for factor, own in runs.items():
        for name in own[0]:
            mean, std = mean_std([each[name] for each in own])
            outcome.rows.append(TableRow(row=f"{title}: {factor}", column=name, ours=mean, std=std, unit=UNITS.get(name, "")))
    names = [name for figures in COLUMNS.values() for name in figures]
    effects = {(factor, column): effect(column, runs[factor], base) for factor in TICKS for column in COLUMNS}
    changes = [[factor, *(_interval(name, runs[factor], base) for name in names)] for factor in TICKS]
    marks = [[factor, *(MARKS[column in ticked, effects[factor, column]] for column in COLUMNS)] for factor, ticked in TICKS.items()]
    outcome.tables += [
        ResultTable(
            f"{title}: change in % of the base (reliability: in points), with 95 % interval",
            ("factor", *names),
            [[BASE, *(f"{figure(fmean(each[name] for each in base))} {UNITS.get(name, '')}".strip() for name in names)], *changes],
        ),
        ResultTable(f"{title}: the slide's ticks, whose columns are reconstructed", ("factor", *COLUMNS), marks),
    ]
    ticked = [shown for (factor, column), shown in effects.items() if column in TICKS[factor]]
    others = [shown for (factor, column), shown in effects.items() if column not in TICKS[factor]]
    for what, cells, right in (("each ticked figure moves", ticked, "moves"), ("no other figure moves", others, "flat")):
        how = f"of {len(cells)}: {cells.count('moves')} move, {cells.count('flat')} are flat, {cells.count('open')} are open"
        outcome.findings.append(held(f"{title}: {what}", set(cells) == {right}, how))


def run(settings: ExperimentSettings, cells: Sequence[FactorCell] = ()) -> Outcome:
    """cells: for tests."""
    cells = cells or (FactorCell(), FactorCell(time_s=3.0, by=2))
    seeds = settings.repeat(full=10)
    outcome = Outcome(
        setting={**asdict(cells[0]), "time_s": [cell.time_s for cell in cells], "by": [cell.by for cell in cells], "seeds": list(seeds)},
        assumptions=[
            "RECONSTRUCTED: our copy of the slide has only the number of ticks in each row. Their columns follow from what each factor acts on, "
            "and were fixed before the first run.",
            f"A figure moves if its whole paired 95 % interval is beyond {LEAST:.0%} of the base (reliability: {100 * LEAST_RELIABILITY:g} point), "
            "is flat if the interval is within that, and is open otherwise. The intervals are not widened for their number.",
            "The quantities that are divided are the width of a block; FLOP/s; the power; the path's gain, by a larger cell; the nodes, "
            "each with as many rows; the hidden units; the bits of a value that is sent.",
            "loss: on held-out rows, after all rounds. T_T, T_C: seconds of a round's slowest node to send and to train; E_T, E_C: joules of all its nodes, "
            "radiated and to train. N_T, time, energy: until the target. reliability: counted of granted updates.",
            "Nodes and blocks are drawn at random. A node that would miss the budget gets no grant. "
            "The chance of an error does not depend on an update's size.",
        ],
        simulated=["Training and messages are real; the cell, its errors, and the nodes' speed and power are modelled."],
    )
    runs = settings.by_seed({(cell.title, factor): partial(cell.play, factor) for cell in cells for factor in (BASE, *TICKS)}, seeds)
    for cell in cells:
        _add(outcome, cell.title, {factor: runs[cell.title, factor] for factor in (BASE, *TICKS)})
    return outcome
