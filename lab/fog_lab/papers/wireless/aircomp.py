"""Compares over-the-air computation with digital transmission for federated averaging, after Chen et al. 2021.

Over the air, all nodes of a simulated radio cell send analogue updates at once, which add up in the channel. The report
shows the error of that sum and the accuracy by signal-to-noise ratio (SNR), and costs by number of nodes. It also
varies the cutoff, which is the channel gain below which a node stays silent. Metrics called "formula" are the
theoretical expectations of the measured ones.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    Plot,
    PlotLine,
    ResultTable,
    TableRow,
    format_verdict,
    mean_interval,
    paired_difference,
    setting_of,
    verdict_above,
    verdict_accuracy_above,
)
from fog_lab.papers.wireless.runs import CellRun
from fog_sim.links import AirModel, CellModel, dbm_to_watts
from fog_sim.radio.channel import Channel

DEFAULT_CUTOFF: Final = AirModel().cutoff
COMPRESSED_FRACTION: Final = 0.01
"""Fraction of its values that a compressed digital update has."""
ACCURACY_TOLERANCE: Final = 0.01
"""Largest loss of accuracy that counts as none."""
FORMULA_TOLERANCE_DB: Final = 0.1
"""Largest accepted distance between the measured error and the formula's."""


class AirCase(Struct, frozen=True):
    """One configuration of the cell.

    `snr_db` is the mean SNR at the cell's edge at full power. A `cutoff` of None means digital transmission, and
    `compressed` then sends ternary updates with COMPRESSED_FRACTION of the values.
    """

    nodes: int
    snr_db: float
    cutoff: float | None
    compressed: bool = False

    def __str__(self) -> str:
        digital = f"digital, ternary {COMPRESSED_FRACTION:g}" if self.compressed else "digital"
        transmission = digital if self.cutoff is None else f"air, cutoff {self.cutoff:g}"
        return f"{self.nodes} nodes, {self.snr_db:g} dB, {transmission}"

    def cell(self) -> CellModel:
        """Return a cell whose uplink transmit power (`up_dbm`) gives the SNR `snr_db` at its edge."""
        default_cell = CellModel(air=None if self.cutoff is None else AirModel(cutoff=self.cutoff))
        edge_sinr = float(
            Channel(default_cell).sinr(
                dbm_to_watts(default_cell.up_dbm), default_cell.radius_m, default_cell.up_interference_w
            )
        )
        return replace(default_cell, up_dbm=default_cell.up_dbm + self.snr_db - 10 * math.log10(edge_sinr))


Runs = Mapping[AirCase, Sequence[Mapping[str, float]]]
"""For each case, the metrics of each seed by name."""


class AirStudy(Struct, frozen=True, kw_only=True):
    """The parameters of the job, and the values that the experiment sweeps."""

    data: str = "mnist"
    hidden: int = 32
    rounds: int = 20
    lr: float = 0.1
    nodes: int = 20
    snrs_db: tuple[float, ...] = (-40.0, -30.0, -20.0, -10.0, 0.0, 10.0, 20.0)
    sizes: tuple[int, ...] = (5, 20, 80)
    """The numbers of nodes that are compared, at an SNR of 0 dB."""
    cutoffs: tuple[float, ...] = (0.0, DEFAULT_CUTOFF, 1.0, 3.0)
    cutoffs_db: float = -20.0
    """The SNR at which the `cutoffs` are compared."""

    def simulate(self, case: AirCase, seed: int) -> dict[str, float]:
        """Return the metrics of one run by name. Costs are per round, and summed over all nodes."""
        job: dict[str, Any] = {
            "method": {"name": "fedavg", "local_steps": 5},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": self.data, "partition": {"kind": "dirichlet", "alpha": 0.5}},
            "train": {"rounds": self.rounds, "batch_size": 32, "lr": self.lr},
            "evaluation": {"every": self.rounds},
        }
        if case.compressed:
            job["compression"] = {"up": {"ternary": COMPRESSED_FRACTION}, "down": "none"}
        cell_model = case.cell()
        simulation = CellRun(job=job, nodes=case.nodes, cell=cell_model).build_fleet(seed)
        run = simulation.run()
        # A terminal is a node's radio in the cell, and `run.far` counts the digital bytes that pass through it.
        terminals = {
            name: node.port.terminal for name, node in simulation.nodes.items() if node.port.terminal is not None
        }
        digital_s = sum(
            run.far[name].sent / terminal.uncontended_link(0.0).up_bytes_s for name, terminal in terminals.items()
        )
        # The base station has an analogue uplink only if the case is over the air.
        analogue_uplink = simulation.station and simulation.station.air
        transmissions = analogue_uplink.log if analogue_uplink else []
        uplink_s = digital_s + sum(each.seconds for each in transmissions)
        # `up_dbm` is the power in each of the cell's resource blocks, and a sender uses them all.
        digital_j = digital_s * dbm_to_watts(cell_model.up_dbm) * cell_model.blocks
        analogue_j = sum(sum(each.radiated_j.values()) for each in transmissions)
        radiated_j = digital_j + analogue_j
        metrics = {
            "accuracy": run.accuracy(),
            "bytes up": sum(run.far[name].sent for name in terminals) / self.rounds,
            "channel uses": uplink_s * cell_model.bandwidth_hz / self.rounds,
            "uplink ms": 1e3 * uplink_s / self.rounds,
            "radiated mJ": 1e3 * radiated_j / self.rounds,
            "round ms": 1e3 * run.history[-1].closed_at / self.rounds,
        }
        if not analogue_uplink:
            return metrics
        # With Rayleigh fading the gain is exponentially distributed, around a mean that falls with distance.
        silence_probabilities = [
            -math.expm1(
                -(case.cutoff or 0.0) * (abs(terminal.position(0.0)) / cell_model.radius_m) ** cell_model.path_loss
            )
            for terminal in terminals.values()
        ]
        return metrics | {
            "analog uses": sum(each.symbols for each in transmissions) / self.rounds,
            "error dB": fmean(10 * math.log10(each.squared_error / each.signal_energy) for each in transmissions),
            "formula dB": fmean(10 * math.log10(each.expected_error / each.signal_energy) for each in transmissions),
            "first error dB": 10 * math.log10(transmissions[0].squared_error / transmissions[0].signal_energy),
            "silent %": 100 * sum(map(len, analogue_uplink.channel.silent.values())) / (case.nodes * self.rounds),
            "formula %": 100 * fmean(silence_probabilities),
        }


def _metric_by_seed(runs: Runs, case: AirCase, name: str) -> list[float]:
    return [each[name] for each in runs[case]]


def _format_interval(values: Sequence[float]) -> str:
    """Mean ± half of its 95 % interval."""
    mean, low, _ = mean_interval(values)
    if abs(mean) >= 100:
        digits = 0
    elif abs(mean) >= 1:
        digits = 1
    else:
        digits = 3
    return f"{mean:,.{digits}f}" + (f" ± {mean - low:,.{digits}f}" if math.isfinite(low) else "")


def _table(title: str, runs: Runs, cases: Sequence[AirCase], names: Sequence[str]) -> ResultTable:
    rows = [
        [
            str(case),
            *(_format_interval(_metric_by_seed(runs, case, name)) if name in runs[case][0] else "-" for name in names),
        ]
        for case in cases
    ]
    return ResultTable(f"{title} (mean ± half of the 95 % interval)", ("", *names), rows)


def _findings(study: AirStudy, runs: Runs, by_snr: Sequence[AirCase]) -> list[str]:
    digital_accuracies = _metric_by_seed(runs, AirCase(study.nodes, 0.0, None), "accuracy")
    max_deviation_db = max(
        abs(metrics["error dB"] - metrics["formula dB"])
        for seed_runs in runs.values()
        for metrics in seed_runs
        if "error dB" in metrics
    )
    weakest = by_snr[0]
    strongest = by_snr[-1]
    error_drop_db = paired_difference(
        _metric_by_seed(runs, weakest, "first error dB"), _metric_by_seed(runs, strongest, "first error dB")
    )[0]
    snr_gain_db = strongest.snr_db - weakest.snr_db
    findings = [
        format_verdict(
            f"the error of the sum is within {FORMULA_TOLERANCE_DB:g} dB of the formula",
            max_deviation_db <= FORMULA_TOLERANCE_DB,
            f"worst run {max_deviation_db:.3f} dB",
        ),
        format_verdict(
            "the error of the first round falls as the SNR rises",
            abs(error_drop_db - snr_gain_db) <= FORMULA_TOLERANCE_DB,
            f"{error_drop_db:.2f} dB over {snr_gain_db:g} dB",
        ),
    ]
    for case in by_snr:
        claim = f"at {case.snr_db:g} dB the air loses less than {100 * ACCURACY_TOLERANCE:g} point of accuracy"
        findings.append(
            verdict_accuracy_above(
                claim, _metric_by_seed(runs, case, "accuracy"), digital_accuracies, -100 * ACCURACY_TOLERANCE
            )
        )
    for nodes in study.sizes:
        air_uses = _metric_by_seed(runs, AirCase(nodes, 0.0, DEFAULT_CUTOFF), "channel uses")
        digital_uses = _metric_by_seed(runs, AirCase(nodes, 0.0, None), "channel uses")
        ratios = [digital_count / air_count for digital_count, air_count in zip(digital_uses, air_uses, strict=True)]
        # A node that sends over the air also sends a small digital report, with the norm of its signal.
        claim = f"with {nodes} nodes float32 takes more channel uses than the air with its reports"
        findings.append(verdict_above(claim, ratios, [0.0] * len(ratios), " times", margin=1.0))
    return findings


def run(settings: ExperimentSettings, study: AirStudy | None = None) -> ExperimentOutcome:
    if study is None:
        quick_study = AirStudy(snrs_db=(-20.0, 0.0, 20.0), sizes=(5, 20), cutoffs=(0.0, DEFAULT_CUTOFF))
        study = quick_study if settings.quick else AirStudy()
    seeds = settings.seed_range(full=5)
    digital = AirCase(study.nodes, 0.0, None)
    by_snr = [AirCase(study.nodes, snr_db, DEFAULT_CUTOFF) for snr_db in study.snrs_db]
    by_cutoff = [AirCase(study.nodes, study.cutoffs_db, cutoff) for cutoff in study.cutoffs]
    by_size = [
        AirCase(nodes, 0.0, cutoff, compressed)
        for nodes in study.sizes
        for cutoff, compressed in ((None, False), (None, True), (DEFAULT_CUTOFF, False))
    ]
    cases = dict.fromkeys([digital, *by_snr, *by_cutoff, *by_size])
    runs = settings.run_per_seed({case: partial(study.simulate, case) for case in cases}, seeds)

    def line(label: str, name: str, plotted_cases: Sequence[AirCase], dashed: bool = False) -> PlotLine:
        return PlotLine(
            label,
            [
                (snr_db, fmean(_metric_by_seed(runs, case, name)))
                for snr_db, case in zip(study.snrs_db, plotted_cases, strict=True)
            ],
            dashed,
        )

    x = "mean SNR at the cell's edge, dB"
    errors = [line("measured", "error dB", by_snr), line("formula", "formula dB", by_snr, dashed=True)]
    accuracies = [
        line("over the air", "accuracy", by_snr),
        line("digital", "accuracy", [digital] * len(by_snr), dashed=True),
    ]
    costs = ("bytes up", "analog uses", "channel uses", "uplink ms", "radiated mJ", "round ms")
    return ExperimentOutcome(
        setting=setting_of(study, seeds),
        rows=[
            TableRow(str(case), "error of the sum", error, "dB", paper=formula, note="paper: the formula")
            for case, (_, error), (_, formula) in zip(by_snr, errors[0].points, errors[1].points, strict=True)
        ],
        tables=[
            _table("By SNR", runs, [digital, *by_snr], ("error dB", "formula dB", "accuracy")),
            _table("By cutoff", runs, by_cutoff, ("silent %", "formula %", "error dB", "accuracy")),
            _table("A round, by number of nodes", runs, by_size, (*costs, "error dB", "accuracy")),
        ],
        plots=[
            Plot(name="error", title="Error of the sum", x=x, y="dB of the exact sum", lines=errors),
            Plot(name="accuracy", title=f"Accuracy after {study.rounds} rounds", x=x, y="accuracy", lines=accuracies),
        ],
        findings=_findings(study, runs, by_snr),
        assumptions=[
            (
                "The SNR is that of a node at the cell's edge at full power, averaged over fading; "
                "it is set by `up_dbm`."
            ),
            "With digital transmission the sum is exact, and the SNR changes only how long it takes. "
            "The nodes send float32 at the Shannon rate, without errors; `ternary` compresses only the updates.",
            "A channel use is a complex symbol: 1 / bandwidth seconds of the whole band. "
            "For digital bytes, the channel uses are their sending time at the node's rate, times the bandwidth.",
            "`channel uses`, `uplink ms` and `radiated mJ` include everything that the nodes send, "
            "which over the air includes acknowledgements and small digital reports with each signal's norm.",
            "The error is the squared distance to the exact sum of the nodes that send, "
            "divided by the squared norm of that sum. The figure for a run is the mean of its rounds in dB.",
        ],
        simulated=[
            (
                "Training and messages are real; fading, noise, rates and power are modelled. "
                "Nodes know their channel exactly, and are perfectly synchronised."
            )
        ],
    )
