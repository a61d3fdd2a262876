"""One run of the experiment `fedbuff`, on buffered asynchronous federated learning (FedBuff, Nguyen et al. 2022).

Simulated nodes of unequal speed train with one server (a star) until the model reaches a target accuracy.
"""

from __future__ import annotations

from functools import partial
from random import Random
from statistics import fmean
from typing import Any, Final

from msgspec import Struct

from fog_lab.papers.fixed_fleet import CLOUD_NODE, FixedFleet, first_round_reaching, on_lan, star_tasks
from fog_sim.links import NodeModel

QUORUM: Final = 0.8
DROP_STRAGGLERS_JOB: Final = {"stragglers": {"quorum": QUORUM, "mad_factor": 0.0, "grace_s": 0.0}}
"""The section of a synchronous job whose rounds close as soon as the fastest 80 % have answered.

`mad_factor` (a multiple of the arrival times' median absolute deviation) and `grace_s` would extend the wait.
"""
SIMULATION_NOTES: Final = (
    "Training is real (torch, CPU), with the same protocol code, data transfer and messages as on real nodes.",
    "Time is simulated: a computation lasts its FLOPs divided by its node's speed. The nodes share a local network.",
)


class TimeToAccuracy(Struct, frozen=True):
    """How long a run took to reach its target accuracy.

    `seconds` is the simulated time of the first evaluation that reached the target, or None if none did. `curve` has
    the (seconds, accuracy) of each evaluation.
    """

    seconds: float | None
    updates: int
    staleness: float
    """The staleness of the updates, averaged over the rounds."""
    curve: list[tuple[float, float]]

    @classmethod
    def measure(cls, target: float, fixed_fleet: FixedFleet) -> TimeToAccuracy:
        """Run a job until its accuracy reaches the target."""

        history = fixed_fleet.run(should_stop=partial(first_round_reaching, target)).history
        target_round = first_round_reaching(target, history)
        rounds_to_target = history[: (target_round or history[-1]).round]
        return cls(
            None if target_round is None else target_round.closed_at,
            sum(record.updates for record in rounds_to_target),
            fmean(record.numbers.get("mean_staleness", 0.0) for record in rounds_to_target),
            [
                (record.closed_at, record.numbers["accuracy"])
                for record in rounds_to_target
                if "accuracy" in record.numbers
            ],
        )


class StragglerFleet(Struct, frozen=True, kw_only=True):
    """A star in which `stragglers` nodes take `straggling` times as long as a node with `flops`."""

    data: str = "mnist"
    hidden: int = 128
    nodes: int = 20
    stragglers: int = 2
    slowest: float = 10.0
    """The other nodes are slower than a node with `flops` by a factor drawn uniformly between 1 and this value."""
    straggling: float = 50.0
    flops: float = 2e9
    steps: int = 20
    batch: int = 32
    lr: float = 0.1

    def slowdown_factors(self, seed: int) -> list[float]:
        """Return the factor by which each node is slowed, by slot."""
        rng = Random(f"fedbuff-{seed}")
        factors = [self.straggling] * self.stragglers + [
            rng.uniform(1.0, self.slowest) for _ in range(self.nodes - self.stragglers)
        ]
        rng.shuffle(factors)
        return factors

    def spec(self, job_sections: dict[str, Any], partition: str, max_evaluations: int, seed: int) -> dict[str, Any]:
        """Return the job file.

        All jobs are evaluated after about the same number of updates, so that none has more chances to reach the
        target.
        """
        evaluate_every = 1
        is_asynchronous = "rounds" in job_sections  # this section turns on buffered asynchronous rounds
        if is_asynchronous:
            evaluate_every = max(1, round(QUORUM * self.nodes / job_sections["rounds"]["buffer"]))
        return {
            **job_sections,
            "name": "fedbuff",
            "method": {"name": "fedavg", "local_steps": self.steps, **job_sections.get("method", {})},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": self.data, "partition": {"kind": partition}},
            "train": {"rounds": evaluate_every * max_evaluations, "batch_size": self.batch, "lr": self.lr},
            "evaluation": {"every": evaluate_every},
            "seed": seed,
        }

    def run_to_target(
        self, job_sections: dict[str, Any], partition: str, target: float, max_evaluations: int, seed: int
    ) -> TimeToAccuracy:
        """Run a job, extended by `job_sections`, until it reaches the target or has had `max_evaluations`."""
        spec = self.spec(job_sections, partition, max_evaluations, seed)
        slowdown_factors = self.slowdown_factors(seed)
        fixed_fleet = FixedFleet(
            spec,
            star_tasks(spec, self.nodes),
            links=on_lan,
            node_model=lambda task: (
                CLOUD_NODE if task.slot < 0 else NodeModel(flops=self.flops / slowdown_factors[task.slot])
            ),
            seed=seed,
        )
        return TimeToAccuracy.measure(target, fixed_fleet)
