"""An experiment on the error that a finite consensus leaves in fog learning (Hosseinalipour et al. 2020).

The devices of each cluster form a ring and average their models by device-to-device (D2D) consensus. The cluster's head
passes the result to the server (the root). The experiment compares the error bound that the job reports with the true
error of each round's model. It also compares `turns: auto` with fixed values of `turns`, the job's key for the number
of consensus iterations.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from statistics import fmean
from typing import Any, Final

import torch
from msgspec import Struct

from fog_lab.papers.backend import open_backend
from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    format_mean_interval,
    format_verdict,
    mean_row_with_interval,
    setting_of,
)
from fog_lab.papers.fixed_fleet import FixedFleet, FixedTask
from fog_learning.core.backend import OpResult
from fog_learning.protocols.tree.messages import CONSENSUS_BOUND
from fog_sim.exact_consensus import ExactBackend
from fog_sim.links import PRESETS, WIRED

FIXED_ITERATIONS: Final = (1, 2, 4, 8, 16, 32)
QUICK_FIXED_ITERATIONS: Final = (1, 8)
PARTITIONS: Final = ("dirichlet", "shards")
"""Two non-IID ways to divide the data. "shards" sorts the examples by label and deals out pieces of that list."""
ACCURACY_TOLERANCE: Final = 0.005
"""Accuracies that differ by less count as equal: two of the test images."""


class ErrorMeasuringBackend(ExactBackend):
    """Compares each model that the root evaluates with the mean of that round's updates in float64."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._updates: dict[int, dict[str, tuple[float, torch.Tensor]]] = {}
        self.errors: dict[int, float] = {}

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        outputs, metrics = super().run(op, task, inputs, params)
        if op == "train":
            self._updates.setdefault(params["round"], {})[task] = metrics["examples"], _flatten(outputs["weights"])
        if op == "evaluate":
            updates = self._updates.pop(params["round"]).values()
            exact = sum(examples * weights for examples, weights in updates) / sum(examples for examples, _ in updates)
            self.errors[params["round"]] = float((_flatten(inputs["weights"]) - exact).norm())
        return outputs, metrics


def _flatten(weights: Mapping[str, torch.Tensor]) -> torch.Tensor:
    return torch.cat([weights[name].double().flatten() for name in sorted(weights)])


class ConsensusRun(Struct, frozen=True):
    """The result of one simulated job."""

    accuracy: float
    """The mean accuracy of the last five rounds."""
    d2d_mb: float
    seconds: float
    ratios: list[float]
    """The reported bound divided by the true error, for each round."""


class RingFleet(Struct, frozen=True, kw_only=True):
    """The size of the simulated job: `clusters` rings of `members` devices each."""

    clusters: int = 4
    members: int = 6
    rounds: int = 30

    def simulate(self, iterations: int | str, partition: str, uplink: str, seed: int) -> ConsensusRun:
        """Run one job.

        `uplink` says how a cluster's result reaches its head. With "sample" one random member sends all of it, and with
        "diversity" each member sends a different slice.
        """
        spec = {
            "name": "error",
            "method": {
                "name": "fog",
                "mode": "d2d",
                "uplink": uplink,
                "consensus": {"graph": "ring", "turns": iterations},
            },
            "model": {"name": "mlp", "hidden": [64]},
            "data": {"name": "digits", "partition": {"kind": partition}},
            "train": {"rounds": self.rounds},
            "seed": seed,
        }
        heads = [
            FixedTask(f"head-{index}", "aggregator", parent="server", site="hub") for index in range(self.clusters)
        ]
        # Each ring is a site, named after its head.
        head_of_slot = [head.name for head in heads for _ in range(self.members)]
        trainers = [
            FixedTask(f"trainer-{slot}", "trainer", slot, head, "thing", head) for slot, head in enumerate(head_of_slot)
        ]
        tasks = [FixedTask("server", "server", tier="cloud", site="cloud"), *heads, *trainers]
        network = PRESETS["fog"]  # `link` is each node's LTE uplink, and `d2d` the WiFi to its neighbours
        fixed_fleet = FixedFleet(
            spec,
            tasks,
            links=lambda task: (network.link or WIRED, network.d2d),
            backend=partial(open_backend, kind=ErrorMeasuringBackend),
            seed=seed,
        )
        result = fixed_fleet.run()
        metrics_by_round = [(record.round, record.numbers) for record in result.history]
        true_errors = fixed_fleet.backend.errors
        return ConsensusRun(
            accuracy=fmean(metrics["accuracy"] for _, metrics in metrics_by_round[-5:]),
            d2d_mb=result.sent["d2d"] / 1e6,
            seconds=result.history[-1].closed_at,
            ratios=[metrics[CONSENSUS_BOUND] / true_errors[number] for number, metrics in metrics_by_round],
        )


def run(settings: ExperimentSettings) -> ExperimentOutcome:
    seeds = settings.seed_range(full=5, quick=1)
    fleet = RingFleet(members=4, rounds=4) if settings.quick else RingFleet()
    iteration_counts = QUICK_FIXED_ITERATIONS if settings.quick else FIXED_ITERATIONS
    cases: list[tuple[int | str, str, str]] = [
        (iterations, partition, "sample") for partition in PARTITIONS for iterations in (*iteration_counts, "auto")
    ]
    runs = settings.run_per_seed(
        {case: partial(fleet.simulate, *case) for case in [*cases, (2, "shards", "diversity")]}, seeds
    )
    ratios = sorted(ratio for seed_runs in runs.values() for result in seed_runs for ratio in result.ratios)
    evidence = f"{len(ratios)} rounds; bound over error: least {ratios[0]:.2f}, median {ratios[len(ratios) // 2]:.2f}"
    findings = [format_verdict("the bound is never below the true error", ratios[0] >= 1.0, evidence)]
    for partition in PARTITIONS:
        findings += _verdicts(
            partition,
            runs["auto", partition, "sample"],
            {iterations: runs[iterations, partition, "sample"] for iterations in iteration_counts},
        )
    return ExperimentOutcome(
        rows=[
            mean_row_with_interval(
                f"{partition}, turns {iterations}, {uplink}", name, [getattr(result, name) for result in seed_runs]
            )
            for (iterations, partition, uplink), seed_runs in runs.items()
            for name in ("accuracy", "d2d_mb", "seconds")
        ],
        setting=setting_of(fleet, seeds, turns=list(iteration_counts)),
        assumptions=[
            (
                "Accuracy is the mean of the last five rounds. "
                f"Means that differ by less than {ACCURACY_TOLERANCE:g} count as equal."
            )
        ],
        simulated=[
            (
                "Training and consensus are real, and errors are exact. "
                "Time is modelled, with WiFi inside a ring and LTE to its head."
            )
        ],
        findings=findings,
    )


def _verdicts(partition: str, auto: list[ConsensusRun], fixed: Mapping[int, list[ConsensusRun]]) -> Iterator[str]:
    accuracy = {iterations: fmean(result.accuracy for result in seed_runs) for iterations, seed_runs in fixed.items()}
    best = max(accuracy, key=accuracy.__getitem__)
    fewest = min(iterations for iterations in fixed if accuracy[iterations] > accuracy[best] - ACCURACY_TOLERANCE)
    for description, iterations in (
        ("the most accurate fixed number", best),
        ("the smallest fixed number that is as accurate", fewest),
    ):
        pairs = list(zip(auto, fixed[iterations], strict=True))
        gaps = [auto_run.accuracy - fixed_run.accuracy for auto_run, fixed_run in pairs]
        byte_ratios = [auto_run.d2d_mb / fixed_run.d2d_mb for auto_run, fixed_run in pairs]
        evidence = (
            f"{iterations} turns; difference in accuracy {format_mean_interval(gaps, 2)}, "
            f"ratio of bytes {format_mean_interval(byte_ratios, 2)}"
        )
        yield format_verdict(
            f"{partition}: auto matches {description} with fewer D2D bytes",
            fmean(gaps) > -ACCURACY_TOLERANCE and fmean(byte_ratios) < 1,
            evidence,
        )
