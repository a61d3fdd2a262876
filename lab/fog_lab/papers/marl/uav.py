"""The experiment `marl-uav`, in which three drones (UAVs) learn where to fly to serve ground users' requests.

They are trained once with each `mix`, the way in which multi-agent reinforcement learning combines the agents. The
results are compared with those that the survey of Chen et al. 2021 reports for two mixes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial, reduce
from itertools import product
from statistics import fmean
from typing import Final

import numpy as np

from fog_lab.papers.base import (
    Animation,
    ExperimentOutcome,
    ExperimentSettings,
    Plot,
    PlotLine,
    ResultTable,
    TableRow,
    differences,
    mean_curve,
    mean_row,
    verdict_above,
)
from fog_lab.papers.marl.runs import (
    EVALUATION_NOTE,
    INDIVIDUAL_REWARD,
    LEARNERS,
    LOCAL_MODE_NOTE,
    SMOOTHING_ROUNDS,
    SPLIT_REWARD,
    TEAM_REWARD,
    UAV_SETTINGS,
    TeamResult,
    UavTeam,
    UpdateBytes,
    format_with_interval,
)
from fog_learning.environments.settings import UavSettings
from fog_learning.environments.uav import MOVES, UavField

MAX_JOINT_POSITIONS: Final = 10**6


PAPER_VDN_GAIN: Final = 54.0
"""The percentage by which value decomposition beats independent agents. The survey does not state their reward."""
PAPER_QMIX_SLOWDOWN: Final = 31.0
"""Per cent by which QMIX converges more slowly."""
CONVERGENCE_SHARES: Final = (0.9, 0.95)
"""A run has converged when it first reaches these fractions of its final score."""

_Runs = Mapping[str, Sequence[TeamResult]]
"""For each mix, the result of each seed."""


def run(settings: ExperimentSettings, team: UavTeam | None = None) -> ExperimentOutcome:
    """Run the experiment.

    Of the mixes, those with independent agents differ in what each learns from: the requests that it would serve alone
    (INDIVIDUAL_REWARD), its part of the joint reward (SPLIT_REWARD), or all of that reward (TEAM_REWARD).
    """
    team = team or UavTeam(rounds=20 if settings.quick else 100)
    seeds = settings.seed_range(full=10)
    runs = settings.run_per_seed({name: partial(team.train_and_evaluate, name) for name in LEARNERS}, seeds)
    sizes = settings.run_all({name: partial(team.measure_update_bytes, name) for name in LEARNERS}, "bytes")
    served = {name: [run.served for run in seed_runs] for name, seed_runs in runs.items()}
    baseline_rows = [
        TableRow("served fraction", "random flight", fmean(map(team.random_served_fraction, seeds))),
        TableRow(
            "served fraction",
            "optimum",
            optimal_served_fraction(UAV_SETTINGS, team.agents),
            note="computed: a planner that steers all UAVs",
        ),
    ]
    return ExperimentOutcome(
        rows=[*_rows(runs, served), *baseline_rows],
        tables=[_means_table(runs), _gains_table(served), _bytes_table(sizes)],
        plots=[_plot(runs)],
        animations=[
            Animation(name, f"{title}, first seed", runs[title][0].flight)
            for name, title in (("vdn", "vdn"), ("independent", INDIVIDUAL_REWARD))
        ],
        setting=team.setting(seeds),
        findings=[
            verdict_above(
                "vdn serves more than learners that share the team's reward", served["vdn"], served[TEAM_REWARD]
            )
        ],
        assumptions=[
            (
                "The survey describes neither its environment nor the reward of its independent agents. "
                "We use the environment `uav` with its defaults, and try three rewards."
            ),
            EVALUATION_NOTE,
            "The updates to a percentage are counted until the served fraction of the evaluation episodes, "
            f"averaged over the last {SMOOTHING_ROUNDS} rounds, first reaches that percentage of its final value. "
            "A mix with a low final value therefore gets there early.",
            "The scale of the observations, the discount, the replay and the exploration were tuned on other seeds, "
            "for the mixes vdn and team together. Of the learning rates 0.001, 0.002 and 0.004, the second came "
            "within 0.02 of the best score for each mix. Agents that learn from their own requests were not tuned.",
            "The CPU time is that of the whole job, including its episodes, in one process. "
            "It varies with the machine and its load.",
        ],
        simulated=[
            LOCAL_MODE_NOTE,
            "Measured bytes are the real frames of one round between simulated nodes, without checkpoint replicas.",
        ],
    )


def _rows(runs: _Runs, served: Mapping[str, list[float]]) -> Iterator[TableRow]:
    """Yield the report's rows, each with the value measured here (`ours`) and, if there is one, the survey's."""

    def percent_above(ours: Sequence[float], others: Sequence[float]) -> float | None:
        return 100 * (fmean(ours) / fmean(others) - 1) if any(others) else None

    for name in (INDIVIDUAL_REWARD, SPLIT_REWARD, TEAM_REWARD):
        yield TableRow(
            "vdn serves more than", name, percent_above(served["vdn"], served[name]), "%", paper=PAPER_VDN_GAIN
        )
    for share in CONVERGENCE_SHARES:
        qmix, vdn = ([run.updates_to_reach(share) for run in runs[name]] for name in ("qmix", "vdn"))
        note = f"more in {sum(ours > other for ours, other in zip(qmix, vdn, strict=True))} of {len(vdn)} seeds"
        yield TableRow(
            "qmix needs more than vdn",
            f"updates to {share:.0%}",
            percent_above(qmix, vdn),
            "%",
            paper=PAPER_QMIX_SLOWDOWN,
            note=note,
        )
    qmix_cpu_s = [run.cpu_s for run in runs["qmix"]]
    vdn_cpu_s = [run.cpu_s for run in runs["vdn"]]
    yield TableRow("qmix needs more than vdn", "CPU", percent_above(qmix_cpu_s, vdn_cpu_s), "%")
    for name, values in served.items():
        yield mean_row("served fraction", name, values)


def _means_table(runs: _Runs) -> ResultTable:
    rows = [
        [
            name,
            format_with_interval([run.served for run in seed_runs]),
            format_with_interval([run.returned for run in seed_runs], ".1f"),
            *(
                format_with_interval([run.updates_to_reach(share) for run in seed_runs], ".0f")
                for share in CONVERGENCE_SHARES
            ),
            f"{fmean(1000 * run.cpu_s / run.curve[-1][0] for run in seed_runs):.1f}",
        ]
        for name, seed_runs in runs.items()
    ]
    columns = (
        "mix",
        "served fraction",
        "return",
        *(f"updates to {share:.0%}" for share in CONVERGENCE_SHARES),
        "CPU ms per update",
    )
    return ResultTable("Each mix, with 95 % intervals", columns, rows)


def _gains_table(served: Mapping[str, list[float]]) -> ResultTable:
    gains = {name: differences(served["vdn"], values) for name, values in served.items() if name != "vdn"}
    rows = [
        [name, format_with_interval(seed_gains, "+.3f"), f"{sum(gain > 0 for gain in seed_gains)} of {len(seed_gains)}"]
        for name, seed_gains in gains.items()
    ]
    return ResultTable(
        "Served fraction of vdn above the others, with paired 95 % intervals",
        ("mix", "difference", "seeds with vdn above"),
        rows,
    )


def _bytes_table(sizes: Mapping[str, UpdateBytes]) -> ResultTable:
    """Compare each mix's measured bytes with those that the `formulas` of the method's traffic model predict."""
    rows = [
        [
            name,
            *(
                f"{size:,.0f}"
                for size in (update_bytes.measured, update_bytes.payload, *update_bytes.formulas.values())
            ),
        ]
        for name, update_bytes in sizes.items()
    ]
    columns = ("mix", "measured", "measured payload", *(f"formula: {title}" for title in sizes["vdn"].formulas))
    return ResultTable("Bytes per update, of all nodes", columns, rows)


def _plot(runs: _Runs) -> Plot:
    lines = [PlotLine(name, mean_curve(run.curve for run in seed_runs)) for name, seed_runs in runs.items()]
    return Plot(
        name="served", title="Evaluation episodes, mean over the seeds", x="updates", y="served fraction", lines=lines
    )


def optimal_served_fraction(settings: UavSettings, agents: int) -> float | None:
    """Return the expected served requests divided by the expected requests, for an optimal planner.

    The optimum is found by dynamic programming over the joint position of all UAVs, backwards from the last step.

    The planner knows the users, and steers all UAVs from their random starts. Requests are drawn independently and
    after each move, so no observation could improve on it. Return None if the environment is not the plain grid, or if
    the UAVs have more than MAX_JOINT_POSITIONS joint positions.
    """
    side = settings.side
    is_plain = (
        settings.space == "grid"
        and settings.coverage == "distance"  # a UAV serves all users within a radius, without fading
        and settings.base is None  # there is no common cell at which the UAVs start and recharge
        and settings.battery is None
    )
    if side ** (2 * agents) > MAX_JOINT_POSITIONS or not is_plain:
        return None
    environment = UavField(settings, agents)
    cells = np.array(list(product(range(side), repeat=2)))
    # The index of the cell that each of the grid's five moves leads to, with shape [move, cell]. The product with
    # (side, 1) turns the coordinates (x, y) into the index x * side + y.
    next_cells = np.clip(cells + MOVES[:5, None], 0, side - 1).astype(int) @ (side, 1)
    # The number of covered users, indexed by [cluster, cell of the first UAV, cell of the second, ...].
    served = np.zeros((len(settings.clusters), *[len(cells)] * agents), np.uint8)
    for cluster, cells_covering_user in zip(
        environment.cluster_of, environment.covered_users(cells[None])[0].T, strict=True
    ):
        served[cluster] += reduce(np.logical_or.outer, [cells_covering_user] * agents)
    best_future_served = np.zeros(served.shape[1:], np.float32)
    for busy_clusters in environment.busy[::-1]:
        best_future_served += served[busy_clusters].sum(0)
        # The maximum over joint moves can be taken one UAV (one axis) at a time.
        for agent in range(agents):
            best_future_served = reduce(np.maximum, (best_future_served.take(targets, agent) for targets in next_cells))
    busy_user_steps = environment.busy[:, environment.cluster_of].sum()
    return float(best_future_served.mean(dtype=np.float64) / busy_user_steps)
