"""Reproduces Fig. 6 of the flexible parallel learning (FPL) paper: accuracy, parameters, training time and traffic.

In the paper (Malandrino and Chiasserini 2021), five sources see the same images, each through its own distortion (its
view). Its text gives no numbers, so the verdicts check the order of the arms, the compared methods:

- JOINT_ARMS are FPL, in which a junction layer J merges the sources' features before the dense layer F1 or F2.
- SL is split learning.
- AVERAGED_ARMS (gFL) give each source its own model, and average only some layers.
- "transfer images" is centralised training.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise, product
from statistics import fmean
from typing import Final

from msgspec.structs import replace

from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    TableRow,
    mean_row,
    verdict_above,
    verdict_accuracy_above,
)
from fog_lab.papers.fpl.costs import break_even_examples, count_parameters, epoch_bytes, image_bytes
from fog_lab.papers.fpl.learning import ARMS, SOURCES, VIEWS, FiveSourceSetup, LearningCurve, build_arm_model
from fog_lab.papers.fpl.runs import (
    AVERAGED_ARMS,
    JOINT_ARMS,
    FiveSourceRuns,
    new_outcome,
    simulate_costs,
    train_all_arms,
)

PUBLISHED_WIDTHS: Final = {"channels": (32, 64), "hidden": 2048}
"""The widths of the paper's model, the CNN of the LEAF benchmark. The default setup is narrower."""
ACCURACY_DEFINITIONS: Final[dict[str, Callable[[LearningCurve], float]]] = {
    "mean of the sources": lambda curve: curve.best.mean,
    "ensemble": lambda curve: curve.best.together,
}
"""Two ways to define the accuracy of a method in which each source makes its own prediction."""
PER_SOURCE_ARMS: Final = ("transfer images", *AVERAGED_ARMS)
NETWORK_NOTE: Final = (
    "Bytes, seconds and joules come from simulated epochs. The five sources are in an LTE cell with a radius of 500 m "
    "(see `fogctl docs wireless`), at positions that depend on the seed. The junction and all later layers run on a "
    "server at the base station (eNB). A source computes 4 GFLOP/s, and the server 50 GFLOP/s. "
    "Only sizes matter for these costs, so the simulation runs each computation once and reuses its result. "
    "Evaluations are left out."
)


def run(settings: ExperimentSettings, setup: FiveSourceSetup | None = None) -> ExperimentOutcome:
    results = train_all_arms(settings, setup)
    outcome = new_outcome(results)
    outcome.simulated.append(NETWORK_NOTE)
    _report_accuracy(outcome, results)
    _report_parameters(outcome, results.setup)
    _report_time_and_bytes(outcome, settings, results)
    _report_break_even(outcome, results.setup)
    if setup is None and not settings.quick and settings.seeds is None:
        _report_published_width(outcome, settings, results.setup)
    return outcome


def _report_accuracy(outcome: ExperimentOutcome, results: FiveSourceRuns) -> None:
    """Add the accuracies, and the verdicts on their order."""
    joint_accuracies = {
        arm: results.values_by_seed(arm, lambda curve: curve.best.together) for arm in (*JOINT_ARMS, "SL")
    }
    outcome.rows += [mean_row(arm, "accuracy", values, "accuracy") for arm, values in joint_accuracies.items()]
    per_source_accuracies = {
        (arm, definition): results.values_by_seed(arm, value)
        for arm in PER_SOURCE_ARMS
        for definition, value in ACCURACY_DEFINITIONS.items()
    }
    outcome.rows += [
        mean_row(arm, f"accuracy, {definition}", values, "accuracy")
        for (arm, definition), values in per_source_accuracies.items()
    ]
    per_source_rows = [
        [arm, *(f"{fmean(curve.best.alone[source] for curve in results.curves[arm]):.3f}" for source in SOURCES)]
        for arm in PER_SOURCE_ARMS
    ]
    outcome.add_table("Accuracy of each source alone", ["method", *VIEWS], per_source_rows)
    last_epoch_rows = [
        [arm, f"{fmean(curve.ratings[-1].together for curve in results.curves[arm]):.3f}"] for arm in ARMS
    ]
    columns = ("method", "one answer, or the ensemble")
    outcome.add_table(
        "Accuracy where training stopped: it may still rise while the validation loss does", columns, last_epoch_rows
    )
    outcome.findings += [
        verdict_accuracy_above(
            f"accuracy: transfer images ({definition}) > FPL J→F2",
            per_source_accuracies["transfer images", definition],
            joint_accuracies["FPL J→F2"],
        )
        for definition in ACCURACY_DEFINITIONS
    ]
    outcome.findings += [
        verdict_accuracy_above(f"accuracy: {better} > {worse}", joint_accuracies[better], joint_accuracies[worse])
        for better, worse in pairwise(joint_accuracies)
    ]
    outcome.findings += [
        verdict_accuracy_above(
            f"accuracy: SL > {arm} ({definition})", joint_accuracies["SL"], per_source_accuracies[arm, definition]
        )
        for arm in AVERAGED_ARMS
        for definition in ACCURACY_DEFINITIONS
    ]
    outcome.findings += [
        verdict_accuracy_above(
            # The last argument is the margin, in percentage points.
            f"accuracy: {arm} is at most 1 point below SL",
            joint_accuracies[arm],
            joint_accuracies["SL"],
            -1.0,
        )
        for arm in JOINT_ARMS
    ]
    fpl_accuracy = fmean(joint_accuracies["FPL J→F2"])
    split_accuracy = fmean(joint_accuracies["SL"])

    def agrees_with_paper(arm: str, definition: str) -> bool:
        accuracy = fmean(per_source_accuracies[arm, definition])
        if arm in AVERAGED_ARMS:
            return accuracy < split_accuracy
        return accuracy > fpl_accuracy

    matching_definitions = {
        arm: [definition for definition in ACCURACY_DEFINITIONS if agrees_with_paper(arm, definition)]
        for arm in PER_SOURCE_ARMS
    }
    summary = "; ".join(
        f"{arm}: {' and '.join(definitions) or 'neither'}" for arm, definitions in matching_definitions.items()
    )
    outcome.findings.append(
        "Interpretation of the accuracy whose mean agrees with the paper (transfer images above FPL J→F2, "
        f"gFL below SL): {summary}."
    )


def _report_parameters(outcome: ExperimentOutcome, setup: FiveSourceSetup) -> None:
    published = replace(setup, **PUBLISHED_WIDTHS)
    sizes = {arm: (count_parameters(setup, arm), count_parameters(published, arm)) for arm in ARMS}
    for arm, (ours, _) in sizes.items():
        outcome.rows.append(TableRow(arm, "parameters", float(ours), "values", note="all nodes together, by formula"))
    cells = [[arm, *(f"{size:,}" for size in arm_sizes)] for arm, arm_sizes in sizes.items()]
    outcome.add_table(
        "Parameters of all nodes together, by formula",
        ("method", _format_width(setup), _format_width(published)),
        cells,
    )
    for width_index, width_setup in enumerate((setup, published)):
        for arm in JOINT_ARMS:
            largest_other = max(size[width_index] for other, size in sizes.items() if other not in JOINT_ARMS)
            ratio = sizes[arm][width_index] / largest_other
            evidence = f"{ratio:.2f} times the largest of the others"
            outcome.add_verdict(
                f"parameters: {arm} has more than the others, at most twice as many; {_format_width(width_setup)}",
                1 < ratio <= 2,
                evidence,
            )


def _format_width(setup: FiveSourceSetup) -> str:
    return f"width {setup.channels[0]}/{setup.channels[1]}/{setup.hidden}"


def _report_time_and_bytes(outcome: ExperimentOutcome, settings: ExperimentSettings, results: FiveSourceRuns) -> None:
    """Add the simulated training time and traffic, and the verdicts on their order."""
    setup = results.setup
    rows = []
    seconds: dict[str, list[float]] = {}
    total_bytes: dict[str, list[float]] = {}
    for arm, seed_costs in simulate_costs(settings, results, ARMS).items():
        totals = [
            cost.total_for_epochs(curve.epochs) for cost, curve in zip(seed_costs, results.curves[arm], strict=True)
        ]
        seconds[arm] = [cost.seconds for cost in totals]
        total_bytes[arm] = [cost.bytes for cost in totals]
        outcome.rows += [
            mean_row(arm, "training time", seconds[arm], "s, simulated"),
            mean_row(arm, "network overhead", total_bytes[arm], "B"),
        ]
        measured = seed_costs[0].epoch.bytes
        formula = epoch_bytes(setup, arm)
        ratio_text = f"{measured / formula:.3f}" if formula else "-"
        compute_share = sum(cost.computing_s for cost in totals) / sum(seconds[arm])
        cells = (
            f"{measured:,.0f}",
            f"{formula:,.0f}",
            ratio_text,
            f"{max(0.0, seed_costs[0].start.bytes):,.0f}",
            f"{fmean(cost.epoch.seconds for cost in seed_costs):.1f}",
        )
        rows.append([arm, *cells, f"{compute_share:.0%}"])
    columns = (
        "method",
        "bytes per epoch",
        "by formula (tensors)",
        "ratio",
        "bytes once",
        "seconds per epoch",
        "part of the time that links without limits take",
    )
    outcome.add_table("Network and time, over the links of all sources, up and down", columns, rows)
    outcome.assumptions.append(f"Images travel once, one byte a pixel: {image_bytes(setup):,.0f} B by formula.")
    for joint_arm, arm in product(JOINT_ARMS, AVERAGED_ARMS):
        outcome.findings.append(
            verdict_above(f"training time: {joint_arm} < {arm}", seconds[arm], seconds[joint_arm], " s")
        )
    for joint_arm, arm in product(JOINT_ARMS, (*AVERAGED_ARMS, "transfer images")):
        outcome.findings.append(
            verdict_above(
                # The last argument scales bytes to megabytes.
                f"network overhead: {joint_arm} < {arm}",
                total_bytes[arm],
                total_bytes[joint_arm],
                " MB",
                1e-6,
            )
        )


def _report_break_even(outcome: ExperimentOutcome, setup: FiveSourceSetup) -> None:
    rows = []
    for width_setup in (setup, replace(setup, **PUBLISHED_WIDTHS)):
        limits = {
            (arm, joint_arm): break_even_examples(width_setup, arm, joint_arm)
            for arm, joint_arm in product(AVERAGED_ARMS, JOINT_ARMS)
        }
        rows += [
            [_format_width(width_setup), arm, *(f"{limits[arm, joint_arm]:,.0f}" for joint_arm in JOINT_ARMS)]
            for arm in AVERAGED_ARMS
        ]
        summary = ", ".join(
            f"{joint_arm} below {min(limits[arm, joint_arm] for arm in AVERAGED_ARMS):,.0f}" for joint_arm in JOINT_ARMS
        )
        outcome.findings.append(
            "FPL sends less per epoch than gFL, as in the paper, only with few examples per source and epoch: "
            f"{summary}; {_format_width(width_setup)}."
        )
    columns = ("width", "against", *JOINT_ARMS)
    outcome.add_table(
        "Break-even: examples per source and epoch above which FPL sends more than gFL, by formula", columns, rows
    )


def _report_published_width(outcome: ExperimentOutcome, settings: ExperimentSettings, setup: FiveSourceSetup) -> None:
    """Time one epoch of the LEAF model on this machine."""
    published_setup = replace(setup, **PUBLISHED_WIDTHS)
    timings = {arm: partial(_epoch_cpu_s, published_setup, arm) for arm in ("FPL J→F2", "SL")}
    for arm, cpu_s in settings.run_all(timings, _format_width(published_setup)).items():
        outcome.rows.append(
            TableRow(arm, f"one epoch, {_format_width(published_setup)}", cpu_s, "CPU s", note="measured, one thread")
        )


def _epoch_cpu_s(setup: FiveSourceSetup, arm: str) -> float:
    model = build_arm_model(setup, arm, 0)
    started_at = time.process_time()
    model.train(range(setup.steps))
    return time.process_time() - started_at
