"""Fog learning with rows that all nodes train on: how much of what is lost by unequal data a small sample of each node's rows wins back."""

from __future__ import annotations

from functools import partial
from statistics import fmean
from typing import Any, Final

from msgspec import Struct, field

from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot, TableRow, held
from fog_lab.papers.stage import Finished, Stage, StageTask, star

UNEQUAL: Final = {"kind": "shards", "shards_per_node": 2}
PARTS: Final = (0.01, 0.05)
"""Of each node's rows."""
RATED: Final = 5
"""Rounds from one rating to the next; an accuracy is the mean of the last three."""


class CacheCase(Struct, frozen=True, kw_only=True):
    """By default the job of examples/mnist-cnn.yaml on ten nodes."""

    data: str = "mnist"
    model: dict[str, Any] = field(default_factory=lambda: {"name": "cnn", "channels": [16, 32], "hidden": 64})
    nodes: int = 10
    local_steps: int = 40
    rounds: tuple[int, ...] = (50, 300)
    """After which the accuracies are compared."""
    parts: tuple[float, ...] = PARTS

    def spec(self, partition: dict[str, Any], part: float, seed: int) -> dict[str, Any]:
        shared = {"shared": {"part": part}} if part else {}
        return {
            "name": "cache",
            "method": {"name": "fedavg", "local_steps": self.local_steps},
            "model": self.model,
            "data": {"name": self.data, "partition": partition, **shared},
            "train": {"rounds": self.rounds[-1], "batch_size": 32, "lr": 0.05, "momentum": 0.9},
            "evaluation": {"every": RATED},
            "privacy": {"share_samples": bool(part)},
            "seed": seed,
        }


def run(settings: ExperimentSettings, case: CacheCase | None = None) -> Outcome:
    """case: for tests."""
    case, seeds = case or (CacheCase(rounds=(50,)) if settings.quick else CacheCase()), settings.repeat(full=1, quick=1)
    arms: dict[str, tuple[dict[str, Any], float]] = {"nothing is shared": (UNEQUAL, 0.0)}
    arms |= {f"{part:.0%} shared": (UNEQUAL, part) for part in case.parts}
    arms["equal data"] = ({"kind": "iid"}, 0.0)
    outcome = Outcome(
        setting={
            "data": case.data,
            "model": case.model,
            "nodes": case.nodes,
            "rows of a node": "2 shards: about two of ten classes",
            "local steps": case.local_steps,
            "seeds": list(seeds),
        },
        assumptions=[
            f"The model is evaluated in every {RATED}th round; an accuracy is the mean of the last three evaluations.",
            "The paper gives no figure for caching (sections III-B 3 and IV 7). Our criterion is that sharing 5 % closes half of the gap to IID "
            "data.",
        ],
        simulated=[
            "Training is real (torch), with the state machines and messages that run on a fleet; the network is simulated, "
            "bytes are those of real frames.",
        ],
    )
    found: dict[str, list[float]] = {}
    sizes: dict[str, float] = {}
    played = settings.by_seed({arm: partial(_play, case, partition, part) for arm, (partition, part) in arms.items()}, seeds)
    for arm, (_, part) in arms.items():
        runs = played[arm]
        found[arm] = [fmean(_accuracy(each, after) for each in runs) for after in case.rounds]
        for after, accuracy in zip(case.rounds, found[arm], strict=True):
            values = [_accuracy(each, after) for each in runs]
            outcome.rows.append(TableRow(row=arm, column=f"accuracy, round {after}", ours=accuracy, unit="accuracy", more={"values": values}))
        if part:
            sizes[arm] = fmean(run.far["keeper"].total / 1e6 for run in runs)
            outcome.rows.append(TableRow(row=arm, column="rows up and down", ours=sizes[arm], unit="MB"))
    worst, *_, best = found.values()
    for at, after in enumerate(case.rounds):
        gap = best[at] - worst[at]
        for arm, size in sizes.items():
            gained = found[arm][at] - worst[at]
            text = f"{gained / gap:.0%} of {100 * gap:.2f} points, {100 * gained / size:.3g} points per MB, {size:.3g} MB"
            outcome.findings.append(held(f"round {after}: {arm} closes half of the gap to equal data", gained >= gap / 2, text))
    lines = [Line(arm, list(zip(map(float, case.rounds), each, strict=True))) for arm, each in found.items()]
    outcome.plots.append(Plot(name="accuracy", title="accuracy", x="round", y="accuracy", lines=lines))
    return outcome


def _play(case: CacheCase, partition: dict[str, Any], part: float, seed: int) -> Finished:
    spec = case.spec(partition, part, seed)
    keeper = [StageTask("keeper", "keeper", tier="cloud", site="cloud")] if part else []
    return Stage(spec, [*star(spec, case.nodes), *keeper], seed=seed).run()


def _accuracy(run: Finished, after: int) -> float:
    rated = [record.numbers["accuracy"] for record in run.history if record.round <= after and "accuracy" in record.numbers]
    return fmean(rated[-3:])
