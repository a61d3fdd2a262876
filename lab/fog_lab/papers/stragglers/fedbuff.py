"""Compares buffered asynchronous rounds (FedBuff, Nguyen et al. 2022) with synchronous rounds that drop stragglers.

The measure is the simulated time to a target accuracy, on nodes of unequal speed. FedBuff's server updates the model
whenever `buffer` updates have arrived.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from statistics import fmean, geometric_mean
from typing import Any, Final

from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    HeatMap,
    ImageGallery,
    Plot,
    PlotLine,
    ResultTable,
    TableRow,
    format_verdict,
    mean_row,
    setting_of,
    summary_row,
)
from fog_lab.papers.stragglers.fedbuff_runs import DROP_STRAGGLERS_JOB, SIMULATION_NOTES, StragglerFleet, TimeToAccuracy

TARGETS: Final = {"iid": 0.95, "shards": 0.90}
"""The target accuracy for each partition of the data. With "shards", a node has only a few of the classes."""
MAX_TIME_RATIOS: Final = {"iid": 0.5, "shards": 1.0}
"""The highest passing value for the geometric mean of asynchronous time divided by synchronous time."""
MAX_EVALUATIONS: Final = 80
"""The number of evaluations after which a run ends even if it has not reached its target."""
UNTARGETED_EVALUATIONS: Final = 40
SYNC = "synchronous"
SYNC_DOUBLE_SERVER_LR = "synchronous, server step 2"
BUFFERED = "buffer 4"
BUFFER_OF_ONE = "buffer 1, server step 0.99"
JOBS: Final[dict[str, dict[str, Any]]] = {
    SYNC: DROP_STRAGGLERS_JOB,
    SYNC_DOUBLE_SERVER_LR: {
        **DROP_STRAGGLERS_JOB,
        # With `beta1` 0 there is no momentum, so the server only doubles the mean update.
        "method": {"server_optimizer": "momentum", "beta1": 0.0, "server_lr": 2.0},
    },
    BUFFERED: {"rounds": {"mode": "async", "buffer": 4}},
}
"""The sections that each compared variant adds to the job file."""
BUFFER_OF_ONE_JOB: Final = {"rounds": {"mode": "async", "buffer": 1, "server_lr": 0.99}}
"""The server's learning rate is 0.99 because job validation refuses 1 with this buffer."""

RunsByCase = Mapping[tuple[str, str], Sequence[TimeToAccuracy]]
"""The runs of all seeds, by partition and job."""


def run(
    settings: ExperimentSettings,
    fleet: StragglerFleet = StragglerFleet(),
    targets: Mapping[str, float] = TARGETS,
    untargeted_evaluations: int = UNTARGETED_EVALUATIONS,
) -> ExperimentOutcome:
    seeds = settings.seed_range(full=5, quick=1)
    cases = {
        (partition, name): partial(fleet.run_to_target, job_sections, partition, targets[partition], MAX_EVALUATIONS)
        for partition in targets
        for name, job_sections in JOBS.items()
    }
    results = settings.run_per_seed(cases, seeds, "to the target")
    untargeted_cases = {
        name: partial(fleet.run_to_target, job_sections, "iid", math.inf, untargeted_evaluations)
        for name, job_sections in ((BUFFERED, JOBS[BUFFERED]), (BUFFER_OF_ONE, BUFFER_OF_ONE_JOB))
    }
    untargeted_results = settings.run_per_seed(untargeted_cases, seeds, "without a target")
    return ExperimentOutcome(
        rows=time_rows(results, targets)
        + [_worst_accuracy_row(name, seed_results) for name, seed_results in untargeted_results.items()],
        tables=[_table(results, seeds)],
        plots=first_seed_plots(results, targets),
        setting=setting_of(fleet, seeds),
        findings=[
            _verdict(partition, targets[partition], results[partition, BUFFERED], results[partition, SYNC])
            for partition in targets
        ],
        assumptions=[
            "A synchronous round closes as soon as 80 % of the nodes have answered, and drops the other updates.",
            (
                "The nodes use the same learning rate in all jobs, "
                "and the jobs are evaluated after about the same numbers of updates."
            ),
            "Buffer and server step were chosen on the seeds 100 and 101.",
            f"A run ends after {MAX_EVALUATIONS} evaluations, one without a target after {untargeted_evaluations}.",
        ],
        simulated=list(SIMULATION_NOTES),
    )


def time_row(row: str, column: str, results: Sequence[TimeToAccuracy]) -> TableRow:
    """Return a report row with the mean time to the target over the seeds, or without a time if any seed missed it."""
    times = [run_result.seconds for run_result in results if run_result.seconds is not None]
    note = (
        f"{fmean(run_result.updates for run_result in results):.0f} updates, "
        f"staleness {fmean(run_result.staleness for run_result in results):.1f}"
    )
    if len(times) < len(results):
        note += (
            f"; {len(results) - len(times)} of {len(results)} seeds miss the target, "
            f"last accuracy {fmean(run_result.curve[-1][1] for run_result in results):.3f}"
        )
    extra_json = {"values": [run_result.seconds for run_result in results]}
    return summary_row(row, column, times if len(times) == len(results) else [], "s", note=note, extra_json=extra_json)


def _worst_accuracy_row(name: str, results: Sequence[TimeToAccuracy]) -> TableRow:
    """Return a row with the lowest accuracy in the second half of each run."""
    lowest = [min(accuracy for _, accuracy in run_result.curve[len(run_result.curve) // 2 :]) for run_result in results]
    note = f"best {fmean(max(accuracy for _, accuracy in run_result.curve) for run_result in results):.3f}"
    return mean_row("iid, worst rating of the second half", name, lowest, "accuracy", note=note)


def _table(results: RunsByCase, seeds: Sequence[int]) -> ResultTable:
    rows = [
        [*case, *("-" if run_result.seconds is None else f"{run_result.seconds:.1f}" for run_result in seed_results)]
        for case, seed_results in results.items()
    ]
    return ResultTable(
        "Simulated seconds to the target", ("partition", "rounds", *(f"seed {seed}" for seed in seeds)), rows
    )


def time_rows(results: RunsByCase, targets: Mapping[str, float]) -> list[TableRow]:
    return [
        time_row(f"{partition} to {targets[partition]:g}", name, runs) for (partition, name), runs in results.items()
    ]


def first_seed_plots(results: RunsByCase, partitions: Iterable[str]) -> list[Plot | HeatMap | ImageGallery]:
    return [
        Plot(
            name=partition,
            title=f"{partition}, first seed",
            x="simulated seconds",
            y="accuracy",
            lines=[PlotLine(name, runs[0].curve) for (each, name), runs in results.items() if each == partition],
        )
        for partition in partitions
    ]


def _verdict(
    partition: str, target: float, buffered: Sequence[TimeToAccuracy], synchronous: Sequence[TimeToAccuracy]
) -> str:
    """Judge the ratio of asynchronous to synchronous time.

    A synchronous run that misses the target counts with the time of its last evaluation, which favours it.
    """
    claim = (
        f"{partition}: "
        f"asynchronous rounds reach {target:g} in at most {MAX_TIME_RATIOS[partition]:g} of the synchronous time"
    )
    ratios = [
        async_run.seconds / sync_run.curve[-1][0]
        for async_run, sync_run in zip(buffered, synchronous, strict=True)
        if async_run.seconds is not None
    ]
    if len(ratios) < len(buffered):
        return format_verdict(claim, False, f"{len(buffered) - len(ratios)} seeds miss the target")
    mean = geometric_mean(ratios)
    return format_verdict(
        claim,
        mean <= MAX_TIME_RATIOS[partition],
        f"geometric mean {mean:.2f} of {len(ratios)} seeds, {min(ratios):.2f} to {max(ratios):.2f}",
    )
