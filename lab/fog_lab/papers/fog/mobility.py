"""An experiment on fog learning (Hosseinalipour et al. 2020) with nodes that move through a radio cell.

It compares a star with two trees of clusters, in which nearby nodes send their updates to a cluster head. One tree
keeps its first clusters, and in the other the coordinator re-forms them as the nodes move. It also runs moving nodes
on unusual mobility traces (CSV files of positions over time).
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError, JobFailed
from fog_lab.papers.backend import open_backend
from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    Plot,
    PlotLine,
    format_verdict,
    mean_row_with_interval,
    setting_of,
    verdict_above,
)
from fog_sim.links import PRESETS, CellModel, Fleet, MobilityModel
from fog_sim.world import Simulation

SPEEDS: Final = (0.0, 1.5, 5.0, 15.0)
QUICK_SPEEDS: Final = (0.0, 15.0)
STAR, FIXED_CLUSTERS, REFORMED_CLUSTERS = "star", "fixed clusters", "re-formed clusters"
PLACEMENT: Final = {"objective": "bytes", "roles": {"server": {"tier": ["cloud"]}}}
JOBS: Final[dict[str, dict[str, Any]]] = {
    STAR: {"topology": {"layers": []}},
    FIXED_CLUSTERS: {"topology": "auto", "placement": {**PLACEMENT, "margin": 1}},
    REFORMED_CLUSTERS: {"topology": "auto", "placement": {**PLACEMENT, "hold_s": 0}},
}
"""The job sections for each compared topology.

A new tree must be cheaper by the fraction `margin` for `hold_s` seconds, so a margin of 1 keeps the first tree.
"""
METRICS: Final = ("accuracy", "seconds", "joules", "uplink MB", "new trees")


class MobileFleet(Struct, frozen=True, kw_only=True):
    """The size of the simulated job and of its radio cell."""

    nodes: int = 12
    rounds: int = 40
    hidden: int = 1024
    radius_m: float = 200.0
    bandwidth_hz: float = 5e6

    def simulate(self, topology: str, links: Fleet, seed: int) -> dict[str, float]:
        """Return the METRICS of one job, and under "missing" the number of updates that its rounds lack.

        `links` describes the simulated network. "uplink MB" is the traffic between the nodes and the cloud, in both
        directions.
        """
        spec = {
            **JOBS[topology],
            "name": "mobility",
            "method": {"name": "fog", "mode": "vertical"},  # members send their updates to the cluster head
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": "digits", "partition": {"kind": "dirichlet"}},
            "train": {"rounds": self.rounds, "batch_shares": {}},
            "compression": "none",
            "seed": seed,
        }
        world = Simulation(self.nodes, links, open_backend, seed=seed)
        trees = set[object]()
        # Collect the tree of every placement table (the assignment of roles to nodes) that the coordinator sends.
        world.nodes["cloud-1"].on_table = lambda table: trees.add(table.tree)
        world.start(600.0)  # this and the 1e5 below are time limits in simulated seconds
        status = world.run(world.submit(spec), 1e5)
        if status["state"] != "finished":
            raise JobFailed(status["line"])
        history = status["history"]
        uplink = sum(
            node.port.sent_bytes + node.port.received_bytes for name, node in world.nodes.items() if name != "cloud-1"
        )
        values = (
            history[-1]["accuracy"],
            history[-1]["wall_s"],
            status["energy_j"]["value"],
            uplink / 1e6,
            len(trees) - 1,
        )
        # A round's "slots" counts the nodes whose updates went into it.
        missing = sum(self.nodes - record["slots"] for record in history)
        return dict(zip(METRICS, values, strict=True)) | {"missing": missing}

    def links(self, speed: float) -> Fleet:
        return replace(
            PRESETS["mobile"], cell=CellModel(radius_m=self.radius_m, speed_m_s=speed, bandwidth_hz=self.bandwidth_hz)
        )


TRACES: Final = {
    "a single node": "0,node-1,10,0\n",
    "a node out of everyone's range": "0,node-1,10,0\n0,node-2,20,0\n0,node-3,-190,0\n",
    "a broken trace": "0,node-1,ten,0\n",
}


def check_trace(rows: str, seed: int) -> str:
    """Run a short job on this trace and return what went wrong, or an empty string if every update was counted."""
    fleet = MobileFleet(nodes=rows.count("\n"), rounds=3, hidden=16)
    with TemporaryDirectory() as folder:
        trace = Path(folder, "trace.csv")
        trace.write_text(f"time_s,node,x_m,y_m\n{rows}", encoding="utf-8")
        try:
            links = replace(fleet.links(0.0), mobility=MobilityModel(range_m=100.0, trace=str(trace)))
            missing = fleet.simulate(REFORMED_CLUSTERS, links, seed)["missing"]
        except ConfigError as error:
            return str(error).replace(str(trace), trace.name)
    return f"{missing:g} updates are missing" if missing else ""


def _is_expected(trace_name: str, problem: str) -> bool:
    """A broken trace must be refused with an error that names its faulty line, and any other trace must run."""
    if "broken" in trace_name:
        return problem.startswith("trace.csv:2")
    return not problem


def run(settings: ExperimentSettings) -> ExperimentOutcome:
    seeds = settings.seed_range(full=5, quick=1)
    fleet = MobileFleet(nodes=6, rounds=8) if settings.quick else MobileFleet()
    speeds = QUICK_SPEEDS if settings.quick else SPEEDS
    runs = settings.run_per_seed(
        {
            (speed, topology): partial(fleet.simulate, topology, fleet.links(speed))
            for speed in speeds
            for topology in JOBS
        },
        seeds,
        "by speed",
    )
    trace_problems = settings.run_per_seed(
        {name: partial(check_trace, rows) for name, rows in TRACES.items()}, seeds, "traces"
    )
    missing = sum(metrics["missing"] for seed_runs in runs.values() for metrics in seed_runs)

    def metric_by_seed(speed: float, topology: str, metric: str) -> list[float]:
        return [metrics[metric] for metrics in runs[speed, topology]]

    return ExperimentOutcome(
        rows=[
            mean_row_with_interval(f"{speed:g} m/s, {topology}", metric, metric_by_seed(speed, topology, metric))
            for speed, topology in runs
            for metric in METRICS
        ],
        plots=[
            Plot(
                name=metric,
                title=metric,
                x="m/s",
                y=metric,
                lines=[
                    PlotLine(topology, [(speed, fmean(metric_by_seed(speed, topology, metric))) for speed in speeds])
                    for topology in JOBS
                ],
            )
            for metric in ("seconds", "joules")
        ],
        setting=setting_of(fleet, seeds, speeds_m_s=list(speeds)),
        assumptions=[
            (
                "Nodes move by random waypoints through one cell, and have WiFi to those within 100 m. "
                "A member out of range reaches its head over the cell."
            ),
            (
                "Both trees begin as the one with the fewest uplink bytes. "
                "Joules are those of computing and transfers, without idle power."
            ),
        ],
        simulated=[
            (
                "Training, agents and coordinator are real. Time, links and energy are modelled; "
                "direct links do not disturb each other."
            )
        ],
        findings=[
            format_verdict("without faults every round has every update", not missing, f"{missing:g} missing"),
            *(
                verdict_above(
                    f"at {speed:g} m/s re-forming saves energy against {topology}",
                    metric_by_seed(speed, topology, "joules"),
                    metric_by_seed(speed, REFORMED_CLUSTERS, "joules"),
                    " J",
                )
                for speed in speeds[1:]
                for topology in (FIXED_CLUSTERS, STAR)
            ),
            *(
                format_verdict(
                    f"{name} either runs or is refused with a one-line error",
                    all(_is_expected(name, text) for text in texts),
                    texts[0] or "it runs",
                )
                for name, texts in trace_problems.items()
            ),
        ],
    )
