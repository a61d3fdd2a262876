"""Compares `local_steps: auto` with fixed step counts, by simulated time to a target accuracy on LAN, WiFi and LTE.

With `auto`, a federated averaging job chooses for itself how many optimiser steps the nodes take between aggregations.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from statistics import fmean
from typing import Final

from msgspec import Struct

from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    format_mean_interval,
    format_verdict,
    mean_row_with_interval,
    setting_of,
)
from fog_lab.papers.fixed_fleet import FixedFleet, star_tasks
from fog_lab.papers.stragglers.fedbuff_runs import TimeToAccuracy
from fog_sim.links import PRESETS, WIRED

FIXED_STEPS: Final = (5, 10, 20, 50, 100, 200, 500)
LINKS: Final = ("lan", "wifi", "lte")
TARGETS: Final = {"iid": 0.95, "dirichlet": 0.94, "shards": 0.85}
"""The target accuracy for each partition of the data."""
MAX_TIME_RATIO: Final = 1.15
"""To pass, `auto` may take at most this many times as long as the best fixed step count."""


class LocalStepsFleet(Struct, frozen=True, kw_only=True):
    """The parameters of a simulated job in which `nodes` trainers report to one server."""

    data: str = "mnist"
    hidden: int = 64
    nodes: int = 8
    rounds: int = 1000

    def seconds_to_target(self, steps: int | str, links: str, partition: str, target: float, seed: int) -> float:
        """Return the time of the first round that reaches the target, or that of the last round if none does.

        `links` names one of the simulator's network presets.
        """
        spec = {
            "name": "steps",
            "method": {"name": "fedavg", "local_steps": steps},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": self.data, "partition": {"kind": partition}},
            "train": {"rounds": self.rounds},
            "seed": seed,
        }
        link = PRESETS[links].link or WIRED
        # The trainers get the link under test.
        fixed_fleet = FixedFleet(
            spec, star_tasks(spec, self.nodes), links=lambda task: (link if task.slot >= 0 else WIRED, None), seed=seed
        )
        # The run stops at the target, so the last point of its accuracy curve has the time.
        seconds, _accuracy = TimeToAccuracy.measure(target, fixed_fleet).curve[-1]
        return seconds


def run(
    settings: ExperimentSettings, fleet: LocalStepsFleet = LocalStepsFleet(), targets: Mapping[str, float] = TARGETS
) -> ExperimentOutcome:
    seeds = settings.seed_range(full=5, quick=1)
    grid = FIXED_STEPS[2::2] if settings.quick else FIXED_STEPS
    cases: list[tuple[int | str, str, str]] = [
        (steps, links, partition) for partition in targets for links in LINKS for steps in (*grid, "auto")
    ]
    times = settings.run_per_seed(
        {
            (steps, links, partition): partial(fleet.seconds_to_target, steps, links, partition, targets[partition])
            for steps, links, partition in cases
        },
        seeds,
    )
    findings = []
    for partition in targets:
        for links in LINKS:
            _, best_steps = min((fmean(times[steps, links, partition]), steps) for steps in grid)
            auto_times = times["auto", links, partition]
            best_times = times[best_steps, links, partition]
            ratios = [auto_s / best_s for auto_s, best_s in zip(auto_times, best_times, strict=True)]
            findings.append(
                format_verdict(
                    f"{partition}, {links}: auto is within 15 % of the best",
                    fmean(ratios) <= MAX_TIME_RATIO,
                    f"{format_mean_interval(ratios)} times that of {best_steps} steps",
                )
            )
    return ExperimentOutcome(
        rows=[
            mean_row_with_interval(f"{partition} to {targets[partition]:g}, {links}", f"{steps} steps", seed_times, "s")
            for (steps, links, partition), seed_times in times.items()
        ],
        setting=setting_of(fleet, seeds, steps=list(grid)),
        assumptions=["All jobs have the same learning rate, and are evaluated after every round."],
        simulated=[
            "Training is real. Time is modelled, for nodes like a Raspberry Pi and the simulator's link presets."
        ],
        findings=findings,
    )
