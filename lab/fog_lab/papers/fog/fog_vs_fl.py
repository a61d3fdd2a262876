"""Fog learning against federated learning: traffic, time and device energy until the same accuracy, at every point of a fixed grid."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Final

from msgspec import Struct

from fog_common.energy.hardware import BOARDS, RADIOS
from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot, ResultTable, TableRow, find_data, held, mean_std
from fog_lab.papers.fog.accuracy import accuracies
from fog_lab.papers.fog.costs import LATENCY_S, RoundCost, round_cost
from fog_lab.papers.fog.grid import FULL, GOAL, LINKS, QUICK, ClusterSchedule, GridPoint, Wiring, Workload, grid
from fog_lab.papers.fog.live import live

TRAFFIC: Final = {"uplink_saved": "cloud", "above_device_saved": "above device", "all_traffic_saved": "all"}
"""Key in JSON -> heading."""
ENERGY: Final = {
    "energy_per_byte_saved": "per byte",
    "energy_saved": "radio states",
    "energy_rounds_apart_saved": "apart",
    "energy_with_idle_saved": "with idle",
}


class GridResults(Struct, frozen=True):
    """Results of all runs, and the savings that follow from them."""

    target: float
    curves: Mapping[ClusterSchedule, list[list[float]]]
    """Accuracy by seed and round; a curve ends with the first round that reaches the target."""
    costs: Mapping[GridPoint, RoundCost]

    def rounds(self, point: GridPoint) -> list[int]:
        """Rounds until the target, by seed; empty if any seed missed it."""
        curves = self.curves[point.schedule]
        return [len(curve) for curve in curves] if all(curve[-1] >= self.target for curve in curves) else []

    def savings(self, point: GridPoint, against: GridPoint) -> list[dict[str, float]]:
        """Fractions saved until the target, by seed and by key of TRAFFIC and ENERGY; empty if either point missed it."""
        ours, theirs = ([self.costs[each].totals(rounds) for rounds in self.rounds(each)] for each in (point, against))
        return [{f"{key}_saved": 1 - own[key] / other[key] for key in own} for own, other in zip(ours, theirs, strict=False)]

    def saved(self, point: GridPoint, against: GridPoint | None = None) -> dict[str, float]:
        """Means of `savings` over the seeds. against: None for the baseline."""
        return _means(self.savings(point, against or point.baseline))


def meets_goal(saved: Mapping[str, float], energy: str = "energy_saved") -> bool:
    """Whether savings reach both parts of the goal. energy: key of the energy model."""
    return bool(saved) and saved["above_device_saved"] >= GOAL["above_device_saved"] and saved[energy] >= GOAL["energy_saved"]


def run(settings: ExperimentSettings) -> Outcome:
    if not settings.quick:
        find_data((FULL.data,), settings.env)
    outcome = compare(settings, QUICK if settings.quick else FULL, grid(settings.quick))
    if settings.live is not None:
        live(outcome, settings.say, settings.live)
    return outcome


def compare(settings: ExperimentSettings, work: Workload, points: Sequence[GridPoint]) -> Outcome:
    """Run these points of fog learning and their stars, and report each."""
    seeds = settings.repeat(full=3, quick=1)
    every = list(dict.fromkeys([*points, *(star for point in points for star in (point.baseline, point.matched))]))
    results = GridResults(
        work.target,
        settings.by_seed({point.schedule: partial(accuracies, work, point.schedule) for point in every}, seeds, "accuracy"),
        settings.gather({point: partial(round_cost, work, point) for point in every}, "costs"),
    )
    return Outcome(
        setting={name: getattr(work, name) for name in work.__struct_fields__} | {"points": len(points), "seeds": list(seeds)},
        rows=[row for point in points for row in _rows(results, point)],
        tables=[table for wiring, group in _by_wiring(every).items() for table in _tables(results, wiring, group)],
        findings=[*(_verdict(results, wiring, group) for wiring, group in _by_wiring(points).items()), _limits(results, points)],
        plots=[_plot(results, points)],
        assumptions=_assumptions(),
        simulated=[
            "Training is real (torch): the jobs' training ops in one process, averaged with the weights and the sampled members of the consensus.",
            "Bytes, seconds and joules are those of one simulated round per point (seed 0; real state machines, transfer and frames), repeated for the "
            "rounds that each seed needs.",
            "Time and energy are modelled. Nothing was measured on a device.",
        ],
    )


def _means(by_seed: Sequence[Mapping[str, float]]) -> dict[str, float]:
    return {key: fmean(each[key] for each in by_seed) for key in by_seed[0]} if by_seed else {}


def _by_wiring(points: Iterable[GridPoint]) -> dict[Wiring, list[GridPoint]]:
    groups: dict[Wiring, list[GridPoint]] = {}
    for point in points:
        groups.setdefault(point.wiring, []).append(point)
    return groups


def _rows(results: GridResults, point: GridPoint) -> list[TableRow]:
    """The two figures of the goal; in JSON each row has all figures of its point."""
    schedule, cost, savings = point.schedule, results.costs[point], results.savings(point, point.baseline)
    ours, theirs = (fmean(curve[-1] for curve in results.curves[each.schedule]) for each in (point, point.baseline))
    more = {
        "shape": point.wiring.shape,
        "link": point.wiring.link,
        "cluster_size": schedule.size,
        "turns": schedule.turns,
        "period": schedule.period,
        "rounds": results.rounds(point),
        "round_s": cost.seconds,
        "baseline_round_s": results.costs[point.baseline].seconds,
        "accuracy_gap": theirs - ours,
        **_means(savings),
        "goal_met": meets_goal(_means(savings)),
        "totals": _means([cost.totals(rounds) for rounds in results.rounds(point)]),
        "against_matched_star": results.saved(point, point.matched),
    }
    rows, note = [], "" if savings else f"accuracy {results.target:g} not reached"
    for key, paper in GOAL.items():
        mean, std = mean_std([each[key] for each in savings]) if savings else (None, None)
        rows.append(TableRow(row=str(point), column=key, paper=paper, ours=mean, std=std, unit="fraction", note=note, more=more))
    return rows


def _tables(results: GridResults, wiring: Wiring, points: Sequence[GridPoint]) -> list[ResultTable]:
    traffic, energy = [], []
    for point in points:
        schedule, rounds, savings = point.schedule, results.rounds(point), results.savings(point, point.baseline)
        percent = dict.fromkeys(TRAFFIC | ENERGY, "-") | {key: f"{100 * value:.1f}" for key, value in _means(savings).items()}
        where = [str(schedule.size), str(schedule.turns or "-"), str(schedule.period)]
        goal = f"{'met' if meets_goal(_means(savings)) else 'no'} {sum(map(meets_goal, savings))}/{len(savings)}" if savings else "no"
        time = [f"{fmean(rounds):.1f}" if rounds else "missed", f"{results.costs[point].seconds:.2f}"]
        traffic.append([*where, *time, *(percent[key] for key in TRAFFIC)])
        energy.append([*where, *(percent[key] for key in ENERGY), goal])
    axes = ("size", "turns", "period")
    return [
        ResultTable(f"{wiring}: time, and % of traffic saved", [*axes, "rounds", "s/round", *TRAFFIC.values()], traffic),
        ResultTable(f"{wiring}: % of device energy saved", [*axes, *ENERGY.values(), "goal, seeds"], energy),
    ]


def _verdict(results: GridResults, wiring: Wiring, points: Sequence[GridPoint]) -> str:
    met = [str(point.schedule) for point in points if meets_goal(results.saved(point))]
    goal = f"{GOAL['above_device_saved']:.0%} of the traffic above the devices and {GOAL['energy_saved']:.0%} of their energy with radio states"
    return held(f"{wiring}: a point saves {goal}", bool(met), f"{len(met)} of {len(points)} points" + (f": {'; '.join(met)}" if met else ""))


def _limits(results: GridResults, points: Sequence[GridPoint]) -> str:
    """The paragraph on where the advantage ends."""
    saved = [results.saved(point) for point in points]
    matched = [results.saved(point, point.matched) for point in points]
    by_model = ", ".join(f"{name} {sum(meets_goal(each, key) for each in saved)}" for key, name in ENERGY.items())
    slower = [results.costs[point].seconds / results.costs[point.matched].seconds for point in points]

    def worse(savings: Sequence[Mapping[str, float]], key: str) -> int:
        return sum(each[key] < 0 for each in savings if each)

    return (
        f"Where the advantage ends: points of {len(points)} that meet the goal, by energy model: {by_model}. Fog takes more device energy than the "
        f"baseline at {worse(saved, 'energy_saved')} points, and sends more in all at {worse(saved, 'all_traffic_saved')}. Against the matched star, which has "
        f"the same period and the same link from a device upwards, it meets the goal at {sum(map(meets_goal, matched))} points and takes more device "
        f"energy at {worse(matched, 'energy_saved')}; its rounds are {min(slower):.1f} to {max(slower):.1f} times as long."
    )


def _plot(results: GridResults, points: Sequence[GridPoint]) -> Plot:
    lines = [
        Line(f"{wiring}: {ENERGY[key]}", [(point.schedule.size, saved[key]) for point in group if (saved := results.saved(point))])
        for wiring, group in _by_wiring(point for point in points if point.schedule.turns == point.schedule.period == 1).items()
        for key in ("energy_per_byte_saved", "energy_saved")
    ]
    return Plot(name="energy", title="Device energy saved, one turn, period 1 (modelled)", x="devices in a cluster", y="fraction saved", lines=lines)


def _assumptions() -> list[str]:
    board = BOARDS["pi5"]
    radios = "; ".join(
        f"{title}: {8e-6 * radio.send_bytes_s:g} Mbit/s up, {8e-6 * radio.receive_bytes_s:g} down, {1e3 * LATENCY_S[name]:g} ms, "
        f"{1e6 * radio.sending(1):.2f} uJ per byte sent, {1e6 * radio.receiving(1):.2f} received, tail {radio.tail_s:g} s at {radio.tail_w:g} W"
        for name, title in LINKS.items()
        for radio in (RADIOS[name],)
    )
    return [
        "Savings count against the baseline, fedavg over LTE with period 1 on as many devices, until the first round whose test accuracy reaches the "
        "target; -100 % is twice the cost. They are means over the seeds; `goal, seeds` also counts the seeds that meet the goal on their own.",
        "Traffic is whole frames, up and down; a broadcast counts at each receiver. cloud: to and from the cloud. above device: "
        "also device - edge node and edge node - edge node. all: also device - device.",
        f"Energy is that of the devices. per byte: ops at {board.core_w:g} W, and the radios while bytes move. radio states: also promotions and tails, with "
        "each round right after the last; the goal is judged by this model. apart: radio states if each round of the cloud finds the radios asleep and "
        f"pays a whole tail. with idle: radio states, and the board's {board.idle_w:g} W at rest while the job runs.",
        "Heartbeats are not simulated. At their default interval they keep an LTE radio awake, as consecutive rounds do anyway; `apart` needs devices that "
        "are silent between rounds.",
        f"Links (see `fogctl docs energy` for the sources): {radios}. Each device has its link for itself: "
        "neither a cell nor a WiFi channel is shared.",
        "edge behind LTE: the named link joins the devices of a cluster, LTE leads to their edge node, and the edge nodes average by consensus. edge on "
        "site: the named link also leads to the edge node, so that devices use no LTE, and each edge node sends to the cloud.",
        "Consensus: a small-world graph with four neighbours on average, which is the full graph of five; one member, drawn at random, sends the result up; "
        "the weights come down to one member, which passes them on. period: rounds of a cluster per round of the cloud; in a star, local steps.",
        "Non-IID: two shards per device (McMahan et al. 2017). All devices take part in each round, "
        "with the same batches and initial weights at all points.",
    ]
