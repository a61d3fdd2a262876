"""Reproduces two studies of Chen et al. 2021 on scheduling federated learning in a radio cell.

The first (the scheduler study) chooses nodes, resource blocks (slices of the spectrum) and transmit power jointly. It
compares that rule, `joint`, with simpler ones. The second (the selection study) samples nodes by gradient norm, and
gives them the blocks on which the slowest finishes soonest. Both run with standing and with moving nodes, which the
code calls the `motion`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Any, Final, get_args

from msgspec import Struct
from msgspec.structs import asdict

from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    Plot,
    PlotLine,
    ResultTable,
    TableRow,
    mean_curve,
    mean_interval,
    verdict_above,
)
from fog_lab.papers.wireless.runs import CellRun
from fog_sim.links import BlockRule, CellModel, NodeModel, SchedulerModel
from fog_sim.radio.report import RadioReport

SPEEDS: Final = {"standing": 0.0, "moving": 15.0}
"""Metres a second."""
NON_IID_PARTITION: Final[dict[str, Any]] = {"kind": "dirichlet", "alpha": 1.0}
STANDING_IID: Final = "standing, IID"
"""An additional setting for the first study, whose convergence bound treats all rows as alike."""
PAPER_LOSS_REDUCTION: Final = {"random_blocks": 10.0, "random": 16.0, "proportional_fair": None}
"""The largest published percentage by which joint scheduling lowers the loss against each rule."""
PAPER_TIME_SAVED = 56.0
"""The largest published percentage of the convergence time that selection by gradient norm saves."""
PAPER_ACCURACY_GAIN = 3.0
"""The largest published gain in accuracy from that selection, in per cent."""
ALL_RANDOM = "random nodes, random blocks"
FASTEST_BLOCKS = "random nodes, fastest blocks"
BY_NORM = "by norm, random blocks"
BY_NORM_FASTEST_BLOCKS = "by norm, fastest blocks"
SELECTIONS: Final[dict[str, tuple[str, BlockRule]]] = {
    ALL_RANDOM: ("random", "random"),
    FASTEST_BLOCKS: ("random", "fastest"),
    BY_NORM: ("importance", "random"),
    BY_NORM_FASTEST_BLOCKS: ("importance", "fastest"),
}
"""For each variant of the second study, the rule that samples nodes and the rule that assigns blocks."""
FINAL_ROUNDS: Final = 5
StudyRuns = Mapping[tuple[str, str], Sequence[RadioReport]]
"""The report of each seed, for each (motion, rule)."""


class CellStudy(Struct, frozen=True, kw_only=True):
    """The parameters of both studies. `rows` counts the training examples of all nodes, and `target` is an accuracy."""

    data: str = "mnist"
    nodes: int = 15
    rows: int = 4500
    hidden: int = 50
    blocks: int = 6
    rounds: int = 30
    time_s: float = 1.0
    """A node's time budget per round in the first study."""
    energy_j: float = 0.007
    """A node's energy budget per round in the first study."""
    total_s: float = 60.0
    """Time budget of a job of the second study."""
    target: float = 0.88

    def run_scheduler_study(
        self, rule: BlockRule, speed_m_s: float, partition: dict[str, Any], seed: int
    ) -> RadioReport:
        scheduler = SchedulerModel(by=rule, blocks=self.blocks, time_s=self.time_s, energy_j=self.energy_j)
        return self._cell_run(scheduler, speed_m_s, self.rounds, partition, {}).simulate(seed)

    def run_selection_study(self, name: str, speed_m_s: float, seed: int) -> RadioReport:
        sampling_rule, rule = SELECTIONS[name]
        # Without a waterfall threshold, the signal quality below which an update is lost, there are no packet errors.
        scheduler = SchedulerModel(by=rule, blocks=self.blocks, waterfall_db=None)
        max_rounds = 10_000  # the time budget ends the job long before
        sections = {"participation": {"count": self.blocks, "by": sampling_rule}}
        cell_run = self._cell_run(scheduler, speed_m_s, max_rounds, NON_IID_PARTITION, sections)
        return cell_run.simulate(seed, self.total_s)

    def _cell_run(
        self,
        scheduler: SchedulerModel,
        speed_m_s: float,
        rounds: int,
        partition: dict[str, Any],
        sections: dict[str, Any],
    ) -> CellRun:
        job = {
            "method": {"name": "fedavg", "local_steps": 5},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": self.data, "train_limit": self.rows, "test_limit": 2000, "partition": partition},
            "train": {"rounds": rounds, "batch_size": 32, "lr": 0.1},
        }
        # Dividing the cell's 20 MHz by 20 gives blocks of 1 MHz, of which `self.blocks` carry updates.
        cell = CellModel(blocks=20, speed_m_s=speed_m_s, scheduler=scheduler)
        # `core_w` is the power of one busy CPU core, in watts.
        return CellRun(job=job | sections, nodes=self.nodes, cell=cell, node=NodeModel(core_w=0.1))


def run(settings: ExperimentSettings, study: CellStudy = CellStudy()) -> ExperimentOutcome:
    seeds = settings.seed_range(full=10, quick=1)
    conditions: dict[str, tuple[float, dict[str, Any]]] = {
        **{motion: (speed, NON_IID_PARTITION) for motion, speed in SPEEDS.items()},
        STANDING_IID: (0.0, {"kind": "iid"}),
    }
    rules = {
        (motion, rule): partial(study.run_scheduler_study, rule, *speed_and_partition)
        for motion, speed_and_partition in conditions.items()
        for rule in get_args(BlockRule)
    }
    selections = {
        (motion, name): partial(study.run_selection_study, name, speed)
        for motion, speed in SPEEDS.items()
        for name in SELECTIONS
    }
    runs: StudyRuns = settings.run_per_seed({**rules, **selections}, seeds)
    scheduler_runs = {case: runs[case] for case in rules}
    selection_runs = {case: runs[case] for case in selections}
    outcome = ExperimentOutcome(
        setting=asdict(study) | {"seeds": list(seeds), "speeds_m_s": SPEEDS},
        tables=[
            _table(f"Budgets a round and packet errors: {study.rounds} rounds", scheduler_runs, study.target),
            _table(f"A budget of {study.total_s:g} s in all, no packet errors", selection_runs, study.target),
        ],
        plots=[_plot(motion, scheduler_runs) for motion in SPEEDS],
        assumptions=[
            (
                "The cell and the model are those of the first study's code: "
                "a radius of 500 m, blocks of 1 MHz with 10 to 110 nW of interference, "
                "a transmit power of 10 mW, and 50 hidden units."
            ),
            (
                "Weights are sent with 32 bits and not 16, so that study's budgets of 0.5 s and 3 mJ are doubled; "
                "about 1 mJ is added for training."
            ),
            (
                "Nodes are placed uniformly in the cell. The examples are divided by Dirichlet(1), "
                "so that the nodes differ in how many they have and in their labels."
            ),
            "The second study also predicts the models of unselected nodes by a neural network; we do not.",
            (
                f"Loss and accuracy are those of held-out examples, averaged over the last {FINAL_ROUNDS} rounds. "
                "A run that misses the target counts with all of its rounds, time and energy."
            ),
            (
                "The target accuracy was chosen on the seed 100; nothing else was tuned. "
                "The IID setting was added after the others had run."
            ),
            "The published figures are the largest over the papers' settings; ours are means in one setting.",
        ],
        simulated=[
            "Training is real (torch, CPU), with the same protocol code and messages as on real nodes.",
            (
                "The cell, its errors, time and energy are modelled. "
                "Energy covers training and radiated power, as in the papers."
            ),
        ],
    )
    for motion in conditions:
        for rule, published in PAPER_LOSS_REDUCTION.items():
            joint_losses = [_final_mean(run, "loss") for run in scheduler_runs[motion, "joint"]]
            other_losses = [_final_mean(run, "loss") for run in scheduler_runs[motion, rule]]
            gains = _percent_lower(joint_losses, other_losses)
            _report_gain(outcome, f"{motion}: joint against {rule}", "loss lower by", gains, published)
    for motion in SPEEDS:
        for name, base in (
            (BY_NORM_FASTEST_BLOCKS, ALL_RANDOM),
            (FASTEST_BLOCKS, ALL_RANDOM),
            (BY_NORM_FASTEST_BLOCKS, FASTEST_BLOCKS),
        ):
            row = f"{motion}: {name} against {base}"
            is_published_pair = (name, base) == (BY_NORM_FASTEST_BLOCKS, ALL_RANDOM)
            times = [run.until(study.target).seconds for run in selection_runs[motion, name]]
            base_times = [run.until(study.target).seconds for run in selection_runs[motion, base]]
            gains = _percent_lower(times, base_times)
            _report_gain(
                outcome, row, "convergence time lower by", gains, PAPER_TIME_SAVED if is_published_pair else None
            )
            accuracy_gains = [
                100 * (_final_mean(variant_run, "accuracy") - _final_mean(base_run, "accuracy"))
                for variant_run, base_run in zip(
                    selection_runs[motion, name], selection_runs[motion, base], strict=True
                )
            ]
            _report_gain(
                outcome,
                row,
                "accuracy higher by",
                accuracy_gains,
                PAPER_ACCURACY_GAIN if is_published_pair else None,
                "points",
            )
    return outcome


def _final_mean(report: RadioReport, name: str) -> float:
    return fmean(getattr(each, name) for each in report.rounds[-FINAL_ROUNDS:])


def _percent_lower(ours: Sequence[float], others: Sequence[float]) -> list[float]:
    """Return by how much `ours` is lower for each seed, as a percentage of the mean of `others`."""
    return [100 * (other - value) / fmean(others) for value, other in zip(ours, others, strict=True)]


def _report_gain(
    outcome: ExperimentOutcome, row: str, column: str, gains: Sequence[float], published: float | None, unit: str = "%"
) -> None:
    mean, low, high = mean_interval(gains)
    note = f"95 % interval {low:.1f} to {high:.1f}" if len(gains) > 1 else ""
    outcome.rows.append(
        TableRow(row, column, mean, unit, paper=published, note=note, extra_json={"values": list(gains)})
    )
    outcome.findings.append(
        verdict_above(f"{row}: {column.removesuffix(' by')}", gains, [0.0] * len(gains), f" {unit}")
    )


def _table(title: str, runs: StudyRuns, target: float) -> ResultTable:
    """Return the means over the seeds. Reliability is the fraction of the scheduled updates that count in the model."""
    columns = (
        "nodes",
        "rule",
        "loss",
        "accuracy",
        f"rounds to {target:g}",
        "seconds to it",
        "joules to it",
        "missed it",
        "reliability",
        "updates a round",
    )
    rows = []
    for case, reports in runs.items():
        until_target = [report.until(target) for report in reports]
        cells = (
            f"{fmean(_final_mean(report, 'loss') for report in reports):.3f}",
            f"{fmean(_final_mean(report, 'accuracy') for report in reports):.3f}",
            f"{fmean(len(report.rounds) for report in until_target):.1f}",
            f"{fmean(report.seconds for report in until_target):.1f}",
            f"{fmean(report.joules for report in until_target):.3f}",
            str(sum((report.rounds[-1].accuracy or 0.0) < target for report in until_target)),
            f"{fmean(report.reliability for report in reports):.3f}",
            f"{fmean(each.counted for report in reports for each in report.rounds):.1f}",
        )
        rows.append([*case, *cells])
    return ResultTable(title, columns, rows)


def _plot(motion: str, runs: StudyRuns) -> Plot:
    lines = [
        PlotLine(
            rule,
            mean_curve([(each.round, each.loss or 0.0) for each in report.rounds] for report in reports),
        )
        for (run_motion, rule), reports in runs.items()
        if run_motion == motion
    ]
    return Plot(name=motion, title=f"{motion} nodes, mean of the seeds", x="round", y="loss", lines=lines)
