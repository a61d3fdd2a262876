"""An experiment that compares fog learning with federated learning by traffic, time and device energy.

In fog learning (Hosseinalipour et al. 2020), clusters of devices average by consensus below edge nodes, while federated
learning is a star. Both train to the same accuracy. The goal is to reach both of the paper's savings, PAPER_SAVINGS.

A point of the grid in `grid.py` is a wiring (the topology and its links) with a schedule: the cluster size, the
consensus iterations ("turns") and the local trainings per cloud round ("period"). Each point is compared with its
baseline, a star over LTE with period 1, and with its matched star, which has the point's own period and uplink.
`_assumptions` describes the kinds of traffic and the energy models.

It also computes the accuracy by round of fog learning (Hosseinalipour et al. 2020) and of a federated star, in one process.

In fog learning, the members of a cluster average their models by consensus, and the cluster's head takes the result
from one randomly sampled member. The heads then do the same under the cloud's server.

No messages are needed, because consensus is linear: after k iterations with the mixing matrix W, member i holds the
mean of the updates weighted by n_j (W^k)_ij, where n_j counts member j's examples. The graph and the sampled member
come from the head's real `ConsensusLeader`, so the models equal those of a distributed run up to rounding.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Final

import numpy as np
import torch
from msgspec import Struct, convert

from fog_common.energy.hardware import BOARDS, RADIOS
from fog_lab.papers.backend import open_torch_backend
from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    Plot,
    PlotLine,
    ResultTable,
    TableRow,
    find_dataset,
    format_verdict,
    setting_of,
    summary_row,
)
from fog_lab.papers.fog.costs import LATENCY_S, RoundCost, simulate_round_cost
from fog_lab.papers.fog.grid import (
    FULL_WORKLOAD,
    LINK_TITLES,
    PAPER_SAVINGS,
    QUICK_WORKLOAD,
    ClusterSchedule,
    GridPoint,
    LinkName,
    Wiring,
    Workload,
    grid_points,
)
from fog_lab.papers.fog.live import report_live_runs
from fog_learning.core.torch_weights import Weights
from fog_learning.protocols.consensus.graphs import metropolis_weights
from fog_learning.protocols.consensus.settings import Consensus
from fog_learning.protocols.tree.consensus_head import ConsensusLeader
from fog_learning.validation.job_reader import job_from


def accuracy_by_round(workload: Workload, schedule: ClusterSchedule, seed: int) -> list[float]:
    """Return the test accuracy after each cloud round, until it reaches the target.

    A device trains `schedule.period` times per cloud round, and at most `workload.most_trainings` times in all. A
    schedule without consensus iterations stands for the star.
    """
    rounds = workload.most_trainings // schedule.period
    devices = workload.clusters * schedule.size
    spec = workload.spec(schedule, rounds, seed)
    backend = open_torch_backend(job_from(spec, "the experiment's job"), devices)
    examples = [len(backend.rows.train(slot)) for slot in range(devices)]
    tasks = workload.tree_tasks(schedule.size)
    clusters = {
        head.name: {task.name: task.slot for task in tasks if task.parent == head.name}
        for head in tasks
        if head.role == "aggregator"
    }

    def train_slot(weights: Weights, round_number: int, slot: int) -> Weights:
        params = {"round": round_number, "slot": slot, "steps": spec["method"]["local_steps"]}
        update: Weights = backend.run("train", "trainer", {"weights": weights}, params)[0]["weights"]
        return update

    def mixing_weights(head: str, members: Iterable[str], round_number: int) -> dict[str, float]:
        # "sample" means that one random member sends the result to the head.
        leader = ConsensusLeader(head, seed, "sample", convert(spec["method"]["consensus"], Consensus))
        return _mixing_weights(leader, sorted(members), round_number)

    def run_cluster_rounds(weights: Weights, round_number: int, head: str) -> Weights:
        for cluster_round in range((round_number - 1) * schedule.period + 1, round_number * schedule.period + 1):
            mixing_by_slot = {
                clusters[head][name]: mixing_weight
                for name, mixing_weight in mixing_weights(head, clusters[head], cluster_round).items()
            }
            weights = _weighted_mean(
                [
                    (train_slot(weights, cluster_round, slot), mixing_weight * examples[slot])
                    for slot, mixing_weight in mixing_by_slot.items()
                ]
            )
        return weights

    cluster_examples = {head: sum(examples[slot] for slot in members.values()) for head, members in clusters.items()}
    model = backend.run("init", "server", {}, {})[0]["weights"]
    accuracies = []
    for round_number in range(1, rounds + 1):
        if schedule.iterations:
            model = _weighted_mean(
                [
                    (run_cluster_rounds(model, round_number, head), mixing_weight * cluster_examples[head])
                    for head, mixing_weight in mixing_weights("server", clusters, round_number).items()
                ]
            )
        else:
            model = _weighted_mean([(train_slot(model, round_number, slot), examples[slot]) for slot in range(devices)])
        _, metrics = backend.run("evaluate", "server", {"weights": model}, {})
        accuracies.append(metrics["accuracy"])
        if accuracies[-1] >= workload.target:
            break
    return accuracies


def _mixing_weights(leader: ConsensusLeader, members: list[str], round_number: int) -> dict[str, float]:
    """Return the sampled member's row of W^k, omitting members that are more than k hops away from it."""
    graph = leader.settings.build_graph(len(members), leader.seed)
    mixing = np.array([[row.get(index, 0.0) for index in range(len(members))] for row in metropolis_weights(graph)])
    # `random_holders` yields members in the random order in which the real head would pick them.
    sampled = members.index(next(leader.random_holders(members, round_number)))
    row = np.linalg.matrix_power(mixing, leader.iterations_for(graph))[sampled]
    return {name: float(weight) for name, weight in zip(members, row, strict=True) if weight}


def _weighted_mean(updates: list[tuple[Weights, float]]) -> Weights:
    coefficients = torch.tensor([coefficient for _, coefficient in updates])
    normalised = coefficients / coefficients.sum()
    models = [weights for weights, _ in updates]
    return Weights(
        {name: torch.tensordot(normalised, torch.stack([model[name] for model in models]), 1) for name in models[0]}
    )


TRAFFIC_HEADINGS: Final = {"uplink_saved": "cloud", "above_device_saved": "above device", "all_traffic_saved": "all"}
"""The table heading for each JSON key of a traffic saving."""
ENERGY_HEADINGS: Final = {
    "energy_per_byte_saved": "per byte",
    "energy_saved": "radio states",
    "energy_rounds_apart_saved": "apart",
    "energy_with_idle_saved": "with idle",
}
"""The same for each energy model.

"Radio states" adds the energy of waking a radio up (promotion), and of its staying awake after a transfer (the tail).
"Apart" does so for rounds that are so far apart that the radios fall asleep between them.
"""


class GridResults(Struct, frozen=True):
    """Results of all runs, and the savings that follow from them."""

    target: float
    curves: Mapping[ClusterSchedule, list[list[float]]]
    """Accuracy by seed and round; a curve ends with the first round that reaches the target."""
    costs: Mapping[GridPoint, RoundCost]

    def rounds_to_target(self, point: GridPoint) -> list[int]:
        """Rounds until the target, by seed; empty if any seed missed it."""
        curves = self.curves[point.schedule]
        return [len(curve) for curve in curves] if all(curve[-1] >= self.target for curve in curves) else []

    def savings_by_seed(self, point: GridPoint, reference: GridPoint) -> list[dict[str, float]]:
        """Return, for each seed, the fractions that `point` saves against `reference` up to the target.

        The keys are those of TRAFFIC_HEADINGS and ENERGY_HEADINGS. The list is empty if either point missed the target.
        """
        point_by_seed = [self.costs[point].totals(rounds) for rounds in self.rounds_to_target(point)]
        reference_by_seed = [self.costs[reference].totals(rounds) for rounds in self.rounds_to_target(reference)]
        return [
            {f"{key}_saved": 1 - point_totals[key] / reference_totals[key] for key in point_totals}
            for point_totals, reference_totals in zip(point_by_seed, reference_by_seed, strict=False)
        ]

    def mean_savings(self, point: GridPoint, reference: GridPoint | None = None) -> dict[str, float]:
        """Return the savings averaged over the seeds. `reference` defaults to the point's baseline."""
        return _means(self.savings_by_seed(point, reference or point.baseline))


def meets_goal(saved: Mapping[str, float], energy_key: str = "energy_saved") -> bool:
    """Whether the savings reach the paper's in both traffic and energy. `energy_key` selects the energy model."""
    return (
        bool(saved)
        and saved["above_device_saved"] >= PAPER_SAVINGS["above_device_saved"]
        and saved[energy_key] >= PAPER_SAVINGS["energy_saved"]
    )


def run(settings: ExperimentSettings) -> ExperimentOutcome:
    if not settings.quick:
        find_dataset((FULL_WORKLOAD.data,), settings.env)
    outcome = compare_with_stars(
        settings, QUICK_WORKLOAD if settings.quick else FULL_WORKLOAD, grid_points(settings.quick)
    )
    if settings.run_live is not None:  # also run both methods on real processes and brokers
        report_live_runs(outcome, settings.log, settings.run_live)
    return outcome


def compare_with_stars(
    settings: ExperimentSettings, workload: Workload, points: Sequence[GridPoint]
) -> ExperimentOutcome:
    """Run these points of fog learning and their stars, and report each."""
    seeds = settings.seed_range(full=3, quick=1)
    stars = [star for point in points for star in (point.baseline, point.matched_star)]
    all_points = list(dict.fromkeys([*points, *stars]))
    results = GridResults(
        workload.target,
        settings.run_per_seed(
            {point.schedule: partial(accuracy_by_round, workload, point.schedule) for point in all_points},
            seeds,
            "accuracy",
        ),
        settings.run_all({point: partial(simulate_round_cost, workload, point) for point in all_points}, "costs"),
    )
    return ExperimentOutcome(
        setting=setting_of(workload, seeds, points=len(points)),
        rows=[row for point in points for row in _rows(results, point)],
        tables=[
            table for wiring, group in _group_by_wiring(all_points).items() for table in _tables(results, wiring, group)
        ],
        findings=[
            *(_verdict(results, wiring, group) for wiring, group in _group_by_wiring(points).items()),
            _describe_limits(results, points),
        ],
        plots=[_plot(results, points)],
        assumptions=_assumptions(),
        simulated=[
            (
                "Training is real (torch): the jobs' training code in one process, "
                "averaged with the weights and the sampled members of the consensus."
            ),
            "Bytes, seconds and joules are those of one simulated round per point (seed 0; "
            "with the real protocol code and message encoding), repeated for the rounds that each seed needs.",
            "Time and energy are modelled. Nothing was measured on a device.",
        ],
    )


def _means(by_seed: Sequence[Mapping[str, float]]) -> dict[str, float]:
    return {key: fmean(values[key] for values in by_seed) for key in by_seed[0]} if by_seed else {}


def _group_by_wiring(points: Iterable[GridPoint]) -> dict[Wiring, list[GridPoint]]:
    groups: dict[Wiring, list[GridPoint]] = {}
    for point in points:
        groups.setdefault(point.wiring, []).append(point)
    return groups


def _rows(results: GridResults, point: GridPoint) -> list[TableRow]:
    """Return a point's rows for traffic and energy saved. The JSON of each row has all of the point's metrics."""
    schedule = point.schedule
    cost = results.costs[point]
    savings = results.savings_by_seed(point, point.baseline)
    accuracy = fmean(curve[-1] for curve in results.curves[schedule])
    baseline_accuracy = fmean(curve[-1] for curve in results.curves[point.baseline.schedule])
    extra_json = {
        "shape": point.wiring.shape,
        "link": point.wiring.link,
        "cluster_size": schedule.size,
        "turns": schedule.iterations,
        "period": schedule.period,
        "rounds": results.rounds_to_target(point),
        "round_s": cost.seconds,
        "baseline_round_s": results.costs[point.baseline].seconds,
        "accuracy_gap": baseline_accuracy - accuracy,
        **_means(savings),
        "goal_met": meets_goal(_means(savings)),
        "totals": _means([cost.totals(rounds) for rounds in results.rounds_to_target(point)]),
        "against_matched_star": results.mean_savings(point, point.matched_star),
    }
    note = "" if savings else f"accuracy {results.target:g} not reached"
    return [
        summary_row(
            str(point),
            key,
            [saved[key] for saved in savings],
            "fraction",
            paper=paper,
            note=note,
            extra_json=extra_json,
        )
        for key, paper in PAPER_SAVINGS.items()
    ]


def _tables(results: GridResults, wiring: Wiring, points: Sequence[GridPoint]) -> list[ResultTable]:
    traffic, energy = [], []
    for point in points:
        schedule = point.schedule
        rounds = results.rounds_to_target(point)
        savings = results.savings_by_seed(point, point.baseline)
        percent = dict.fromkeys(TRAFFIC_HEADINGS | ENERGY_HEADINGS, "-")
        percent |= {key: f"{100 * value:.1f}" for key, value in _means(savings).items()}
        point_cells = [str(schedule.size), str(schedule.iterations or "-"), str(schedule.period)]
        goal = "no"
        if savings:
            verdict = "met" if meets_goal(_means(savings)) else "no"
            goal = f"{verdict} {sum(map(meets_goal, savings))}/{len(savings)}"
        time = [f"{fmean(rounds):.1f}" if rounds else "missed", f"{results.costs[point].seconds:.2f}"]
        traffic.append([*point_cells, *time, *(percent[key] for key in TRAFFIC_HEADINGS)])
        energy.append([*point_cells, *(percent[key] for key in ENERGY_HEADINGS), goal])
    axes = ("size", "turns", "period")
    return [
        ResultTable(
            f"{wiring}: time, and % of traffic saved", [*axes, "rounds", "s/round", *TRAFFIC_HEADINGS.values()], traffic
        ),
        ResultTable(f"{wiring}: % of device energy saved", [*axes, *ENERGY_HEADINGS.values(), "goal, seeds"], energy),
    ]


def _verdict(results: GridResults, wiring: Wiring, points: Sequence[GridPoint]) -> str:
    points_meeting_goal = [str(point.schedule) for point in points if meets_goal(results.mean_savings(point))]
    goal = (
        f"{PAPER_SAVINGS['above_device_saved']:.0%} of the traffic above the devices and "
        f"{PAPER_SAVINGS['energy_saved']:.0%} of their energy with radio states"
    )
    evidence = f"{len(points_meeting_goal)} of {len(points)} points"
    if points_meeting_goal:
        evidence += f": {'; '.join(points_meeting_goal)}"
    return format_verdict(f"{wiring}: a point saves {goal}", bool(points_meeting_goal), evidence)


def _describe_limits(results: GridResults, points: Sequence[GridPoint]) -> str:
    """Return the report's paragraph on where fog learning stops being better than a star."""
    saved = [results.mean_savings(point) for point in points]
    savings_vs_matched = [results.mean_savings(point, point.matched_star) for point in points]
    by_model = ", ".join(
        f"{name} {sum(meets_goal(point_savings, key) for point_savings in saved)}"
        for key, name in ENERGY_HEADINGS.items()
    )
    time_ratios = [results.costs[point].seconds / results.costs[point.matched_star].seconds for point in points]

    def count_worse(savings: Sequence[Mapping[str, float]], key: str) -> int:
        return sum(point_savings[key] < 0 for point_savings in savings if point_savings)

    return (
        f"Where the advantage ends: points of {len(points)} that meet the goal, by energy model: {by_model}. Fog "
        f"takes more device energy than the baseline at {count_worse(saved, 'energy_saved')} points, and sends more "
        f"in all at {count_worse(saved, 'all_traffic_saved')}. Against the matched star, which has the same period "
        f"and the same link from a device upwards, it meets the goal at {sum(map(meets_goal, savings_vs_matched))} "
        f"points and takes more device energy at {count_worse(savings_vs_matched, 'energy_saved')}; "
        f"its rounds are {min(time_ratios):.1f} to {max(time_ratios):.1f} times as long."
    )


def _plot(results: GridResults, points: Sequence[GridPoint]) -> Plot:
    simplest_points = [point for point in points if point.schedule.iterations == 1 and point.schedule.period == 1]
    lines = [
        PlotLine(
            f"{wiring}: {ENERGY_HEADINGS[key]}",
            [(point.schedule.size, saved[key]) for point in group if (saved := results.mean_savings(point))],
        )
        for wiring, group in _group_by_wiring(simplest_points).items()
        for key in ("energy_per_byte_saved", "energy_saved")
    ]
    return Plot(
        name="energy",
        title="Device energy saved, one turn, period 1 (modelled)",
        x="devices in a cluster",
        y="fraction saved",
        lines=lines,
    )


def _describe_radio(name: LinkName, title: str) -> str:
    radio = RADIOS[name]
    return (
        f"{title}: {8e-6 * radio.send_bytes_s:g} Mbit/s up, {8e-6 * radio.receive_bytes_s:g} down, "
        f"{1e3 * LATENCY_S[name]:g} ms, {1e6 * radio.send_joules(1):.2f} uJ per byte sent, "
        f"{1e6 * radio.receive_joules(1):.2f} received, tail {radio.tail_s:g} s at {radio.tail_w:g} W"
    )


def _assumptions() -> list[str]:
    board = BOARDS["pi5"]
    radios = "; ".join(_describe_radio(name, title) for name, title in LINK_TITLES.items())
    return [
        "Savings count against the baseline, fedavg over LTE with period 1 on as many devices, "
        "until the first round whose test accuracy reaches the target; -100 % is twice the cost. "
        "They are means over the seeds; `goal, seeds` also counts the seeds that meet the goal on their own.",
        "Traffic is whole encoded messages, up and down; a broadcast counts at each receiver. "
        "cloud: to and from the cloud. "
        "above device: also device - edge node and edge node - edge node. all: also device - device.",
        f"Energy is that of the devices. per byte: computing at {board.core_w:g} W, and the radios while bytes move. "
        "radio states: also promotions and tails, with each round right after the last; "
        "the goal is judged by this model. "
        "apart: radio states if each round of the cloud finds the radios asleep and pays a whole tail. with idle: "
        f"radio states, and the board's {board.idle_w:g} W at rest while the job runs.",
        "Heartbeats are not simulated. At their default interval they keep an LTE radio awake, "
        "as consecutive rounds do anyway; `apart` needs devices that are silent between rounds.",
        f"Links (see `fogctl docs energy` for the sources): {radios}. Each device has its link for itself: "
        "neither a cell nor a WiFi channel is shared.",
        "edge behind LTE: the named link joins the devices of a cluster, LTE leads to their edge node, "
        "and the edge nodes average by consensus. edge on site: the named link also leads to the edge node, "
        "so that devices use no LTE, and each edge node sends to the cloud.",
        "Consensus: a small-world graph with four neighbours on average, which is the full graph of five; "
        "one member, drawn at random, sends the result up; the weights come down to one member, which passes them on. "
        "period: rounds of a cluster per round of the cloud; in a star, local steps.",
        "Non-IID: two shards per device (McMahan et al. 2017). All devices take part in each round, "
        "with the same batches and initial weights at all points.",
    ]
