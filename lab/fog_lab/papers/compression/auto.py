"""Nodes on a local network, WiFi and LTE in one job: the time to an accuracy with `compression.up: auto` beside each single codec."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.wire.facts import NodeLink
from fog_lab.papers.base import ExperimentSettings, Outcome, held, mean_row
from fog_lab.papers.compression.runs import CodecPair, LeanStar
from fog_lab.papers.stage import CLOUD, Stage, StageTask, first_at, star
from fog_learning.compression.auto.ladder import ROUNDS
from fog_sim.links import LAN, PRESETS, WIRED, LinkModel, NodeModel

WIFI, LTE = (link for name in ("wifi", "lte") if (link := PRESETS[name].link))
FAR_LTE: Final = replace(LTE, up_bytes_s=12_500, down_bytes_s=25_000)
"""At the edge of a cell: 100 kbit/s up."""
FLEETS: Final[Mapping[str, Sequence[LinkModel]]] = {
    "LAN, WiFi, LTE": (*[LAN] * 4, *[WIFI] * 3, *[LTE] * 3),
    "one LTE node at 100 kbit/s": (*[LAN] * 4, *[WIFI] * 3, *[LTE] * 2, FAR_LTE),
}
NODE: Final = NodeModel(flops=2e9)
"""A round's training takes 0.2 s."""
UNTOLD: Final = "auto, rates not announced"


class RaceEnd(Struct, frozen=True):
    """A run until its target, or until its last round."""

    arrived: bool
    rounds: int
    seconds: float
    note: str
    """Of the server."""


def race(setting: LeanStar, links: Sequence[LinkModel], up: str, target: float, seed: int) -> RaceEnd:
    """up: as `str(Scheme)`, auto or UNTOLD."""
    spec = setting.spec(CodecPair("auto" if up == UNTOLD else up), seed)
    tasks = [
        task if task.slot < 0 else replace(task, link=NodeLink() if up == UNTOLD else links[task.slot].facts()) for task in star(spec, len(links))
    ]

    def link(task: StageTask) -> tuple[LinkModel, None]:
        return WIRED if task.slot < 0 else links[task.slot], None

    stage = Stage(spec, tasks, links=link, model=lambda task: CLOUD if task.slot < 0 else NODE, seed=seed)
    history = stage.run(done=lambda history: first_at(target, history) is not None).history
    reached = first_at(target, history)
    last = reached or history[-1]
    return RaceEnd(reached is not None, last.round, last.closed_at, stage.root_state().note)


def run(
    settings: ExperimentSettings, setting: LeanStar | None = None, target: float = 0.95, fleets: Mapping[str, Sequence[LinkModel]] = FLEETS
) -> Outcome:
    """setting, target, fleets: for tests."""
    setting, seeds = setting or LeanStar(rounds=80), settings.repeat(full=3, quick=1)
    singles = [str(scheme) for scheme in ROUNDS]
    cases = {(name, up): partial(race, setting, links, up, target) for name, links in fleets.items() for up in ("auto", UNTOLD, *singles)}
    results = settings.by_seed(cases, seeds)
    outcome = Outcome(
        setting={"data": setting.data, "model": setting.model, "steps": setting.steps, "target": target, "seeds": list(seeds)},
        assumptions=["The job is that of the experiment `compression`, with IID rows. A run that misses the target counts with its last round."],
        simulated=["Training, codecs and messages are real; links and speeds are modelled. No node holds a replica of the root's checkpoints."],
    )
    for (name, up), runs in results.items():
        missed = sum(not each.arrived for each in runs)
        for column, values in (("seconds", [each.seconds for each in runs]), ("rounds", [float(each.rounds) for each in runs])):
            note = f"{missed} of {len(runs)} seeds miss the target" if missed else ""
            outcome.rows.append(mean_row(f"{name}: {up}", column, values, note=note))
    for name in fleets:
        seconds = {up: fmean(each.seconds for each in runs) for (fleet, up), runs in results.items() if fleet == name}
        best = min(singles, key=seconds.__getitem__)
        for up in ("auto", UNTOLD):
            holds = seconds[up] <= seconds[best] and all(each.arrived for each in results[name, up])
            how = f"{seconds[up]:.2f} s against {seconds[best]:.2f} s with {best}"
            outcome.findings += [held(f"{name}: {up} reaches the target no later than the best single codec", holds, how), results[name, up][0].note]
    return outcome
