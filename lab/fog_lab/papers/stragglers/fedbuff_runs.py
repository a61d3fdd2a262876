"""One run of the experiment `fedbuff`: a star of nodes of unequal speed, until its model reaches a target."""

from __future__ import annotations

from random import Random
from statistics import fmean
from typing import Any, Final

from msgspec import Struct

from fog_lab.papers.stage import CLOUD, Stage, first_at, star
from fog_sim.links import LAN, NodeModel

QUORUM: Final = 0.8
DROPPING: Final = {"stragglers": {"quorum": QUORUM, "mad_factor": 0.0, "grace_s": 0.0}}
"""Keys of a synchronous job whose rounds close as soon as the fastest 80 % have answered."""
SIMULATED: Final = (
    "Training is real (torch, CPU), by the same state machines, transfer and messages as on a fleet.",
    "Time is simulated: an op takes its FLOPs by the speed of its node, on a local network.",
)


class Race(Struct, frozen=True):
    """seconds: simulated, until the first rating at the target; None if there was none. curve: (seconds, accuracy)."""

    seconds: float | None
    updates: int
    staleness: float
    """Mean of the rounds."""
    curve: list[tuple[float, float]]

    @classmethod
    def to(cls, target: float, stage: Stage) -> Race:
        """Run a job until its accuracy reaches the target."""

        history = stage.run(done=lambda history: first_at(target, history) is not None).history
        reached = first_at(target, history)
        counted = history[: (reached or history[-1]).round]
        return cls(
            None if reached is None else reached.closed_at,
            sum(record.updates for record in counted),
            fmean(record.numbers.get("mean_staleness", 0.0) for record in counted),
            [(record.closed_at, record.numbers["accuracy"]) for record in counted if "accuracy" in record.numbers],
        )


class RaceFleet(Struct, frozen=True, kw_only=True):
    data: str = "mnist"
    hidden: int = 128
    nodes: int = 20
    stragglers: int = 2
    slowest: float = 10.0
    """The others take from 1 to so many times as long as a node of `flops`, drawn uniformly."""
    straggling: float = 50.0
    flops: float = 2e9
    steps: int = 20
    batch: int = 32
    lr: float = 0.1

    def slowness(self, seed: int) -> list[float]:
        """By slot."""
        draw = Random(f"fedbuff-{seed}")
        factors = [self.straggling] * self.stragglers + [draw.uniform(1.0, self.slowest) for _ in range(self.nodes - self.stragglers)]
        draw.shuffle(factors)
        return factors

    def spec(self, keys: dict[str, Any], partition: str, ratings: int, seed: int) -> dict[str, Any]:
        """The job file. Every job is rated after about as many updates, so that none has more chances to touch the target."""
        every = max(1, round(QUORUM * self.nodes / keys["rounds"]["buffer"])) if "rounds" in keys else 1
        return {
            **keys,
            "name": "fedbuff",
            "method": {"name": "fedavg", "local_steps": self.steps, **keys.get("method", {})},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": self.data, "partition": {"kind": partition}},
            "train": {"rounds": every * ratings, "batch_size": self.batch, "lr": self.lr},
            "evaluation": {"every": every},
            "seed": seed,
        }

    def race(self, keys: dict[str, Any], partition: str, target: float, ratings: int, seed: int) -> Race:
        """keys: sections of the job beside the common ones; ratings: the run ends after so many."""
        spec, slowness = self.spec(keys, partition, ratings, seed), self.slowness(seed)
        stage = Stage(
            spec,
            star(spec, self.nodes),
            links=lambda task: (LAN, None),
            model=lambda task: CLOUD if task.slot < 0 else NodeModel(flops=self.flops / slowness[task.slot]),
            seed=seed,
        )
        return Race.to(target, stage)
