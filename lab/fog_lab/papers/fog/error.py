"""Two layers of rings: the reported bound beside the true error of each round's model, and `turns: auto` beside fixed turns."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from statistics import fmean
from typing import Any, Final

import torch
from msgspec import Struct
from msgspec.structs import asdict

from fog_lab.papers.backend import open_ops
from fog_lab.papers.base import ExperimentSettings, Outcome, held, interval, seeded_row
from fog_lab.papers.stage import Stage, StageTask
from fog_learning.core.backend import OpResult
from fog_learning.protocols.tree.messages import BOUND
from fog_sim.exact_consensus import ExactBackend
from fog_sim.links import PRESETS, WIRED

TURNS: Final = (1, 2, 4, 8, 16, 32)
PARTITIONS: Final = ("dirichlet", "shards")
TIE: Final = 0.005
"""Accuracies that differ by less count as equal: two of the test images."""


class WatchedBackend(ExactBackend):
    """Compares each model that the root evaluates with the mean of that round's updates in float64."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._updates: dict[int, dict[str, tuple[float, torch.Tensor]]] = {}
        self.errors: dict[int, float] = {}

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        outputs, measured = super().run(op, task, inputs, numbers)
        if op == "train":
            self._updates.setdefault(numbers["round"], {})[task] = measured["examples"], _flat(outputs["weights"])
        if op == "evaluate":
            updates = self._updates.pop(numbers["round"]).values()
            exact = sum(n * weights for n, weights in updates) / sum(n for n, _ in updates)
            self.errors[numbers["round"]] = float((_flat(inputs["weights"]) - exact).norm())
        return outputs, measured


def _flat(weights: Mapping[str, torch.Tensor]) -> torch.Tensor:
    return torch.cat([weights[name].double().flatten() for name in sorted(weights)])


class ConsensusRun(Struct, frozen=True):
    accuracy: float
    """Mean of the last five rounds."""
    d2d_mb: float
    seconds: float
    ratios: list[float]
    """Bound over true error, by round."""


class RingFleet(Struct, frozen=True, kw_only=True):
    clusters: int = 4
    members: int = 6
    rounds: int = 30

    def play(self, turns: int | str, partition: str, uplink: str, seed: int) -> ConsensusRun:
        spec = {
            "name": "error",
            "method": {"name": "fog", "mode": "d2d", "uplink": uplink, "consensus": {"graph": "ring", "turns": turns}},
            "model": {"name": "mlp", "hidden": [64]},
            "data": {"name": "digits", "partition": {"kind": partition}},
            "train": {"rounds": self.rounds},
            "seed": seed,
        }
        heads = [StageTask(f"head-{at}", "aggregator", parent="server", site="hub") for at in range(self.clusters)]
        above = [head.name for head in heads for _ in range(self.members)]
        trainers = [StageTask(f"trainer-{slot}", "trainer", slot, head, "thing", head) for slot, head in enumerate(above)]
        tasks, links = [StageTask("server", "server", tier="cloud", site="cloud"), *heads, *trainers], PRESETS["fog"]
        stage = Stage(spec, tasks, links=lambda task: (links.link or WIRED, links.d2d), backend=partial(open_ops, kind=WatchedBackend), seed=seed)
        end = stage.run()
        ratios = [record.numbers[BOUND] / stage.backend.errors[record.round] for record in end.history]
        return ConsensusRun(
            fmean(record.numbers["accuracy"] for record in end.history[-5:]), end.sent["d2d"] / 1e6, end.history[-1].closed_at, ratios
        )


def run(settings: ExperimentSettings) -> Outcome:
    seeds = settings.repeat(full=5, quick=1)
    fleet, grid = (RingFleet(members=4, rounds=4), TURNS[:4:3]) if settings.quick else (RingFleet(), TURNS)
    cases: list[tuple[int | str, str, str]] = [(turns, partition, "sample") for partition in PARTITIONS for turns in (*grid, "auto")]
    runs = settings.by_seed({case: partial(fleet.play, *case) for case in [*cases, (2, "shards", "diversity")]}, seeds)
    ratios = sorted(ratio for own in runs.values() for each in own for ratio in each.ratios)
    how = f"{len(ratios)} rounds; bound over error: least {ratios[0]:.2f}, median {ratios[len(ratios) // 2]:.2f}"
    findings = [held("the bound is never below the true error", ratios[0] >= 1.0, how)]
    for partition in PARTITIONS:
        findings += _verdicts(partition, runs["auto", partition, "sample"], {turns: runs[turns, partition, "sample"] for turns in grid})
    return Outcome(
        rows=[
            seeded_row(f"{partition}, turns {turns}, {uplink}", name, [getattr(each, name) for each in own])
            for (turns, partition, uplink), own in runs.items()
            for name in ("accuracy", "d2d_mb", "seconds")
        ],
        setting=asdict(fleet) | {"turns": list(grid), "seeds": list(seeds)},
        assumptions=[f"Accuracy is the mean of the last five rounds. Means that differ by less than {TIE:g} count as equal."],
        simulated=["Training and consensus are real, and errors are exact. Time is modelled, with WiFi inside a ring and LTE to its head."],
        findings=findings,
    )


def _verdicts(partition: str, auto: list[ConsensusRun], fixed: Mapping[int, list[ConsensusRun]]) -> Iterator[str]:
    accuracy = {turns: fmean(each.accuracy for each in own) for turns, own in fixed.items()}
    best = max(accuracy, key=accuracy.__getitem__)
    fewest = min(turns for turns in fixed if accuracy[turns] > accuracy[best] - TIE)
    for what, turns in (("the most accurate fixed number", best), ("the smallest fixed number that is as accurate", fewest)):
        pairs = list(zip(auto, fixed[turns], strict=True))
        gaps, shares = [ours.accuracy - other.accuracy for ours, other in pairs], [ours.d2d_mb / other.d2d_mb for ours, other in pairs]
        how = f"{turns} turns; difference in accuracy {interval(gaps, 2)}, ratio of bytes {interval(shares, 2)}"
        yield held(f"{partition}: auto matches {what} with fewer D2D bytes", fmean(gaps) > -TIE and fmean(shares) < 1, how)
