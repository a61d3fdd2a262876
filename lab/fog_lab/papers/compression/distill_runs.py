"""Simulates one run of the experiment that compares federated distillation with federated averaging.

A server and its trainers form a star, and the run records accuracy and bytes after each round.
"""

from __future__ import annotations

from math import prod
from typing import Any, Final

from msgspec import Struct, field

from fog_lab.papers.fixed_fleet import FixedFleet, FixedFleetResult, on_lan, star_tasks
from fog_learning.core.evaluation.evaluation_sums import PER_SLOT_PREFIX
from fog_learning.core.evaluation.source_contributions import metrics_by_slot
from fog_learning.data.known import DATASETS

PARTITIONS: Final[dict[str, dict[str, Any]]] = {
    "IID": {"kind": "iid"},
    "4 labels missing": {"kind": "labels", "labels_per_node": 6},
    "two labels": {"kind": "labels", "labels_per_node": 2},
}


class DistillationResult(Struct, frozen=True):
    """The history of a run. Bytes are summed over all trainers' links in both directions, and a broadcast counts at
    each receiver.
    """

    accuracies: dict[int, float]
    """The mean accuracy of the nodes in each evaluated round."""
    by_slot: list[float]
    """Each node's accuracy in the last round. It is empty if all nodes share one model."""
    payload: list[int]
    """The cumulative bytes of tensors when each round closed, followed by the total at the end of the job."""
    wire: int
    """All bytes at the end: with headers, topics and acknowledgements."""

    @property
    def accuracy(self) -> float:
        return self.accuracies[max(self.accuracies)]


class DistillationSetup(Struct, frozen=True, kw_only=True):
    """The parameters that all compared methods share.

    Each node has `rows` training rows, and a round is one pass over them. The models are evaluated on a common test set
    of `test_rows` rows, once in `every` rounds. In the case with two architectures, `other_slots` train `other_model`.
    `few_public_rows` replaces `public_rows` in the case with a small public set.
    """

    data: str = "mnist"
    model: dict[str, Any] = field(default_factory=lambda: {"name": "mlp", "hidden": [128]})
    other_model: dict[str, Any] = field(default_factory=lambda: {"name": "cnn", "channels": [4, 8], "hidden": 32})
    other_slots: tuple[int, ...] = (0, 1, 2)
    nodes: int = 10
    rows: int = 500
    public_rows: int = 5000
    few_public_rows: int = 400
    public_per_round: int = 500
    batch: int = 50
    lr: float = 0.1
    rounds: int = 40
    every: int = 8
    test_rows: int = 2500

    def public_bytes(self, rows: int) -> int:
        """Return the bytes that `rows` public rows take on all nodes together, at one byte per value."""
        return self.nodes * rows * prod(DATASETS[self.data].input_shape)

    def spec(
        self, method: dict[str, Any], partition: str, seed: int, public_rows: int = 0, **sections: Any
    ) -> dict[str, Any]:
        """Return the content of the job file."""
        data = {
            "name": self.data,
            "partition": PARTITIONS[partition],
            "train_limit": self.nodes * self.rows,
            "test_limit": self.test_rows,
        }
        method = {**method, "local_steps": self.rows // self.batch}
        if public_rows:
            data["public"] = {"rows": public_rows}
            rows_per_round = min(public_rows, self.public_per_round)
            method |= {"public_per_round": rows_per_round, "distill_steps": rows_per_round // self.batch}
        train = {"rounds": self.rounds, "batch_size": self.batch, "lr": self.lr}
        job = {
            "name": "lesson",  # an arbitrary job name
            "method": method,
            "model": self.model,
            "data": data,
            "train": train,
            "evaluation": {"every": self.every},
        }
        return {**job, "seed": seed, **sections}

    def simulate(self, spec_arguments: dict[str, Any], partition: str, seed: int) -> DistillationResult:
        """Run all rounds of the job that `spec` builds from `spec_arguments`."""
        spec = self.spec(partition=partition, seed=seed, **spec_arguments)
        fixed_fleet = FixedFleet(spec, star_tasks(spec, self.nodes), links=on_lan, seed=seed)
        payload: dict[int, int] = {}

        def record_payload(round_number: int) -> None:
            payload[round_number] = self._payload_bytes(fixed_fleet.results_so_far())

        fixed_fleet.on_round = record_payload
        run = fixed_fleet.run()
        metrics_by_round = [(record.round, record.numbers) for record in run.history]
        last_metrics = run.history[-1].numbers
        return DistillationResult(
            accuracies={number: metrics["accuracy"] for number, metrics in metrics_by_round if "accuracy" in metrics},
            by_slot=list(metrics_by_slot(last_metrics, PER_SLOT_PREFIX).values()),
            payload=[*(payload[round_number] for round_number in range(1, self.rounds + 1)), self._payload_bytes(run)],
            # `far` is each node's traffic on its link to other sites, which here is its only link.
            wire=sum(traffic.total for name, traffic in run.far.items() if name != fixed_fleet.root),
        )

    def _payload_bytes(self, run: FixedFleetResult) -> int:
        """Count a broadcast at each receiver.

        `ideal_bytes` counts each tensor once, and `ideal_cast_bytes` is the part of it that was broadcast.
        """
        return run.ideal_bytes + (self.nodes - 1) * run.ideal_cast_bytes
