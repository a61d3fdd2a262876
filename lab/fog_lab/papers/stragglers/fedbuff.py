"""Asynchronous rounds beside synchronous ones that drop their slowest nodes: simulated time to an accuracy, on nodes of unequal speed."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean, geometric_mean
from typing import Any, Final

from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot, ResultTable, TableRow, held, mean_row, mean_std
from fog_lab.papers.stragglers.fedbuff_runs import DROPPING, SIMULATED, Race, RaceFleet

TARGETS: Final = {"iid": 0.95, "shards": 0.90}
BARS: Final = {"iid": 0.5, "shards": 1.0}
"""Largest geometric mean of: asynchronous time / synchronous time."""
RATINGS: Final = 80
"""A run that has not reached its target ends after so many."""
LASTING: Final = 40
"""Ratings of a run without a target."""
SYNC, LONG_STEP, BUFFERED, SINGLE = "synchronous", "synchronous, server step 2", "buffer 4", "buffer 1, server step 0.99"
JOBS: Final[dict[str, dict[str, Any]]] = {
    SYNC: DROPPING,
    LONG_STEP: {**DROPPING, "method": {"server_optimizer": "momentum", "beta1": 0.0, "server_lr": 2.0}},
    BUFFERED: {"rounds": {"mode": "async", "buffer": 4}},
}
FULL_STEPS: Final = {"rounds": {"mode": "async", "buffer": 1, "server_lr": 0.99}}
"""The job's reader refuses 1."""


def run(settings: ExperimentSettings, fleet: RaceFleet | None = None, targets: Mapping[str, float] = TARGETS, lasting: int = LASTING) -> Outcome:
    """fleet, targets, lasting: for tests."""
    fleet, seeds = fleet or RaceFleet(), settings.repeat(full=5, quick=1)
    cases = {(part, name): partial(fleet.race, keys, part, targets[part], RATINGS) for part in targets for name, keys in JOBS.items()}
    races = settings.by_seed(cases, seeds, "to the target")
    steady = {name: partial(fleet.race, keys, "iid", math.inf, lasting) for name, keys in ((BUFFERED, JOBS[BUFFERED]), (SINGLE, FULL_STEPS))}
    ends = settings.by_seed(steady, seeds, "without a target")
    return Outcome(
        rows=[time_row(f"{part} to {targets[part]:g}", name, each) for (part, name), each in races.items()]
        + [_lowest(*each) for each in ends.items()],
        tables=[_table(races, seeds)],
        plots=[_plot(part, {name: each[0] for (own, name), each in races.items() if own == part}) for part in targets],
        setting={name: getattr(fleet, name) for name in fleet.__struct_fields__} | {"seeds": list(seeds)},
        findings=[_verdict(part, targets[part], races[part, BUFFERED], races[part, SYNC]) for part in targets],
        assumptions=[
            "A synchronous round closes as soon as 80 % of the nodes have answered, and drops the other updates.",
            "The nodes use the same learning rate in all jobs, and the jobs are evaluated after about the same numbers of updates.",
            "Buffer and server step were chosen on the seeds 100 and 101.",
            f"A run ends after {RATINGS} evaluations, one without a target after {lasting}.",
        ],
        simulated=list(SIMULATED),
    )


def time_row(row: str, column: str, races: Sequence[Race]) -> TableRow:
    times = [race.seconds for race in races if race.seconds is not None]
    mean, std = mean_std(times) if len(times) == len(races) else (None, None)
    note = f"{fmean(race.updates for race in races):.0f} updates, staleness {fmean(race.staleness for race in races):.1f}"
    if len(times) < len(races):
        note += f"; {len(races) - len(times)} of {len(races)} seeds miss the target, last accuracy {fmean(race.curve[-1][1] for race in races):.3f}"
    return TableRow(row=row, column=column, ours=mean, std=std, unit="s", note=note, more={"values": [race.seconds for race in races]})


def _lowest(name: str, races: Sequence[Race]) -> TableRow:
    """The worst rating in the second half of each run."""
    lowest = [min(accuracy for _, accuracy in race.curve[len(race.curve) // 2 :]) for race in races]
    note = f"best {fmean(max(accuracy for _, accuracy in race.curve) for race in races):.3f}"
    return mean_row("iid, worst rating of the second half", name, lowest, "accuracy", note=note)


def _table(races: Mapping[tuple[str, str], Sequence[Race]], seeds: Sequence[int]) -> ResultTable:
    rows = [[*case, *("-" if race.seconds is None else f"{race.seconds:.1f}" for race in each)] for case, each in races.items()]
    return ResultTable("Simulated seconds to the target", ("partition", "rounds", *(f"seed {seed}" for seed in seeds)), rows)


def _plot(partition: str, races: Mapping[str, Race]) -> Plot:
    lines = [Line(name, race.curve) for name, race in races.items()]
    return Plot(name=partition, title=f"{partition}, first seed", x="simulated seconds", y="accuracy", lines=lines)


def _verdict(partition: str, target: float, buffered: Sequence[Race], synchronous: Sequence[Race]) -> str:
    """A synchronous run that misses the target counts with its last rating, which is too early."""
    claim = f"{partition}: asynchronous rounds reach {target:g} in at most {BARS[partition]:g} of the synchronous time"
    ratios = [ours.seconds / other.curve[-1][0] for ours, other in zip(buffered, synchronous, strict=True) if ours.seconds is not None]
    if len(ratios) < len(buffered):
        return held(claim, False, f"{len(buffered) - len(ratios)} seeds miss the target")
    mean = geometric_mean(ratios)
    return held(claim, mean <= BARS[partition], f"geometric mean {mean:.2f} of {len(ratios)} seeds, {min(ratios):.2f} to {max(ratios):.2f}")
