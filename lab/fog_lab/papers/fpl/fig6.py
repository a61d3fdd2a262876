"""FPL, Fig. 6: accuracy, parameters, training time and network overhead. The paper gives no numbers in the text, only their order."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise, product
from statistics import fmean
from typing import Final

from msgspec.structs import replace

from fog_lab.papers.base import ExperimentSettings, Outcome, ResultTable, TableRow, above, held, mean_row, points_above
from fog_lab.papers.fpl.costs import break_even, epoch_bytes, image_bytes, parameters
from fog_lab.papers.fpl.learning import ARMS, SOURCES, VIEWS, FiveSources, LearningCurve, learner
from fog_lab.papers.fpl.runs import AVERAGED, JOINT, FiveSourceRuns, expenses, report, runs

PUBLISHED: Final = {"channels": (32, 64), "hidden": 2048}
"""Widths of the LEAF model."""
READINGS: Final[dict[str, Callable[[LearningCurve], float]]] = {
    "mean of the sources": lambda curve: curve.best.mean,
    "ensemble": lambda curve: curve.best.together,
}
"""Accuracy of a method whose sources answer for themselves."""
SEPARATE: Final = ("transfer images", *AVERAGED)
NETWORK: Final = (
    "Bytes, seconds and joules are those of epochs in the simulator: five sources in an LTE cell with a radius of 500 m "
    "(see `fogctl docs wireless`), the junction and all that follows it at the eNB; sources of 4 GFLOP/s, the eNB's server 50 GFLOP/s. "
    "Places differ by seed. There, ops repeat their first results, because only sizes matter, and evaluations are left out."
)


def run(settings: ExperimentSettings, setup: FiveSources | None = None) -> Outcome:
    """setup: for tests."""
    found = runs(settings, setup)
    outcome = report(found)
    outcome.simulated.append(NETWORK)
    _accuracy(outcome, found)
    _parameters(outcome, found.setup)
    _time_and_bytes(outcome, settings, found)
    _break_even(outcome, found.setup)
    if setup is None and not settings.quick and settings.seeds is None:
        _published_width(outcome, settings, found.setup)
    return outcome


def _accuracy(outcome: Outcome, found: FiveSourceRuns) -> None:
    joint = {arm: found.each(arm, lambda curve: curve.best.together) for arm in (*JOINT, "SL")}
    outcome.rows += [mean_row(arm, "accuracy", values, "accuracy") for arm, values in joint.items()]
    read = {(arm, reading): found.each(arm, value) for arm in SEPARATE for reading, value in READINGS.items()}
    outcome.rows += [mean_row(arm, f"accuracy, {reading}", values, "accuracy") for (arm, reading), values in read.items()]
    alone = [[arm, *(f"{fmean(curve.best.alone[slot] for curve in found.curves[arm]):.3f}" for slot in SOURCES)] for arm in SEPARATE]
    outcome.tables.append(ResultTable("Accuracy of each source alone", ["method", *VIEWS], alone))
    later = [[arm, f"{fmean(curve.ratings[-1].together for curve in found.curves[arm]):.3f}"] for arm in ARMS]
    columns = ("method", "one answer, or the ensemble")
    outcome.tables.append(ResultTable("Accuracy where training stopped: it may still rise while the validation loss does", columns, later))
    outcome.findings += [
        points_above(f"accuracy: transfer images ({reading}) > FPL J→F2", read["transfer images", reading], joint["FPL J→F2"]) for reading in READINGS
    ]
    outcome.findings += [points_above(f"accuracy: {a} > {b}", joint[a], joint[b]) for a, b in pairwise(joint)]
    outcome.findings += [
        points_above(f"accuracy: SL > {arm} ({reading})", joint["SL"], read[arm, reading]) for arm in AVERAGED for reading in READINGS
    ]
    outcome.findings += [points_above(f"accuracy: {arm} is at most 1 point below SL", joint[arm], joint["SL"], -1.0) for arm in JOINT]
    top, bottom = (fmean(joint[arm]) for arm in ("FPL J→F2", "SL"))
    fits = {
        arm: [reading for reading in READINGS if (fmean(read[arm, reading]) < bottom if arm in AVERAGED else fmean(read[arm, reading]) > top)]
        for arm in SEPARATE
    }
    said = "; ".join(f"{arm}: {' and '.join(readings) or 'neither'}" for arm, readings in fits.items())
    outcome.findings.append(
        f"Interpretation of the accuracy whose mean agrees with the paper (transfer images above FPL J→F2, gFL below SL): {said}."
    )


def _parameters(outcome: Outcome, setup: FiveSources) -> None:
    published = replace(setup, **PUBLISHED)
    sizes = {arm: (parameters(setup, arm), parameters(published, arm)) for arm in ARMS}
    for arm, (ours, _) in sizes.items():
        outcome.rows.append(TableRow(row=arm, column="parameters", ours=float(ours), unit="values", note="all nodes together, by formula"))
    cells = [[arm, *(f"{size:,}" for size in both)] for arm, both in sizes.items()]
    outcome.tables.append(ResultTable("Parameters of all nodes together, by formula", ("method", _width(setup), _width(published)), cells))
    for at, each in enumerate((setup, published)):
        for arm in JOINT:
            ratio = sizes[arm][at] / max(size[at] for other, size in sizes.items() if other not in JOINT)
            how = f"{ratio:.2f} times the largest of the others"
            outcome.findings.append(held(f"parameters: {arm} has more than the others, at most twice as many; {_width(each)}", 1 < ratio <= 2, how))


def _width(setup: FiveSources) -> str:
    return f"width {setup.channels[0]}/{setup.channels[1]}/{setup.hidden}"


def _time_and_bytes(outcome: Outcome, settings: ExperimentSettings, found: FiveSourceRuns) -> None:
    setup, rows = found.setup, []
    seconds: dict[str, list[float]] = {}
    moved: dict[str, list[float]] = {}
    for arm, each in expenses(settings, found, ARMS).items():
        whole = [one.of(curve.epochs) for one, curve in zip(each, found.curves[arm], strict=True)]
        seconds[arm], moved[arm] = [one.seconds for one in whole], [one.bytes for one in whole]
        outcome.rows += [mean_row(arm, "training time", seconds[arm], "s, simulated"), mean_row(arm, "network overhead", moved[arm], "B")]
        measured = each[0].epoch.bytes
        formula = epoch_bytes(setup, arm)
        more = f"{measured / formula:.3f}" if formula else "-"
        computing = sum(one.computing_s for one in whole) / sum(seconds[arm])
        cells = (
            f"{measured:,.0f}",
            f"{formula:,.0f}",
            more,
            f"{max(0.0, each[0].start.bytes):,.0f}",
            f"{fmean(one.epoch.seconds for one in each):.1f}",
        )
        rows.append([arm, *cells, f"{computing:.0%}"])
    columns = (
        "method",
        "bytes per epoch",
        "by formula (tensors)",
        "ratio",
        "bytes once",
        "seconds per epoch",
        "part of the time that links without limits take",
    )
    outcome.tables.append(ResultTable("Network and time, over the links of all sources, up and down", columns, rows))
    outcome.assumptions.append(f"Images travel once, one byte a pixel: {image_bytes(setup):,.0f} B by formula.")
    for joint, arm in product(JOINT, AVERAGED):
        outcome.findings.append(above(f"training time: {joint} < {arm}", seconds[arm], seconds[joint], " s"))
    for joint, arm in product(JOINT, (*AVERAGED, "transfer images")):
        outcome.findings.append(above(f"network overhead: {joint} < {arm}", moved[arm], moved[joint], " MB", 1e-6))


def _break_even(outcome: Outcome, setup: FiveSources) -> None:
    rows = []
    for each in (setup, replace(setup, **PUBLISHED)):
        limits = {(arm, joint): break_even(each, arm, joint) for arm, joint in product(AVERAGED, JOINT)}
        rows += [[_width(each), arm, *(f"{limits[arm, joint]:,.0f}" for joint in JOINT)] for arm in AVERAGED]
        shown = ", ".join(f"{joint} below {min(limits[arm, joint] for arm in AVERAGED):,.0f}" for joint in JOINT)
        outcome.findings.append(
            f"FPL sends less per epoch than gFL, as in the paper, only with few examples per source and epoch: {shown}; {_width(each)}."
        )
    columns = ("width", "against", *JOINT)
    outcome.tables.append(ResultTable("Break-even: examples per source and epoch above which FPL sends more than gFL, by formula", columns, rows))


def _published_width(outcome: Outcome, settings: ExperimentSettings, setup: FiveSources) -> None:
    """Time one epoch of the LEAF model on this machine."""
    wide = replace(setup, **PUBLISHED)
    for arm, spent in settings.gather({arm: partial(_epoch_cpu_s, wide, arm) for arm in ("FPL J→F2", "SL")}, _width(wide)).items():
        outcome.rows.append(TableRow(row=arm, column=f"one epoch, {_width(wide)}", ours=spent, unit="CPU s", note="measured, one thread"))


def _epoch_cpu_s(setup: FiveSources, arm: str) -> float:
    model = learner(setup, arm, 0)
    began = time.process_time()
    model.train(range(setup.steps))
    return time.process_time() - began
