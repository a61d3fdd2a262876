"""Measures the simulated time to a target accuracy in hierarchical federated learning with one slow site.

A site's head averages its nodes' models and reports to the root, a server in the cloud. The experiment compares
synchronous rounds, rounds that drop the slow site, and asynchronous rounds in which the root updates the model whenever
`buffer` updates have arrived (FedBuff, Nguyen et al. 2022).
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from msgspec import Struct

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, setting_of
from fog_lab.papers.fixed_fleet import CLOUD_NODE, FixedFleet, FixedTask, on_lan
from fog_lab.papers.stragglers.fedbuff import first_seed_plots, time_rows
from fog_lab.papers.stragglers.fedbuff_runs import SIMULATION_NOTES, TimeToAccuracy
from fog_sim.links import NodeModel

TARGETS: Final = {"iid": 0.93, "shards": 0.85}
"""The target accuracy for each partition of the data."""
SYNC_WAIT_FOR_ALL = "synchronous"
SYNC_WITH_QUORUM = "synchronous, quorum 0.8"
BUFFERED = "buffer 2"
DROP_STRAGGLERS_JOB: Final = {"stragglers": {"quorum": 0.8, "mad_factor": 0.0, "grace_s": 0.05}}
"""A round closes with 80 % of the sites, once `grace_s` has passed since the median arrival.

That is enough for the fast sites, and too short for the slow one. `mad_factor` would add a multiple of the arrival
times' median absolute deviation.
"""
JOBS: Final[dict[str, dict[str, Any]]] = {
    SYNC_WAIT_FOR_ALL: {},
    SYNC_WITH_QUORUM: DROP_STRAGGLERS_JOB,
    BUFFERED: {"rounds": {"mode": "async", "buffer": 2}},
}


class SiteFleet(Struct, frozen=True, kw_only=True):
    """The simulated nodes and their job. Each site has equal nodes below one head, and the last site is slow."""

    data: str = "mnist"
    hidden: int = 64
    """The width of the MLP's hidden layer."""
    sites: int = 5
    per_site: int = 2
    slowness: float = 10.0
    flops: float = 5e8
    """The FLOP/s of a fast node. A slow one has this divided by `slowness`."""
    steps: int = 10
    """The local SGD steps of a trainer before its site averages."""
    period: int = 2
    """How many times a site averages its models for each report to the root."""
    evaluations: int = 60
    """The number of evaluations after which a run ends even if it has not reached its target."""

    def tasks(self) -> list[FixedTask]:
        """Return the server, the heads and the trainers, each of which runs on its own node."""
        heads = [
            FixedTask(f"head-{site}", "aggregator", parent="server", site=f"site-{site}") for site in range(self.sites)
        ]
        head_of_slot = [head for head in heads for _ in range(self.per_site)]
        trainers = [
            FixedTask(f"trainer-{slot}", "trainer", slot, head.name, "thing", head.site)
            for slot, head in enumerate(head_of_slot)
        ]
        return [FixedTask("server", "server", tier="cloud", site="cloud"), *heads, *trainers]

    def node_model(self, task: FixedTask) -> NodeModel:
        if task.tier == "cloud":
            return CLOUD_NODE
        is_in_last_site = task.slot >= (self.sites - 1) * self.per_site
        return NodeModel(flops=self.flops / self.slowness if is_in_last_site else self.flops)

    def run_to_target(self, job_sections: dict[str, Any], partition: str, target: float, seed: int) -> TimeToAccuracy:
        """Run one job until it reaches the target.

        All jobs are evaluated after about the same number of updates, so that none has more chances to reach it.
        """
        is_asynchronous = "rounds" in job_sections
        evaluate_every = max(1, self.sites // job_sections["rounds"]["buffer"]) if is_asynchronous else 1
        # In the mode "vertical", trainers send to their head instead of averaging among themselves.
        spec = {
            **job_sections,
            "name": "fog-async",
            "method": {"name": "fog", "mode": "vertical", "local_steps": self.steps, "period": self.period},
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {"name": self.data, "partition": {"kind": partition}},
            "train": {"rounds": evaluate_every * self.evaluations, "batch_size": 32, "lr": 0.1},
            "evaluation": {"every": evaluate_every},
            "seed": seed,
        }
        return TimeToAccuracy.measure(
            target,
            FixedFleet(spec, self.tasks(), links=on_lan, node_model=self.node_model, seed=seed),
        )


def run(
    settings: ExperimentSettings, fleet: SiteFleet = SiteFleet(), targets: Mapping[str, float] = TARGETS
) -> ExperimentOutcome:
    seeds = settings.seed_range(full=3, quick=1)
    cases = {
        (partition, name): partial(fleet.run_to_target, job_sections, partition, targets[partition])
        for partition in targets
        for name, job_sections in JOBS.items()
    }
    results = settings.run_per_seed(cases, seeds, "to the target")
    return ExperimentOutcome(
        rows=time_rows(results, targets),
        plots=first_seed_plots(results, targets),
        setting=setting_of(fleet, seeds),
        assumptions=[
            (
                "With a quorum of 0.8, the root closes a round 0.05 s after the fast sites have answered, "
                "and drops the slow site's update."
            ),
            "All jobs use the same learning rate, and are evaluated after about the same numbers of updates.",
        ],
        simulated=list(SIMULATION_NOTES),
    )
