"""An experiment on how much of the accuracy lost to non-IID data is regained by sharing a few training examples.

The fog learning paper (Hosseinalipour et al. 2020) calls this caching. A cloud node named "keeper" collects a small
sample of each node's rows, and all nodes train on them. Each compared variant is called an arm.
"""

from __future__ import annotations

from functools import partial
from statistics import fmean
from typing import Any, Final

from msgspec import Struct, field

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, Plot, PlotLine, TableRow
from fog_lab.papers.fixed_fleet import FixedFleet, FixedFleetResult, FixedTask, star_tasks

NON_IID_PARTITION: Final = {"kind": "shards", "shards_per_node": 2}
SHARED_FRACTIONS: Final = (0.01, 0.05)
EVALUATE_EVERY: Final = 5
"""The rounds between two evaluations. A reported accuracy is the mean of the last three."""


class CacheCase(Struct, frozen=True, kw_only=True):
    """The job's parameters. The defaults are those of examples/mnist-cnn.yaml, on ten nodes."""

    data: str = "mnist"
    model: dict[str, Any] = field(default_factory=lambda: {"name": "cnn", "channels": [16, 32], "hidden": 64})
    nodes: int = 10
    local_steps: int = 40
    rounds: tuple[int, ...] = (50, 300)
    """The rounds after which the accuracies are compared."""
    shared_fractions: tuple[float, ...] = SHARED_FRACTIONS

    def spec(self, partition: dict[str, Any], shared_fraction: float, seed: int) -> dict[str, Any]:
        """Return the content of the job file. `shared.part` is the fraction of each node's rows that is shared."""
        shared = {"shared": {"part": shared_fraction}} if shared_fraction else {}
        return {
            "name": "cache",
            "method": {"name": "fedavg", "local_steps": self.local_steps},
            "model": self.model,
            "data": {"name": self.data, "partition": partition, **shared},
            "train": {"rounds": self.rounds[-1], "batch_size": 32, "lr": 0.05, "momentum": 0.9},
            "evaluation": {"every": EVALUATE_EVERY},
            "privacy": {"share_samples": bool(shared_fraction)},
            "seed": seed,
        }


def run(settings: ExperimentSettings, case: CacheCase | None = None) -> ExperimentOutcome:
    case = case or (CacheCase(rounds=(50,)) if settings.quick else CacheCase())
    seeds = settings.seed_range(full=1, quick=1)
    arms: dict[str, tuple[dict[str, Any], float]] = {"nothing is shared": (NON_IID_PARTITION, 0.0)}
    arms |= {
        f"{shared_fraction:.0%} shared": (NON_IID_PARTITION, shared_fraction)
        for shared_fraction in case.shared_fractions
    }
    arms["equal data"] = ({"kind": "iid"}, 0.0)  # the report calls IID data "equal data"
    outcome = ExperimentOutcome(
        setting={
            "data": case.data,
            "model": case.model,
            "nodes": case.nodes,
            "rows of a node": "2 shards: about two of ten classes",
            "local steps": case.local_steps,
            "seeds": list(seeds),
        },
        assumptions=[
            (
                f"The model is evaluated in every {EVALUATE_EVERY}th round; "
                "an accuracy is the mean of the last three evaluations."
            ),
            "The paper gives no figure for caching (sections III-B 3 and IV 7). "
            "Our criterion is that sharing 5 % closes half of the gap to IID data.",
        ],
        simulated=[
            "Training is real (torch), and uses the same protocol code and messages as real nodes. "
            "The network is simulated, but the byte counts are those of the real encoded messages.",
        ],
    )
    accuracies: dict[str, list[float]] = {}
    shared_mb: dict[str, float] = {}
    runs_by_arm = settings.run_per_seed(
        {
            arm: partial(_simulate, case, partition, shared_fraction)
            for arm, (partition, shared_fraction) in arms.items()
        },
        seeds,
    )
    for arm, (_, shared_fraction) in arms.items():
        runs = runs_by_arm[arm]
        accuracies[arm] = [fmean(_accuracy(run, round_number) for run in runs) for round_number in case.rounds]
        for round_number, accuracy in zip(case.rounds, accuracies[arm], strict=True):
            values = [_accuracy(run, round_number) for run in runs]
            outcome.rows.append(
                TableRow(arm, f"accuracy, round {round_number}", accuracy, "accuracy", extra_json={"values": values})
            )
        if shared_fraction:
            # `far` holds the bytes that each node exchanged with other sites.
            shared_mb[arm] = fmean(run.far["keeper"].total / 1e6 for run in runs)
            outcome.rows.append(TableRow(arm, "rows up and down", shared_mb[arm], "MB"))
    no_sharing, *_, iid = accuracies.values()
    for index, round_number in enumerate(case.rounds):
        gap = iid[index] - no_sharing[index]
        for arm, megabytes in shared_mb.items():
            gained = accuracies[arm][index] - no_sharing[index]
            evidence = (
                f"{gained / gap:.0%} of {100 * gap:.2f} points, "
                f"{100 * gained / megabytes:.3g} points per MB, {megabytes:.3g} MB"
            )
            outcome.add_verdict(
                f"round {round_number}: {arm} closes half of the gap to equal data", gained >= gap / 2, evidence
            )
    lines = [PlotLine(arm, list(zip(map(float, case.rounds), curve, strict=True))) for arm, curve in accuracies.items()]
    outcome.plots.append(Plot(name="accuracy", title="accuracy", x="round", y="accuracy", lines=lines))
    return outcome


def _simulate(case: CacheCase, partition: dict[str, Any], shared_fraction: float, seed: int) -> FixedFleetResult:
    """Run one arm on simulated nodes with fixed roles: a server, its trainers and, with sharing, the keeper."""
    spec = case.spec(partition, shared_fraction, seed)
    # "keeper" is both the name of the node and its role.
    keeper = [FixedTask("keeper", "keeper", tier="cloud", site="cloud")] if shared_fraction else []
    return FixedFleet(spec, [*star_tasks(spec, case.nodes), *keeper], seed=seed).run()


def _accuracy(run: FixedFleetResult, round_number: int) -> float:
    """Return the mean of the last three evaluations up to this round."""
    accuracies = [
        record.numbers["accuracy"]
        for record in run.history
        if record.round <= round_number and "accuracy" in record.numbers
    ]
    return fmean(accuracies[-3:])
