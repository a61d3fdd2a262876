"""Over-the-air computation beside the digital sum on the same cell: error and accuracy by SNR, silent nodes by cutoff, costs by number of nodes."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Final

from msgspec import Struct
from msgspec.structs import asdict, replace

from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot, ResultTable, TableRow, above, difference, held
from fog_lab.papers.wireless.runs import CellRun
from fog_sim.links import AirModel, CellModel, watts
from fog_sim.radio.channel import Channel

CUTOFF: Final = AirModel().cutoff
LEAN: Final = 0.01
"""Fraction of its values that a compressed digital update has."""
ALIKE: Final = 0.01
"""Largest loss of accuracy that counts as none."""
FORMULA_DB: Final = 0.1
"""Largest accepted distance between the measured error and the formula's."""


class AirCase(Struct, frozen=True):
    """snr_db: mean at the cell's edge, at full power. cutoff None: digital; lean: with the codec LEAN."""

    nodes: int
    snr_db: float
    cutoff: float | None
    lean: bool = False

    def __str__(self) -> str:
        digital = f"digital, ternary {LEAN:g}" if self.lean else "digital"
        return f"{self.nodes} nodes, {self.snr_db:g} dB, {digital if self.cutoff is None else f'air, cutoff {self.cutoff:g}'}"

    def cell(self) -> CellModel:
        usual = CellModel(air=None if self.cutoff is None else AirModel(cutoff=self.cutoff))
        edge = float(Channel(usual).sinr(watts(usual.up_dbm), usual.radius_m, usual.up_interference_w))
        return replace(usual, up_dbm=usual.up_dbm + self.snr_db - 10 * math.log10(edge))


Runs = Mapping[AirCase, Sequence[Mapping[str, float]]]


class AirStudy(Struct, frozen=True, kw_only=True):
    data: str = "mnist"
    hidden: int = 32
    rounds: int = 20
    lr: float = 0.1
    nodes: int = 20
    snrs_db: tuple[float, ...] = (-40.0, -30.0, -20.0, -10.0, 0.0, 10.0, 20.0)
    sizes: tuple[int, ...] = (5, 20, 80)
    """Numbers of nodes, at 0 dB."""
    cutoffs: tuple[float, ...] = (0.0, CUTOFF, 1.0, 3.0)
    cutoffs_db: float = -20.0

    def play(self, case: AirCase, seed: int) -> dict[str, float]:
        """Figure -> value; costs are those of a round, and of all nodes together."""
        job = {
            "method": {"name": "fedavg", "local_steps": 5},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": self.data, "partition": {"kind": "dirichlet", "alpha": 0.5}},
            "train": {"rounds": self.rounds, "batch_size": 32, "lr": self.lr},
            "evaluation": {"every": self.rounds},
            **({"compression": {"up": {"ternary": LEAN}, "down": "none"}} if case.lean else {}),
        }
        model = case.cell()
        stage = CellRun(job=job, nodes=case.nodes, cell=model).stage(seed)
        run = stage.run()
        terminals = {name: node.port.terminal for name, node in stage.nodes.items() if node.port.terminal is not None}
        frames_s = sum(run.far[name].sent / terminal.alone(0.0).up_bytes_s for name, terminal in terminals.items())
        air = stage.station and stage.station.air
        sent = air.log if air else []
        uplink_s = frames_s + sum(each.seconds for each in sent)
        radiated_j = frames_s * watts(model.up_dbm) * model.blocks + sum(sum(each.radiated_j.values()) for each in sent)
        figures = {
            "accuracy": run.accuracy(),
            "bytes up": sum(run.far[name].sent for name in terminals) / self.rounds,
            "channel uses": uplink_s * model.bandwidth_hz / self.rounds,
            "uplink ms": 1e3 * uplink_s / self.rounds,
            "radiated mJ": 1e3 * radiated_j / self.rounds,
            "round ms": 1e3 * run.history[-1].closed_at / self.rounds,
        }
        if not air:
            return figures
        chances = [-math.expm1(-(case.cutoff or 0.0) * (abs(each.place(0.0)) / model.radius_m) ** model.path_loss) for each in terminals.values()]
        return figures | {
            "analog uses": sum(each.symbols for each in sent) / self.rounds,
            "error dB": fmean(10 * math.log10(each.error / each.squares) for each in sent),
            "formula dB": fmean(10 * math.log10(each.formula / each.squares) for each in sent),
            "first error dB": 10 * math.log10(sent[0].error / sent[0].squares),
            "silent %": 100 * sum(map(len, air.channel.silent.values())) / (case.nodes * self.rounds),
            "formula %": 100 * fmean(chances),
        }


def _of(runs: Runs, case: AirCase, name: str) -> list[float]:
    return [each[name] for each in runs[case]]


def _interval(values: Sequence[float]) -> str:
    """Mean ± half of its 95 % interval."""
    mean, low, _ = difference(values, [0.0] * len(values))
    digits = 0 if abs(mean) >= 100 else 1 if abs(mean) >= 1 else 3
    return f"{mean:,.{digits}f}" + (f" ± {mean - low:,.{digits}f}" if math.isfinite(low) else "")


def _table(title: str, runs: Runs, cases: Sequence[AirCase], names: Sequence[str]) -> ResultTable:
    rows = [[str(case), *(_interval(_of(runs, case, name)) if name in runs[case][0] else "-" for name in names)] for case in cases]
    return ResultTable(f"{title} (mean ± half of the 95 % interval)", ("", *names), rows)


def _findings(study: AirStudy, runs: Runs, by_snr: Sequence[AirCase]) -> list[str]:
    digital = _of(runs, AirCase(study.nodes, 0.0, None), "accuracy")
    off = max(abs(each["error dB"] - each["formula dB"]) for own in runs.values() for each in own if "error dB" in each)
    weakest, strongest = by_snr[0], by_snr[-1]
    fall = difference(_of(runs, weakest, "first error dB"), _of(runs, strongest, "first error dB"))[0]
    rise = strongest.snr_db - weakest.snr_db
    findings = [
        held(f"the error of the sum is within {FORMULA_DB:g} dB of the formula", off <= FORMULA_DB, f"worst run {off:.3f} dB"),
        held("the error of the first round falls as the SNR rises", abs(fall - rise) <= FORMULA_DB, f"{fall:.2f} dB over {rise:g} dB"),
    ]
    for case in by_snr:
        what = f"at {case.snr_db:g} dB the air loses less than {100 * ALIKE:g} point of accuracy"
        findings.append(above(what, _of(runs, case, "accuracy"), digital, " points", 100.0, -100 * ALIKE))
    for nodes in study.sizes:
        ours, others = (_of(runs, AirCase(nodes, 0.0, cutoff), "channel uses") for cutoff in (CUTOFF, None))
        what = f"with {nodes} nodes float32 takes more channel uses than the air with its reports"
        findings.append(above(what, [other / own for other, own in zip(others, ours, strict=True)], [0.0] * len(ours), " times", least=1.0))
    return findings


def run(settings: ExperimentSettings, study: AirStudy | None = None) -> Outcome:
    """study: for tests."""
    study = study or (AirStudy(snrs_db=(-20.0, 0.0, 20.0), sizes=(5, 20), cutoffs=(0.0, CUTOFF)) if settings.quick else AirStudy())
    seeds, digital = settings.repeat(full=5), AirCase(study.nodes, 0.0, None)
    by_snr = [AirCase(study.nodes, snr_db, CUTOFF) for snr_db in study.snrs_db]
    by_cutoff = [AirCase(study.nodes, study.cutoffs_db, cutoff) for cutoff in study.cutoffs]
    by_size = [AirCase(nodes, 0.0, *way) for nodes in study.sizes for way in ((None, False), (None, True), (CUTOFF, False))]
    cases = dict.fromkeys([digital, *by_snr, *by_cutoff, *by_size])
    runs = settings.by_seed({case: partial(study.play, case) for case in cases}, seeds)

    def line(label: str, name: str, shown: Sequence[AirCase], dashed: bool = False) -> Line:
        return Line(label, [(snr_db, fmean(_of(runs, case, name))) for snr_db, case in zip(study.snrs_db, shown, strict=True)], dashed)

    x = "mean SNR at the cell's edge, dB"
    errors = [line("measured", "error dB", by_snr), line("formula", "formula dB", by_snr, dashed=True)]
    accuracies = [line("over the air", "accuracy", by_snr), line("digital", "accuracy", [digital] * len(by_snr), dashed=True)]
    costs = ("bytes up", "analog uses", "channel uses", "uplink ms", "radiated mJ", "round ms")
    return Outcome(
        setting=asdict(study) | {"seeds": list(seeds)},
        rows=[
            TableRow(row=str(case), column="error of the sum", paper=formula, ours=error, unit="dB", note="paper: the formula")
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
            "The SNR is that of a node at the cell's edge at full power, in the mean over fading; it is set by `up_dbm`.",
            "The digital sum is exact at any SNR, which changes only its time. Its nodes send float32 at the Shannon rate, without errors; "
            "`ternary` compresses only the updates.",
            "A channel use is a complex symbol: 1 / bandwidth seconds of the whole band. Bytes take their seconds at their node's rate, "
            "times the bandwidth.",
            "`channel uses`, `uplink ms` and `radiated mJ` include everything that the nodes send, "
            "which over the air includes reports and acknowledgements.",
            "The error is the squared distance to the exact sum of the nodes that send, divided by the squared norm of that sum. "
            "The figure for a run is the mean of its rounds in dB.",
        ],
        simulated=[
            "Training and messages are real; fading, noise, rates and power are modelled. Nodes know their channel exactly, and send in step."
        ],
    )
