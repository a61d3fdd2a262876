"""Fog with one slow site: simulated time to an accuracy, in synchronous rounds, in rounds that drop the slow site, and in asynchronous ones."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from msgspec import Struct

from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot
from fog_lab.papers.stage import CLOUD, Stage, StageTask
from fog_lab.papers.stragglers.fedbuff import time_row
from fog_lab.papers.stragglers.fedbuff_runs import SIMULATED, Race
from fog_sim.links import LAN, NodeModel

TARGETS: Final = {"iid": 0.93, "shards": 0.85}
WAITING, WITHOUT, BUFFERED = "synchronous", "synchronous, quorum 0.8", "buffer 2"
DROPPING: Final = {"stragglers": {"quorum": 0.8, "mad_factor": 0.0, "grace_s": 0.05}}
"""The grace is enough for the equal nodes of a site, and too short for the slow site."""
JOBS: Final[dict[str, dict[str, Any]]] = {WAITING: {}, WITHOUT: DROPPING, BUFFERED: {"rounds": {"mode": "async", "buffer": 2}}}


class SiteFleet(Struct, frozen=True, kw_only=True):
    """Sites of equal nodes below one head each. The nodes of the last site are slow."""

    data: str = "mnist"
    hidden: int = 64
    sites: int = 5
    per_site: int = 2
    slowness: float = 10.0
    flops: float = 5e8
    steps: int = 10
    period: int = 2
    evaluations: int = 60
    """A run that has not reached its target ends after so many."""

    def tasks(self) -> list[StageTask]:
        heads = [StageTask(f"head-{site}", "aggregator", parent="server", site=f"site-{site}") for site in range(self.sites)]
        below = [head for head in heads for _ in range(self.per_site)]
        trainers = [StageTask(f"trainer-{slot}", "trainer", slot, head.name, "thing", head.site) for slot, head in enumerate(below)]
        return [StageTask("server", "server", tier="cloud", site="cloud"), *heads, *trainers]

    def node(self, task: StageTask) -> NodeModel:
        slow = task.slot >= (self.sites - 1) * self.per_site
        return CLOUD if task.tier == "cloud" else NodeModel(flops=self.flops / self.slowness if slow else self.flops)

    def race(self, keys: dict[str, Any], partition: str, target: float, seed: int) -> Race:
        """Run one job until it reaches the target. Every job is evaluated after about as many updates, so that none has more chances."""
        every = max(1, self.sites // keys["rounds"]["buffer"]) if "rounds" in keys else 1
        spec = {
            **keys,
            "name": "fog-async",
            "method": {"name": "fog", "mode": "vertical", "local_steps": self.steps, "period": self.period},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": self.data, "partition": {"kind": partition}},
            "train": {"rounds": every * self.evaluations, "batch_size": 32, "lr": 0.1},
            "evaluation": {"every": every},
            "seed": seed,
        }
        return Race.to(target, Stage(spec, self.tasks(), links=lambda task: (LAN, None), model=self.node, seed=seed))


def run(settings: ExperimentSettings, fleet: SiteFleet | None = None, targets: Mapping[str, float] = TARGETS) -> Outcome:
    """fleet, targets: for tests."""
    fleet, seeds = fleet or SiteFleet(), settings.repeat(full=3, quick=1)
    cases = {(part, name): partial(fleet.race, keys, part, targets[part]) for part in targets for name, keys in JOBS.items()}
    races = settings.by_seed(cases, seeds, "to the target")
    lines = {part: [Line(name, races[part, name][0].curve) for name in JOBS] for part in targets}
    return Outcome(
        rows=[time_row(f"{part} to {targets[part]:g}", name, each) for (part, name), each in races.items()],
        plots=[Plot(name=part, title=f"{part}, first seed", x="simulated seconds", y="accuracy", lines=lines[part]) for part in targets],
        setting={name: getattr(fleet, name) for name in fleet.__struct_fields__} | {"seeds": list(seeds)},
        assumptions=[
            "With a quorum of 0.8, the root closes a round 0.05 s after the fast sites have answered, and drops the slow site's update.",
            "All jobs use the same learning rate, and are evaluated after about the same numbers of updates.",
        ],
        simulated=list(SIMULATED),
    )
