"""Compares the rules by which federated averaging samples its clients, in rounds, seconds and accuracy.

A job selects its rule with the setting `participation.by`. In each round, four of twenty simulated nodes of unequal
speed train.
"""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from random import Random
from statistics import fmean
from typing import Any, Final

from msgspec import Struct

from fog_common.wire.control.slots import Slots
from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, setting_of, summary_row
from fog_lab.papers.fixed_fleet import CLOUD_NODE, FixedFleet, first_round_reaching, on_lan, star_tasks_with_rows
from fog_learning.job.participation import SAMPLING_RULES
from fog_sim.links import NodeModel

PARTITIONS: Final = ("iid", "dirichlet")
FINAL_ROUNDS: Final = 10
"""Rounds over which the final accuracy is averaged."""


class SampledFleet(Struct, frozen=True, kw_only=True):
    """The parameters of a run.

    `count` nodes train in each round, `target` is an accuracy, and `alpha` is that of the Dirichlet partition.
    """

    nodes: int = 20
    count: int = 4
    rounds: int = 60
    target: float = 0.9
    alpha: float = 0.3
    flops: float = 2e7
    """The speed of the fastest node. The others are up to `slower` times slower, evenly spaced on a log scale."""
    slower: float = 10.0

    def simulate(self, rule: str, partition: str, seed: int) -> dict[str, float]:
        """Return the metrics of one run by column. A run that misses the target counts with its last round."""
        spec: dict[str, Any] = {
            "name": "participation",
            "method": {"name": "fedavg", "local_steps": 5},
            "model": {"name": "mlp", "hidden": [32]},
            "data": {
                "name": "digits",
                "partition": {"kind": partition, **({"alpha": self.alpha} if partition == "dirichlet" else {})},
            },
            "train": {"rounds": self.rounds, "batch_size": 32, "lr": 0.2},
            "participation": {"count": self.count, "by": rule},
            "seed": seed,
        }
        tasks = star_tasks_with_rows(spec, self.nodes)
        speed_ranks = Random(seed).sample(range(self.nodes), self.nodes)
        speeds = [self.flops / self.slower ** (rank / (self.nodes - 1)) for rank in speed_ranks]
        fixed_fleet = FixedFleet(
            spec,
            tasks,
            links=on_lan,
            node_model=lambda task: CLOUD_NODE if task.slot < 0 else NodeModel(flops=speeds[task.slot]),
        )
        history = fixed_fleet.run().history
        target_round = first_round_reaching(self.target, history)
        # A round's record has a bit mask of the slots that took part, and its metrics in `numbers`.
        rounds_by_slot = [
            [record.round for record in history if Slots.in_bits(slot, record.slots)] for slot in range(self.nodes)
        ]
        return {
            "rounds to the target": (target_round or history[-1]).round,
            "seconds to the target": (target_round or history[-1]).closed_at,
            "missed the target": float(target_round is None),
            "final accuracy": fmean(record.numbers["accuracy"] for record in history[-FINAL_ROUNDS:]),
            # The most rounds in a row without some node, including those before its first and after its last turn.
            "longest wait": max(
                later - earlier - 1
                for slot_rounds in rounds_by_slot
                for earlier, later in pairwise([0, *slot_rounds, self.rounds + 1])
            ),
            "largest share of rounds": max(map(len, rounds_by_slot)) / self.rounds,
        }


def run(settings: ExperimentSettings, fleet: SampledFleet = SampledFleet()) -> ExperimentOutcome:
    seeds = settings.seed_range(full=5, quick=1)
    outcome = ExperimentOutcome(
        setting=setting_of(fleet, seeds),
        assumptions=["Digits, an MLP with 32 units, 5 steps a round. A node's speed does not depend on its rows."],
        simulated=["Training and messages are real; the nodes' speeds and their local network are modelled."],
    )
    cases = {
        (partition, rule): partial(fleet.simulate, rule, partition)
        for partition in PARTITIONS
        for rule in SAMPLING_RULES
    }
    for (partition, rule), runs in settings.run_per_seed(cases, seeds).items():
        outcome.rows += [
            summary_row(f"{partition}, {rule}", column, [metrics[column] for metrics in runs]) for column in runs[0]
        ]
    return outcome
