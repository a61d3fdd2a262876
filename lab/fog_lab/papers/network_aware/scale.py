"""Measures how the time and memory of planning grow in network-aware learning (Tu et al. 2020).

Our min-cost flow solver is compared with the general solvers HiGHS and Clarabel, by the number of nodes and of
intervals.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, Plot, PlotLine, TableRow
from fog_lab.papers.network_aware.solvers import CONVEX_TOLERANCE, MEAN_ARRIVALS, run_in_subprocess

SOLVERS: Final[dict[str, tuple[str, str, tuple[Any, ...]]]] = {
    "min-cost flow, linear": ("planned", "linear", ()),
    "dual simplex (HiGHS), linear": ("planned", "linear", (0, "highs")),
    "interior point (HiGHS), linear": ("interior", "linear", ()),
    "min-cost flow, convex within 0.01 %": ("planned", "sqrt", (CONVEX_TOLERANCE,)),
    "interior point (Clarabel), convex": ("interior", "sqrt", ()),
}
"""For each solver: its key in `solvers.CASES`, the form of the error cost, and further arguments.

"planned" runs our planner, whose further arguments are a tolerance and a solver. "interior" runs an interior-point
solver on the problem directly.
"""


def run(
    settings: ExperimentSettings, nodes: Sequence[int] = (), intervals: Sequence[int] = (), limit_s: int = 0
) -> ExperimentOutcome:
    """Run the experiment. Tests override `nodes`, `intervals` and `limit_s`, the maximum CPU seconds for one plan."""
    nodes = nodes or ((5, 10, 20) if settings.quick else (10, 20, 50, 100))
    intervals = intervals or ((10, 20) if settings.quick else (10, 30, 100))
    limit_s = limit_s or (60 if settings.quick else 300)
    outcome = ExperimentOutcome(
        setting={
            "links": "full mesh",
            "points": f"{MEAN_ARRIVALS} per node and interval",
            "limit": f"{limit_s} CPU seconds for a plan",
        },
        assumptions=[
            "The costs and capacities are drawn as in the paper, with more points than its 6 per node and interval, "
            "which would leave most links of a large fleet without capacity.",
            "After a plan that takes longer than the limit, or fails, the solver is not given larger problems.",
        ],
        simulated=[
            (
                "Costs are synthetic. Each plan is made in a process of its own with one thread; "
                "times are CPU seconds without generating the random problem."
            )
        ],
    )
    axes = {
        "nodes": [(count, max(intervals)) for count in nodes],
        "intervals": [(max(nodes) // 2, count) for count in intervals],
    }
    series = settings.run_all(
        {
            (title, axis): partial(_measure_series, title, sizes, limit_s)
            for axis, sizes in axes.items()
            for title in SOLVERS
        }
    )
    for axis, values in (("nodes", nodes), ("intervals", intervals)):
        lines = []
        for title in SOLVERS:
            outcome.rows += series[title, axis]
            curve = [
                (float(value), row.ours)
                for value, row in zip(values, series[title, axis], strict=False)
                if row.ours is not None
            ]
            lines.append(PlotLine(title, curve))
        outcome.plots.append(Plot(name=axis, title="CPU seconds for a plan", x=axis, y="s", lines=lines, log_x=True))
    return outcome


def _measure_series(title: str, sizes: Sequence[tuple[int, int]], limit_s: int) -> list[TableRow]:
    """One row per (nodes, intervals), up to the first plan that is not made in time. `ours` is the measured time."""
    case, error_cost_kind, extra_arguments = SOLVERS[title]
    rows: list[TableRow] = []
    for nodes, intervals in sizes:
        row = f"{nodes} nodes, {intervals} intervals"
        measurement = run_in_subprocess(case, error_cost_kind, nodes, intervals, *extra_arguments, limit_s=limit_s)
        if isinstance(measurement, str):
            return [*rows, TableRow(row, title, unit="s", note=measurement)]
        rows.append(
            TableRow(
                row, title, measurement["plan_s"], "s", note=f"{measurement['gb']:.2g} GB", extra_json=dict(measurement)
            )
        )
    return rows
