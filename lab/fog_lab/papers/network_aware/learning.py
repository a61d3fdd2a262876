"""Trains a model according to an offloading plan, for the experiments on network-aware learning (Tu et al. 2020).

In each time interval, rows (training examples, also called points) arrive at the nodes. The plan says how many of them
each node processes, sends to a neighbour or discards. A node is identified by its slot, the number of its part of the
data set. Training uses the real method's ops, the tensor computations that a backend runs by name and that return
(tensors, metrics). They run one after another in one process, with exactly the plan's row counts.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import torch

from fog_lab.papers.backend import open_torch_backend
from fog_lab.papers.network_aware.fleet import OffloadingFleet
from fog_learning.core.torch_weights import Weights
from fog_learning.data.splits.arrivals import arriving_rows
from fog_learning.job.sections import JobFile
from fog_learning.protocols.offload.movement.problem import MovementPlan, MovementProblem
from fog_learning.training.backends.row_sources import to_wire_targets
from fog_learning.validation.job_reader import job_from

MODELS: Final[dict[str, dict[str, Any]]] = {"MLP": {"name": "mlp", "hidden": [64]}, "CNN": {"name": "cnn"}}


def build_job(fleet: OffloadingFleet, model: str, seed: int) -> JobFile:
    arrive = {"intervals": fleet.intervals, "rate": fleet.arrival_settings.rate, "part": fleet.arrival_settings.part}
    spec = {
        "name": "moving",
        "method": {"name": "network_aware", "local_steps": fleet.period},
        "model": MODELS[model],
        "data": {"name": fleet.data, "train_limit": fleet.rows, "arrive": arrive},
        "train": {"rounds": -(-fleet.intervals // fleet.period), "batch_size": fleet.batch, "lr": fleet.lr},
        "stragglers": {"late": "drop"},
        "privacy": {"share_samples": True},
        "seed": seed,
    }
    return job_from(spec, "the experiment's job")


class PlannedTraining:
    """Federated training of one model, in which a plan decides where and when each row is processed."""

    def __init__(
        self, fleet: OffloadingFleet, model: str, seed: int, problem: MovementProblem, plan: MovementPlan
    ) -> None:
        """`problem` must have been drawn from the same fleet and seed."""
        self._fleet, self._plan = fleet, plan
        self._backend = open_torch_backend(build_job(fleet, model, seed), fleet.nodes)
        self._weights = self._backend.run("init", "", {}, {})[0]["weights"]
        self._local_rows, self._received_rows = self._distribute_rows(problem, seed)

    def _distribute_rows(self, problem: MovementProblem, seed: int) -> tuple[list[Weights], list[Weights]]:
        """Return for each slot the rows that it keeps and those that it receives, as inputs of `train_interval`.

        Kept rows are indices into the slot's data. Received rows are unscaled values, with the `shift` and `divide`
        that normalise them. `Weights` serves here as a plain dict of tensors.
        """
        local_rows, slot_rows = [], []
        for slot in range(problem.nodes):
            rows, links = self._backend.rows.train(slot), np.flatnonzero(problem.senders == slot)
            row, interval = arriving_rows(len(rows), self._fleet.arrival_settings, seed, slot, 1, problem.intervals)
            counts = np.column_stack(
                [self._plan.moved[:, links], self._plan.discarded[:, slot], self._plan.kept[:, slot]]
            )
            if len(row) != counts.sum():
                raise ValueError(f"slot {slot}: the plan has {counts.sum()} points, {len(row)} arrive")
            destinations = np.repeat(np.tile([*problem.receivers[links], -2, -1], problem.intervals), counts.ravel())
            is_local = destinations == -1
            local_rows.append(
                Weights({"row": torch.from_numpy(row[is_local]), "interval": torch.from_numpy(interval[is_local])})
            )
            row_indices = torch.from_numpy(row)
            slot_rows.append(
                (
                    rows.unscaled_inputs(row_indices),
                    to_wire_targets(rows.y[row_indices], self._backend.models.spec.classes),
                    torch.from_numpy(interval),
                    torch.from_numpy(destinations),
                )
            )
        x, y, row_intervals, receiver = (torch.cat(each) for each in zip(*slot_rows, strict=True))
        scale = self._backend.rows.train(0)
        received_rows = []
        for slot in range(problem.nodes):
            sent = receiver == slot
            received_rows.append(
                Weights(
                    {
                        "x": x[sent],
                        "y": y[sent],
                        "interval": row_intervals[sent],
                        "shift": scale.shift,
                        "divide": scale.divide,
                    }
                )
            )
        return local_rows, received_rows

    def run(self) -> None:
        """Train once on all rows, each in the interval in which the plan processes it.

        Rows that are sent in the last interval are processed before the final aggregation.
        """
        run, slots, last_interval = self._backend.run, range(self._fleet.nodes), self._fleet.intervals + 1
        trained: list[dict[str, Any]] = [{} for _ in slots]
        metrics: list[dict[str, float]] = [{} for _ in slots]
        for t in range(1, last_interval + 1):
            for slot in np.flatnonzero(self._plan.processed[t - 1]).tolist():
                refs = {
                    "weights": self._weights,
                    **trained[slot],
                    "kept": self._local_rows[slot],
                    "from": self._received_rows[slot],
                }
                # Train on the kept rows that arrived in interval t (`first`), and on the received rows that were sent
                # in the interval before (`since`).
                params = {
                    "slot": slot,
                    "interval": t,
                    "first": t,
                    "since": t - 1,
                    "last": last_interval,
                    **metrics[slot],
                }
                trained[slot], metrics[slot] = run("train_interval", "", refs, params)
            if t == last_interval or (t % self._fleet.period == 0 and t < last_interval - 1):
                total = None
                for slot in slots:
                    if metrics[slot]:
                        total = run(
                            "accumulate",
                            "",
                            {"sum": total, "add": trained[slot]["weights"]},
                            {"n": metrics[slot]["examples"]},
                        )[0]["sum"]
                    trained[slot], metrics[slot] = {}, {}
                if total is not None:
                    self._weights = run("mean", "", {"sum": total}, {})[0]["weights"]

    def accuracy(self) -> float:
        """Return the accuracy on the test set."""
        return self._backend.run("evaluate", "", {"weights": self._weights}, {})[1]["accuracy"]


def train_and_evaluate(
    fleet: OffloadingFleet, model: str, seed: int, problem: MovementProblem, plan: MovementPlan
) -> float:
    """Train for one pass according to the plan, and return the test accuracy."""
    training = PlannedTraining(fleet, model, seed, problem, plan)
    training.run()
    return training.accuracy()
