"""Three UAVs learn where to fly: each mix of the method marl, beside the survey's figures for value decomposition and QMIX (Chen et al. 2021)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Final

from fog_lab.papers.base import Animation, ExperimentSettings, Line, Outcome, Plot, ResultTable, TableRow, above, mean_row
from fog_lab.papers.marl.optimum import optimum
from fog_lab.papers.marl.runs import LEARNERS, LOCAL, OWN, RATED, SMOOTHED, SPLIT, TEAM, UAV, Flown, UavTeam, UpdateBytes, with_interval

PAPER_GAIN: Final = 54.0
"""Per cent by which value decomposition is better than independent agents, whose reward the survey does not tell."""
PAPER_SLOWER: Final = 31.0
"""Per cent by which QMIX converges more slowly."""
SHARES: Final = (0.9, 0.95)

_Runs = Mapping[str, Sequence[Flown]]


def run(settings: ExperimentSettings, team: UavTeam | None = None) -> Outcome:
    """team: for tests."""
    team, seeds = team or UavTeam(rounds=20 if settings.quick else 100), settings.repeat(full=10)
    runs = settings.by_seed({name: partial(team.flown, name) for name in LEARNERS}, seeds)
    sizes = settings.gather({name: partial(team.update_bytes, name) for name in LEARNERS}, "bytes")
    served = {name: [run.served for run in each] for name, each in runs.items()}
    yardsticks = [
        TableRow(row="served fraction", column="random flight", ours=fmean(map(team.at_random, seeds))),
        TableRow(row="served fraction", column="optimum", ours=optimum(UAV, team.agents), note="computed: a planner that steers all UAVs"),
    ]
    return Outcome(
        rows=[*_rows(runs, served), *yardsticks],
        tables=[_means(runs), _gains(served), _bytes(sizes)],
        plots=[_plot(runs)],
        animations=[Animation(name, f"{title}, first seed", runs[title][0].flight) for name, title in (("vdn", "vdn"), ("independent", OWN))],
        setting=team.setting(seeds),
        findings=[above("vdn serves more than learners that share the team's reward", served["vdn"], served[TEAM])],
        assumptions=[
            "The survey gives neither its field nor the reward of its independent agents. Ours is `uav` with its defaults, and three rewards.",
            RATED,
            f"Updates to a share of the end: until the served fraction of the evaluation episodes, as the mean of the last {SMOOTHED} rounds, "
            "first reaches that share of its own last value. A mix that ends low gets there early.",
            "Tuned on other seeds: the scale of the observations, discount, replay and exploration, with vdn and team side by side. "
            "Of the learning rates 0.001, 0.002 and 0.004, the second was within 0.02 of the best for each mix; own requests were not tuned.",
            "CPU is that of the whole job with its episodes, in one process; it varies with the machine and its load.",
        ],
        simulated=[LOCAL, "Measured bytes are the real frames of one round between simulated nodes, without checkpoint replicas."],
    )


def _rows(runs: _Runs, served: Mapping[str, list[float]]) -> Iterator[TableRow]:
    def more(ours: Sequence[float], others: Sequence[float]) -> float | None:
        return 100 * (fmean(ours) / fmean(others) - 1) if any(others) else None

    for name in (OWN, SPLIT, TEAM):
        yield TableRow(row="vdn serves more than", column=name, paper=PAPER_GAIN, ours=more(served["vdn"], served[name]), unit="%")
    for share in SHARES:
        qmix, vdn = ([run.updates_to(share) for run in runs[name]] for name in ("qmix", "vdn"))
        note = f"more in {sum(ours > other for ours, other in zip(qmix, vdn, strict=True))} of {len(vdn)} seeds"
        yield TableRow(
            row="qmix needs more than vdn", column=f"updates to {share:.0%}", paper=PAPER_SLOWER, ours=more(qmix, vdn), unit="%", note=note
        )
    yield TableRow(
        row="qmix needs more than vdn", column="CPU", ours=more(*([run.cpu_s for run in runs[name]] for name in ("qmix", "vdn"))), unit="%"
    )
    for name, values in served.items():
        yield mean_row("served fraction", name, values)


def _means(runs: _Runs) -> ResultTable:
    rows = [
        [
            name,
            with_interval([run.served for run in each]),
            with_interval([run.returned for run in each], ".1f"),
            *(with_interval([run.updates_to(share) for run in each], ".0f") for share in SHARES),
            f"{fmean(1000 * run.cpu_s / run.curve[-1][0] for run in each):.1f}",
        ]
        for name, each in runs.items()
    ]
    columns = ("mix", "served fraction", "return", *(f"updates to {share:.0%}" for share in SHARES), "CPU ms per update")
    return ResultTable("Each mix, with 95 % intervals", columns, rows)


def _gains(served: Mapping[str, list[float]]) -> ResultTable:
    gains = {name: [ours - other for ours, other in zip(served["vdn"], values, strict=True)] for name, values in served.items() if name != "vdn"}
    rows = [[name, with_interval(each, "+.3f"), f"{sum(gain > 0 for gain in each)} of {len(each)}"] for name, each in gains.items()]
    return ResultTable("Served fraction of vdn above the others, with paired 95 % intervals", ("mix", "difference", "seeds with vdn above"), rows)


def _bytes(sizes: Mapping[str, UpdateBytes]) -> ResultTable:
    rows = [[name, *(f"{size:,.0f}" for size in (each.measured, each.payload, *each.formulas.values()))] for name, each in sizes.items()]
    columns = ("mix", "measured", "measured payload", *(f"formula: {title}" for title in sizes["vdn"].formulas))
    return ResultTable("Bytes per update, of all nodes", columns, rows)


def _plot(runs: _Runs) -> Plot:
    lines = [
        Line(name, [(points[0][0], fmean(served for _, served in points)) for points in zip(*(run.curve for run in each), strict=True)])
        for name, each in runs.items()
    ]
    return Plot(name="served", title="Evaluation episodes, mean over the seeds", x="updates", y="served fraction", lines=lines)
