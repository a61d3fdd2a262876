"""Compares two kinds of multi-agent reinforcement learning for teams of 2 to 6 drones (UAVs).

This is the experiment `marl-agents`. One central agent chooses among all 5^n joint actions of n UAVs. Value
decomposition (VDN, Sunehag et al. 2018) has one agent per UAV, and trains the sum of their Q-values. The score,
`served`, is the fraction of the ground users' requests that the UAVs serve.
"""

from __future__ import annotations

from functools import partial
from statistics import fmean

from msgspec.structs import replace

from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    Plot,
    PlotLine,
    ResultTable,
    mean_row,
    verdict_above,
)
from fog_lab.papers.marl.runs import (
    EVALUATION_NOTE,
    LOCAL_MODE_NOTE,
    SINGLE_AGENT,
    UAV_SETTINGS,
    UavTeam,
    format_with_interval,
)

RANDOM_FLIGHT = "random flight"


def run(settings: ExperimentSettings, team: UavTeam | None = None) -> ExperimentOutcome:
    """Run the experiment.

    Its `agents` is the largest team size, and its `updates` the number of optimiser steps in each round.
    """
    team = team or (UavTeam(agents=4, rounds=20) if settings.quick else UavTeam(agents=6))
    seeds = settings.seed_range(full=5)
    teams = {count: replace(team, agents=count) for count in range(2, team.agents + 1)}
    algorithms = (SINGLE_AGENT, "vdn")
    runs = settings.run_per_seed(
        {
            (f"{count} UAVs", name): partial(sized_team.train_and_evaluate, name)
            for count, sized_team in teams.items()
            for name in algorithms
        },
        seeds,
    )
    served = {
        count: {RANDOM_FLIGHT: list(map(sized_team.random_served_fraction, seeds))}
        | {name: [run.served for run in runs[f"{count} UAVs", name]] for name in algorithms}
        for count, sized_team in teams.items()
    }
    table_rows = [
        [
            str(count),
            # `actions` is the number of actions of one UAV.
            str(UAV_SETTINGS.spaces(count).actions ** count),
            *map(format_with_interval, values.values()),
            *(f"{fmean(run.cpu_s for run in runs[f'{count} UAVs', name]):.0f}" for name in algorithms),
        ]
        for count, values in served.items()
    ]
    columns = ("UAVs", "joint actions", RANDOM_FLIGHT, *algorithms, *(f"CPU s, {name}" for name in algorithms))
    lines = [
        PlotLine(name, [(count, fmean(values[name])) for count, values in served.items()])
        for name in (RANDOM_FLIGHT, *algorithms)
    ]
    return ExperimentOutcome(
        rows=[
            mean_row(f"{count} UAVs", name, values, "served fraction")
            for count, by_algorithm in served.items()
            for name, values in by_algorithm.items()
        ],
        tables=[ResultTable("Served fraction, with 95 % intervals", columns, table_rows)],
        plots=[
            Plot(
                name="served",
                title=f"After {team.rounds * team.updates} updates",
                x="UAVs",
                y="served fraction",
                lines=lines,
            )
        ],
        setting=team.setting(seeds) | {"agents": list(teams)},
        findings=[
            verdict_above(f"{count} UAVs: {better} serves more than {worse}", values[better], values[worse])
            for better, worse in ((SINGLE_AGENT, RANDOM_FLIGHT), ("vdn", SINGLE_AGENT))
            for count, values in served.items()
        ],
        assumptions=[
            EVALUATION_NOTE,  # says that the scores are from new episodes, without exploration
            "An agent has learned if it serves more than random flight in the same episodes.",
            (
                "Every number of UAVs has the same updates, hidden layers and settings, "
                "which were tuned for three (marl-uav)."
            ),
        ],
        simulated=[LOCAL_MODE_NOTE],  # says that the learning is real, and the UAVs and their users are simulated
    )
