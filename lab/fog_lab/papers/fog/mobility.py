"""Nodes that move through a cell: a star, clusters that stay as they began, and clusters that form anew. Then the same under faults."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import asdict, replace

from fog_common.errors import ConfigError, JobFailed
from fog_lab.campaigns import chaos
from fog_lab.papers.backend import open_ops
from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot, above, held, seeded_row
from fog_sim.links import PRESETS, CellModel, Fleet, MobilityModel
from fog_sim.world import Simulation

SPEEDS: Final = (0.0, 1.5, 5.0, 15.0)
STAR, FIXED, REFORMED = "star", "fixed clusters", "re-formed clusters"
PLACEMENT: Final = {"objective": "bytes", "roles": {"server": {"tier": ["cloud"]}}}
JOBS: Final[dict[str, dict[str, Any]]] = {
    STAR: {"topology": {"layers": []}},
    FIXED: {"topology": "auto", "placement": {**PLACEMENT, "margin": 1}},
    REFORMED: {"topology": "auto", "placement": {**PLACEMENT, "hold_s": 0}},
}
METRICS: Final = ("accuracy", "seconds", "joules", "uplink MB", "new trees")


class MovingFleet(Struct, frozen=True, kw_only=True):
    nodes: int = 12
    rounds: int = 40
    hidden: int = 1024
    radius_m: float = 200.0
    bandwidth_hz: float = 5e6

    def play(self, way: str, links: Fleet, seed: int) -> dict[str, float]:
        """Return METRICS of one job, and the updates that its rounds lack."""
        spec = {
            **JOBS[way],
            "name": "mobility",
            "method": {"name": "fog", "mode": "vertical"},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": "digits", "partition": {"kind": "dirichlet"}},
            "train": {"rounds": self.rounds},
            "seed": seed,
        }
        world = Simulation(self.nodes, links, open_ops, seed=seed)
        trees = set[object]()
        world.nodes["cloud-1"].on_table = lambda table: trees.add(table.tree)
        world.start(600.0)
        if (status := world.run(world.submit(spec), 1e5))["state"] != "finished":
            raise JobFailed(status["line"])
        history = status["history"]
        uplink = sum(node.port.sent_bytes + node.port.received_bytes for name, node in world.nodes.items() if name != "cloud-1")
        figures = (history[-1]["accuracy"], history[-1]["wall_s"], status["energy_j"]["value"], uplink / 1e6, len(trees) - 1)
        return dict(zip(METRICS, figures, strict=True)) | {"missing": sum(self.nodes - record["slots"] for record in history)}

    def links(self, speed: float) -> Fleet:
        return replace(PRESETS["mobile"], cell=CellModel(radius_m=self.radius_m, speed_m_s=speed, bandwidth_hz=self.bandwidth_hz))


def faults(count: int, seed: int) -> tuple[list[str], int]:
    """Return the first violation of each schedule that has any, and the changes of trees."""
    played = chaos.campaign(seed * count, count, scenarios=chaos.MOBILE)
    return [f"{each.scenario} {each.seed}: {each.violations[0]}" for each in played if each.violations], sum(each.new_trees for each in played)


TRACES: Final = {
    "a single node": "0,node-1,10,0\n",
    "a node out of everyone's range": "0,node-1,10,0\n0,node-2,20,0\n0,node-3,-190,0\n",
    "a broken trace": "0,node-1,ten,0\n",
}


def on_trace(rows: str, seed: int) -> str:
    """Return what is wrong with a short job on this trace; '' if all updates count."""
    fleet = MovingFleet(nodes=rows.count("\n"), rounds=3, hidden=16)
    with TemporaryDirectory() as folder:
        (trace := Path(folder, "trace.csv")).write_text(f"time_s,node,x_m,y_m\n{rows}", encoding="utf-8")
        try:
            missing = fleet.play(REFORMED, replace(fleet.links(0.0), mobility=MobilityModel(range_m=100.0, trace=str(trace))), seed)["missing"]
        except ConfigError as error:
            return str(error).replace(str(trace), trace.name)
    return f"{missing:g} updates are missing" if missing else ""


def run(settings: ExperimentSettings) -> Outcome:
    seeds = settings.repeat(full=5, quick=1)
    fleet, speeds, count = (MovingFleet(nodes=6, rounds=8), SPEEDS[::3], 6) if settings.quick else (MovingFleet(), SPEEDS, 100)
    runs = settings.by_seed({(speed, way): partial(fleet.play, way, fleet.links(speed)) for speed in speeds for way in JOBS}, seeds, "by speed")
    campaigns = settings.by_seed({"faults": partial(faults, count)}, seeds, "fault schedules")["faults"]
    odd = settings.by_seed({name: partial(on_trace, rows) for name, rows in TRACES.items()}, seeds, "traces")
    violations, missing = [text for texts, _ in campaigns for text in texts], sum(each["missing"] for own in runs.values() for each in own)
    schedules = f"{len(violations)} of {count * len(seeds)} schedules with violations, {sum(trees for _, trees in campaigns)} new trees"

    def of(speed: float, way: str, metric: str) -> list[float]:
        return [each[metric] for each in runs[speed, way]]

    return Outcome(
        rows=[seeded_row(f"{speed:g} m/s, {way}", metric, of(speed, way, metric)) for speed, way in runs for metric in METRICS],
        plots=[
            Plot(name=metric, title=metric, x="m/s", y=metric, lines=[Line(way, [(at, fmean(of(at, way, metric))) for at in speeds]) for way in JOBS])
            for metric in METRICS[1:3]
        ],
        setting=asdict(fleet) | {"speeds_m_s": list(speeds), "seeds": list(seeds)},
        assumptions=[
            "Nodes move by random waypoints through one cell, and have WiFi to those within 100 m. A member out of range reaches its head over the cell.",
            "Both trees begin as the one with the fewest uplink bytes. Joules are those of computing and transfers, without idle power.",
        ],
        simulated=["Training, agents and coordinator are real. Time, links and energy are modelled; direct links do not disturb each other."],
        findings=[
            held("without faults every round has every update", not missing, f"{missing:g} missing"),
            held("under faults no update is lost or counted twice", not violations, "; ".join([schedules, *violations[:3]])),
            *(
                above(f"at {speed:g} m/s re-forming saves energy against {way}", of(speed, way, "joules"), of(speed, REFORMED, "joules"), " J")
                for speed in speeds[1:]
                for way in (FIXED, STAR)
            ),
            *(
                held(
                    f"{name} gets a run or one sentence",
                    all(text.startswith("trace.csv:2") if "broken" in name else not text for text in texts),
                    texts[0] or "it runs",
                )
                for name, texts in odd.items()
            ),
        ],
    )
