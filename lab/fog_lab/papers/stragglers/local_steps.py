"""`local_steps: auto` beside a grid of fixed numbers: simulated time to an accuracy on LAN, WiFi and LTE."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from statistics import fmean
from typing import Final

from msgspec import Struct
from msgspec.structs import asdict

from fog_lab.papers.base import ExperimentSettings, Outcome, held, interval, seeded_row
from fog_lab.papers.stage import Stage, star
from fog_lab.papers.stragglers.fedbuff_runs import Race
from fog_sim.links import PRESETS, WIRED

STEPS: Final = (5, 10, 20, 50, 100, 200, 500)
LINKS: Final = ("lan", "wifi", "lte")
TARGETS: Final = {"iid": 0.95, "dirichlet": 0.94, "shards": 0.85}
BAR: Final = 1.15


class PacedFleet(Struct, frozen=True, kw_only=True):
    data: str = "mnist"
    hidden: int = 64
    nodes: int = 8
    rounds: int = 1000

    def seconds(self, steps: int | str, links: str, partition: str, target: float, seed: int) -> float:
        """Return the time of the first round at the target; that of the last round if none is."""
        spec = {
            "name": "steps",
            "method": {"name": "fedavg", "local_steps": steps},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": self.data, "partition": {"kind": partition}},
            "train": {"rounds": self.rounds},
            "seed": seed,
        }
        link = PRESETS[links].link or WIRED
        stage = Stage(spec, star(spec, self.nodes), links=lambda task: (link if task.slot >= 0 else WIRED, None), seed=seed)
        return Race.to(target, stage).curve[-1][0]


def run(settings: ExperimentSettings, fleet: PacedFleet | None = None, targets: Mapping[str, float] = TARGETS) -> Outcome:
    """fleet, targets: for tests."""
    fleet, seeds, grid = fleet or PacedFleet(), settings.repeat(full=5, quick=1), STEPS[2::2] if settings.quick else STEPS
    cases: list[tuple[int | str, str, str]] = [(steps, links, part) for part in targets for links in LINKS for steps in (*grid, "auto")]
    times = settings.by_seed({case: partial(fleet.seconds, *case, targets[case[2]]) for case in cases}, seeds)
    findings = []
    for part in targets:
        for links in LINKS:
            _, best = min((fmean(times[steps, links, part]), steps) for steps in grid)
            ratios = [ours / other for ours, other in zip(times["auto", links, part], times[best, links, part], strict=True)]
            findings.append(
                held(f"{part}, {links}: auto is within 15 % of the best", fmean(ratios) <= BAR, f"{interval(ratios)} times that of {best} steps")
            )
    return Outcome(
        rows=[seeded_row(f"{part} to {targets[part]:g}, {links}", f"{steps} steps", own, "s") for (steps, links, part), own in times.items()],
        setting=asdict(fleet) | {"steps": list(grid), "seeds": list(seeds)},
        assumptions=["All jobs have the same learning rate, and are evaluated after every round."],
        simulated=["Training is real. Time is modelled, for nodes like a Raspberry Pi and the simulator's link presets."],
        findings=findings,
    )
