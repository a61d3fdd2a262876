"""Reproduces Table 4 of Qian and Barzegaran 2021, "A Decomposed Deep Training Solution for Fog Computing Platforms":
how much learning traffic delays critical traffic (periodic requests and replies), for 4 to 18 fog nodes (FNs).

The paper finds that its split learning (FCDDT) costs less than federated learning (FL), which costs less than
centralised training in the cloud (CC). This module also finds the batch sizes B, hidden widths h and values of
`sync_every` (the steps between two averagings of the FNs' layers) for which that order holds.

Results are means over hyperperiods, the time after which the traffic's schedule repeats. The base load is the bandwidth
that the critical traffic uses alone.
"""

from __future__ import annotations

from functools import partial
from math import ceil, lcm
from statistics import fmean
from typing import Any, Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, Plot, PlotLine, TableRow, summary_row
from fog_lab.papers.fcddt.mixed_traffic import HYPERPERIOD_S, LearningTraffic, Method, Network, TrafficResult, simulate

PAPER: Final[dict[int, dict[Method, tuple[float, float]]]] = {
    4: {"FCDDT": (49, 18), "FL": (52, 21), "CC": (57, 22)},
    7: {"FCDDT": (52, 19), "FL": (56, 23), "CC": (65, 24)},
    10: {"FCDDT": (56, 21), "FL": (63, 25), "CC": (75, 26)},
    12: {"FCDDT": (62, 22), "FL": (69, 25), "CC": (83, 27)},
    15: {"FCDDT": (66, 24), "FL": (77, 28), "CC": (89, 29)},
    18: {"FCDDT": (71, 25), "FL": (84, 29), "CC": (96, 31)},
}
"""FNs -> method -> (mean delay in us, bandwidth in %)."""
PAPER_WITHOUT_LEARNING: Final = (55.0, 20.0)
"""The paper's mean delay in us and bandwidth in % without learning traffic."""
METHODS: Final[tuple[Method, ...]] = ("none", "FCDDT", "FCDDT as the paper counts", "FL", "CC")
COMPARED_METHODS: Final[tuple[Method, ...]] = ("FCDDT", "FL", "CC")
BATCHES: Final = (25, 50, 100, 150, 200, 300, 400, 600, 800)
WIDTHS: Final = (16, 32, 64, 128, 256)
SYNC_INTERVALS: Final = (1, 2, 5, 10)
LONGER_SYNC_INTERVALS: Final = (5, 10)
"""Further values of sync_every that are simulated for every number of FNs."""
BASE_LOAD_NETWORK: Final = Network(access_bits_s=1.12e6, trunk_bits_s=11.2e6)
"""The default network with both rates divided by one factor. The factor is fitted so that critical traffic alone takes
the paper's 20 % of the bandwidth, averaged over the numbers of FNs.
"""
BASE_LOAD_TRAFFIC: Final = {"whole tensors": LearningTraffic(), "scaled tensors": LearningTraffic(scale=0.027)}
"""The learning traffic on BASE_LOAD_NETWORK. The scale is fitted so that CC takes the paper's mean bandwidth. FL, FCDDT
and all delays are not fitted.
"""


class TrafficCase(Struct, frozen=True):
    """A column of the table: a method and the sizes of its learning traffic."""

    name: str
    method: Method
    learning: LearningTraffic


class MeanCost(NamedTuple):
    """Means over the seeds."""

    delay_us: float
    load: float
    """The bandwidth used, in per cent."""


def _paper_delay_us(nodes: int, method: Method) -> float:
    delay_us, _ = PAPER[nodes][method]
    return delay_us


def traffic_cases(learning: LearningTraffic) -> list[TrafficCase]:
    longer_syncs = [replace(learning, sync_every=every) for every in LONGER_SYNC_INTERVALS]
    return [
        *(TrafficCase(method, method, learning) for method in METHODS),
        *(TrafficCase(sync_column_name(traffic), "FCDDT", traffic) for traffic in longer_syncs),
    ]


def sync_column_name(learning: LearningTraffic) -> str:
    return f"FCDDT, sync_every {learning.sync_every}"


def run(settings: ExperimentSettings) -> ExperimentOutcome:
    seeds = settings.seed_range(full=3)
    learning = LearningTraffic()
    network = Network()
    hyperperiods = 10 if settings.quick else 20  # at the base load collisions are frequent, so few suffice
    outcome = ExperimentOutcome(
        setting={
            "B": learning.batch,
            "h": learning.hidden,
            "dtype": "float32",
            "samples per seed": (
                f"{hyperperiod_count(settings, 18)} (18 FNs) to {hyperperiod_count(settings, 4)} (4 FNs)"
            ),
            "sync_every": (
                f"{learning.sync_every} (and {', '.join(map(str, LONGER_SYNC_INTERVALS))} in separate columns)"
            ),
            "access": "1 Gbit/s",
            "trunk": "10 Gbit/s",
            "at the paper's base load": _format_link_rates(BASE_LOAD_NETWORK),
            "seeds": list(seeds),
        },
        assumptions=[
            "Link rates, batch size, widths and topology are not given in the paper. Ours: each FN has a 1 Gbit/s "
            "full-duplex link to one switch, the switch a 10 Gbit/s link to the cloud; store and forward, 10 us in "
            "the switch, frames of 1500 B (learning: 9000 B) + 38 B, queues first in first out, no priorities.",
            "Two-layer MLP on MNIST, cut after the hidden layer: B = 200, h = 64, float32, "
            "sync_every = 2, and the cloud returns the gradient at the cut (`cut_gradient`). In each step, FCDDT sends "
            "B·h values up and down. In every second step it also sends the FN's own parameters up and down (in every "
            "fifth or tenth with sync_every 5 or 10, counted across hyperperiods). In each step, FL sends all "
            "parameters up and down, and CC sends B input images up.",
            (
                "A learning step each 1000 ms: the cloud asks all FNs at once (1200 B), each answers, "
                "then the cloud sends to all at once."
            ),
            "Critical: each FN asks the cloud (1400 B, answer 5000 B) each 400 ms and both its "
            "neighbours in a ring (1400 B, answer 4000 B) each 200, 300 or 400 ms, drawn by the seed; "
            "phases are drawn by the seed, the same for all methods. Answers are sent at once.",
            f"Means over {hyperperiod_count(settings, 18)} to {hyperperiod_count(settings, 4)} hyperperiods "
            f"of {HYPERPERIOD_S:g} s with different phases (the paper uses one), then over the seeds; "
            "std is over the seeds.",
            "Bandwidth: the paper does not say what its percentages refer to, and no single link rate gives both its "
            "delays and its percentages (5000 B in about 50 us need about 1 Gbit/s, where this traffic is below 1 %). "
            "Ours is bytes carried over what all links could carry.",
            f"At the paper's base load: the same network with {_format_link_rates(BASE_LOAD_NETWORK)}, "
            f"fitted to {PAPER_WITHOUT_LEARNING[1]:g} % without learning traffic as a mean over the numbers of FNs. "
            f"Scaled tensors have {BASE_LOAD_TRAFFIC['scaled tensors'].scale:g} times the size, fitted to the paper's "
            f"mean bandwidth of CC. Means over {hyperperiods} hyperperiods, each from empty queues.",
        ],
        simulated=["Everything here is modelled, in virtual time; nothing is trained and no byte is sent."],
    )
    columns = {(nodes, case.name): case for nodes in PAPER for case in traffic_cases(learning)}
    runs = {
        (f"{nodes} FNs", name): partial(
            simulate, nodes, case.method, case.learning, network, samples=hyperperiod_count(settings, nodes)
        )
        for (nodes, name), case in columns.items()
    }
    results = settings.run_per_seed(runs, seeds, "1 Gbit/s")
    means = {
        (nodes, name): _report_mean_cost(nodes, case, results[f"{nodes} FNs", name], outcome)
        for (nodes, name), case in columns.items()
    }
    for name in (case.name for case in traffic_cases(learning) if case.method == "FCDDT"):
        _report_ratios(outcome, means, name)
        _report_order(outcome, means, name)
    _report_added_delay(outcome, means)
    _report_delay_growth(outcome, means, "1 Gbit/s")
    _report_bytes(outcome)
    _report_order_region(outcome, settings, network)
    report_base_load(outcome, settings, seeds, hyperperiods)
    outcome.plots = [
        Plot(
            name="delay",
            title="Mean delay of critical messages (modelled; dashed: paper)",
            x="fog nodes",
            y="us",
            lines=[
                *(
                    PlotLine(case.name, [(n, means[n, case.name].delay_us) for n in PAPER])
                    for case in traffic_cases(learning)
                ),
                *(
                    PlotLine(f"{method}, paper", [(n, _paper_delay_us(n, method)) for n in PAPER], dashed=True)
                    for method in COMPARED_METHODS
                ),
            ],
        )
    ]
    return outcome


def hyperperiod_count(settings: ExperimentSettings, nodes: int) -> int:
    """Return how many hyperperiods to average over. Each is one of the `samples` of `simulate`.

    Fewer FNs exchange fewer messages, and so need more hyperperiods. The count is rounded up to a multiple of each
    `sync_cycle`, the number of hyperperiods after which the averagings fall on the same steps again.
    """
    cycle = lcm(*(LearningTraffic(sync_every=every).sync_cycle for every in SYNC_INTERVALS))
    return cycle * ceil((60 if settings.quick else 100) * 18 / nodes / cycle)


def _report_mean_cost(
    nodes: int, case: TrafficCase, results: list[TrafficResult], outcome: ExperimentOutcome
) -> MeanCost:
    """Add the delay and the bandwidth of one case to the outcome, and return them."""
    values = case.learning.values_per_step(case.method)
    tensors = results[0].learning_bytes
    headers = results[0].header_bytes
    extra_json = {
        "sync_every": case.learning.sync_every,
        "values_per_fn_and_step": values,
        "bytes_formula": case.learning.value_bytes * values,
        "bytes_measured": tensors + headers,
        "bytes_of_headers": headers,
        "mbit_s_measured": fmean(result.mbit_s for result in results),
    }
    return _report_cost(outcome, nodes, case.name, case.method, results, extra_json=extra_json)


def _report_cost(
    outcome: ExperimentOutcome, nodes: int, column: str, method: Method, results: list[TrafficResult], **fields: Any
) -> MeanCost:
    """Add a row for the delay and one for the bandwidth, and return their means over the seeds."""
    paper_delay, paper_load = PAPER[nodes].get(method, (None, None))
    delays = [result.delay_us for result in results]
    loads = [100 * result.load for result in results]
    outcome.rows += [
        summary_row(f"{nodes} FNs", column, delays, "us", paper=paper_delay, **fields),
        summary_row(f"{nodes} FNs", f"{column} bandwidth", loads, "%", paper=paper_load, **fields),
    ]
    return MeanCost(fmean(delays), fmean(loads))


def _report_ratios(outcome: ExperimentOutcome, means: dict[tuple[int, str], MeanCost], fcddt: str) -> None:
    """Add the ratios between the methods. `fcddt` names the column that stands for FCDDT."""
    table_rows = []
    pairs = (("FL", "FCDDT"), ("CC", "FCDDT"), ("CC", "FL"))
    for nodes, paper in PAPER.items():
        cells = [str(nodes)]
        for index, unit in enumerate(("delay", "bandwidth")):
            for numerator, denominator in pairs:
                name = fcddt if denominator == "FCDDT" else denominator
                paper_ratio = paper[numerator][index] / paper[denominator][index]  # type: ignore[index]
                ours = means[nodes, numerator][index] / means[nodes, name][index]
                if name != "FL" or fcddt == "FCDDT":  # CC/FL is the same for every FCDDT column, so add it once
                    outcome.rows.append(
                        TableRow(f"{nodes} FNs", f"{numerator}/{name} {unit}", ours, "ratio", paper=paper_ratio)
                    )
                cells.append(f"{ours:.2f} ({paper_ratio:.2f})")
        table_rows.append(cells)
    columns = [
        f"{numerator}/{denominator} {unit}" for unit in ("delay", "bandwidth") for numerator, denominator in pairs
    ]
    outcome.add_table(f"Ratios with {fcddt}, ours (paper's)", ["FNs", *columns], table_rows)


def _report_order(
    outcome: ExperimentOutcome, means: dict[tuple[int, str], MeanCost], fcddt: str, scenario: str = ""
) -> None:
    """Judge whether FCDDT < FL < CC holds for every number of FNs. `fcddt` names the column that stands for FCDDT."""
    for index, metric in enumerate(("delay", "bandwidth")):
        violations = [
            str(n) for n in PAPER if not means[n, fcddt][index] < means[n, "FL"][index] < means[n, "CC"][index]
        ]
        evidence = f"wrong at {', '.join(violations)} FNs" if violations else "at every size"
        outcome.add_verdict(f"{scenario}order {fcddt} < FL < CC in {metric}, 4 to 18 FNs", not violations, evidence)


def _report_added_delay(outcome: ExperimentOutcome, means: dict[tuple[int, str], MeanCost]) -> None:
    added = {
        method: fmean(means[n, method].delay_us - means[n, "none"].delay_us for n in PAPER)
        for method in COMPARED_METHODS
    }
    paper_baseline_us, paper_baseline_load = PAPER_WITHOUT_LEARNING
    paper_added = {
        method: fmean(_paper_delay_us(n, method) for n in PAPER) - paper_baseline_us for method in COMPARED_METHODS
    }
    baseline_delay_us = fmean(means[n, "none"].delay_us for n in PAPER)
    outcome.findings.append(
        f"Without learning traffic: {baseline_delay_us:.1f} us (paper {paper_baseline_us:g} us, "
        f"{paper_baseline_load:g} %)."
    )
    added_text = ", ".join(
        f"{method} +{added[method]:.1f} us (paper +{paper_added[method]:.1f})" for method in COMPARED_METHODS
    )
    outcome.findings.append(f"Delay that learning adds, mean over the sizes: {added_text}.")


def _report_delay_growth(outcome: ExperimentOutcome, means: dict[tuple[int, str], MeanCost], scenario: str) -> None:
    """Judge the paper's finding that delays grow with the number of FNs."""
    small, large = min(PAPER), max(PAPER)
    ours = {method: means[large, method].delay_us / means[small, method].delay_us - 1 for method in COMPARED_METHODS}
    paper_growth = {
        method: _paper_delay_us(large, method) / _paper_delay_us(small, method) - 1 for method in COMPARED_METHODS
    }
    evidence = ", ".join(
        f"{method} {ours[method]:+.0%}, paper {paper_growth[method]:+.0%}" for method in COMPARED_METHODS
    )
    claim = f"{scenario}: delays grow from {small} to {large} FNs at least half as much as the paper's"
    outcome.add_verdict(claim, all(ours[method] >= paper_growth[method] / 2 for method in COMPARED_METHODS), evidence)


def _report_bytes(outcome: ExperimentOutcome) -> None:
    """Compare the simulated bytes with the formula; per FN they depend neither on the seed nor on the FN count."""
    rows, violations = [], []
    learning_rows = [row for row in outcome.rows if row.unit == "us" and row.extra_json["values_per_fn_and_step"]]
    for row in learning_rows:
        measured = row.extra_json["bytes_measured"]
        headers = row.extra_json["bytes_of_headers"]
        formula = row.extra_json["bytes_formula"]
        mbit_s = row.extra_json["mbit_s_measured"]
        rows.append([row.row, row.column, *(f"{size:,.0f}" for size in (measured, headers, formula)), f"{mbit_s:.2f}"])
        matches_formula = abs((measured - headers) / formula - 1) <= 0.05
        if not matches_formula:
            violations.append(f"{row.column} at {row.row}")
    columns = (
        "FNs",
        "method",
        "simulated",
        "of these headers and requests",
        "formula (tensors)",
        "Mbit/s of all traffic",
    )
    outcome.add_table("Bytes of learning per FN and step", columns, rows)
    outcome.add_verdict(
        "simulated bytes are within 5 % of the formula, and headers",
        not violations,
        "; ".join(violations) or f"{len(learning_rows)} of {len(learning_rows)}",
    )


def _report_order_region(outcome: ExperimentOutcome, settings: ExperimentSettings, network: Network) -> None:
    """Report by formula where FCDDT < FL < CC holds, and check this by simulation on both sides of the bounds."""
    rows = []
    seeds = range(1 if settings.quick else 2)
    for sync in SYNC_INTERVALS:
        for hidden in WIDTHS:
            cells = [
                "yes" if LearningTraffic(batch=batch, hidden=hidden, sync_every=sync).has_paper_order() else "-"
                for batch in BATCHES
            ]
            low, high = batch_size_bounds(hidden, sync)
            rows.append([str(sync), str(hidden), *cells, f"{low:.0f} < B < {high:.0f}" if low < high else "nowhere"])
    columns = ["sync_every", "h", *(f"B={batch}" for batch in BATCHES), "bounds of B"]
    outcome.add_table(
        "Where FCDDT < FL < CC in bytes per step (exact `cut_gradient`; any dtype, any number of FNs)", columns, rows
    )
    points = [(200, 64, 1), (200, 64, 2), (100, 64, 2), (600, 64, 2), (600, 64, 5)]
    if not settings.quick:
        points += [(200, 128, 2), (400, 128, 5), (400, 128, 10), (100, 32, 2), (50, 32, 2)]
    traffic_by_name = {
        f"B={batch} h={hidden} sync_every={sync}": LearningTraffic(batch=batch, hidden=hidden, sync_every=sync)
        for batch, hidden, sync in points
    }
    runs = {
        (name, method): partial(simulate, 10, method, learning, network, samples=hyperperiod_count(settings, 10))
        for name, learning in traffic_by_name.items()
        for method in COMPARED_METHODS
    }
    results = settings.run_per_seed(runs, seeds, "region")
    simulated_rows, mismatches = [], []
    for name, learning in traffic_by_name.items():
        delays = [fmean(result.delay_us for result in results[name, method]) for method in COMPARED_METHODS]
        fcddt_delay, fl_delay, cc_delay = delays
        delays_in_order = fcddt_delay < fl_delay < cc_delay
        simulated_rows.append(
            [
                *map(str, (learning.batch, learning.hidden, learning.sync_every)),
                *(f"{delay:.2f}" for delay in delays),
                "yes" if delays_in_order else "-",
                "yes" if learning.has_paper_order() else "-",
            ]
        )
        bytes_ratio = learning.values_per_step("FCDDT") / learning.values_per_step("FL")
        if delays_in_order != learning.has_paper_order():
            mismatches.append(f"{name}, where FCDDT's bytes are {bytes_ratio:.2f} of FL's")
    columns = [
        "B",
        "h",
        "sync_every",
        *(f"{method} us" for method in COMPARED_METHODS),
        "order in delay",
        "order in bytes",
    ]
    outcome.add_table("The same in simulated delay, 10 FNs", columns, simulated_rows)
    outcome.add_verdict(
        "the order in delay is the order in bytes at the points simulated",
        not mismatches,
        "; ".join(mismatches) or f"{len(points)} points",
    )


def batch_size_bounds(hidden: int, sync_every: int) -> tuple[float, float]:
    """Return the batch size above which FL sends less than CC, and that below which FCDDT sends less than FL."""
    learning = LearningTraffic(hidden=hidden)
    lower = 2 * learning.total_parameters / learning.inputs
    upper = (learning.total_parameters - learning.local_parameters / sync_every) / hidden
    return lower, upper


# -- at the paper's base load --------------------------------------------------------------


def report_base_load(outcome: ExperimentOutcome, settings: ExperimentSettings, seeds: range, hyperperiods: int) -> None:
    """Add a table for each traffic of BASE_LOAD_TRAFFIC, on links that critical traffic alone loads as much as in the
    paper.
    """
    methods: tuple[Method, ...] = ("none", *COMPARED_METHODS)
    runs = {
        (name, f"{nodes} FNs", method): partial(
            simulate, nodes, method, learning, BASE_LOAD_NETWORK, samples=hyperperiods
        )
        for name, learning in BASE_LOAD_TRAFFIC.items()
        for nodes in PAPER
        for method in methods
    }
    results = settings.run_per_seed(runs, seeds, "base load")
    base_load = fmean(
        100 * result.load for (_, _, method), seed_runs in results.items() if method == "none" for result in seed_runs
    )
    claim = (
        f"{_format_link_rates(BASE_LOAD_NETWORK)} give the paper's base load of {PAPER_WITHOUT_LEARNING[1]:g} %, "
        "within one point"
    )
    outcome.add_verdict(claim, abs(base_load - PAPER_WITHOUT_LEARNING[1]) <= 1, f"{base_load:.1f} %")
    for name in BASE_LOAD_TRAFFIC:
        _report_base_load_table(
            outcome,
            f"base load, {name}",
            {n: {method: results[name, f"{n} FNs", method] for method in methods} for n in PAPER},
        )


def _report_base_load_table(
    outcome: ExperimentOutcome, scenario: str, results: dict[int, dict[Method, list[TrafficResult]]]
) -> None:
    means: dict[tuple[int, str], MeanCost] = {}
    table_rows = []
    for nodes, by_method in results.items():
        table_rows.append([str(nodes)])
        for method, seed_runs in by_method.items():
            # `busiest` is the traffic offered to the busiest link, as a fraction of its rate.
            note = "overloaded" if any(result.busiest > 1 for result in seed_runs) else ""
            rates = {"access_bits_s": BASE_LOAD_NETWORK.access_bits_s, "trunk_bits_s": BASE_LOAD_NETWORK.trunk_bits_s}
            delay, load = means[nodes, method] = _report_cost(
                outcome, nodes, f"{scenario}: {method}", method, seed_runs, note=note, extra_json=rates
            )
            table_rows[-1] += [f"{delay / 1000:.1f}{'*' if note else ''}", f"{load:.1f}"]
    busiest = max(
        result.busiest for by_method in results.values() for seed_runs in by_method.values() for result in seed_runs
    )
    title = f"At the paper's {scenario} ({_format_link_rates(BASE_LOAD_NETWORK)}): delay and offered load"
    if busiest > 1:
        title += "; *: a link is overloaded, so the delay is that of the first hyperperiod and keeps growing"
    columns = [f"{method} {unit}" for method in results[min(results)] for unit in ("ms", "%")]
    outcome.add_table(title, ["FNs", *columns], table_rows)
    outcome.add_verdict(
        f"{scenario}: every link carries its traffic", busiest <= 1, f"the busiest is offered {busiest:.0%} of its rate"
    )
    if busiest <= 1:
        _report_order(outcome, means, "FCDDT", f"{scenario}: ")
        _report_delay_growth(outcome, means, scenario)


def _format_link_rates(network: Network) -> str:
    return f"access {network.access_bits_s / 1e6:g} Mbit/s, trunk {network.trunk_bits_s / 1e6:g} Mbit/s"
