"""Trains a model according to an offloading plan, for the experiments on network-aware learning (Tu et al. 2020).

Training uses the real method's ops. They run one after another in one process, with exactly the plan's row counts.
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
_KEPT: Final = -1
_DISCARDED: Final = -2
"""A row's destination is the slot that receives it, or one of these two values."""


def build_job(fleet: OffloadingFleet, model: str, seed: int) -> JobFile:
    """Return the job for `fleet`, the experiment's parameters. A round lasts `fleet.period` intervals."""
    arrive = {"intervals": fleet.intervals, "rate": fleet.arrival_settings.rate, "part": fleet.arrival_settings.part}
    rounds = -(-fleet.intervals // fleet.period)  # rounded up
    spec = {
        "name": "moving",
        "method": {"name": "network_aware", "local_steps": fleet.period},
        "model": MODELS[model],
        "data": {"name": fleet.data, "train_limit": fleet.rows, "arrive": arrive},
        "train": {"rounds": rounds, "batch_size": fleet.batch, "lr": fleet.lr},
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
        """`problem` has the arrivals, costs and network links for which `plan` was made.

        It must have been drawn from the same fleet and seed.
        """
        self._fleet = fleet
        self._plan = plan
        self._backend = open_torch_backend(build_job(fleet, model, seed), fleet.nodes)
        self._weights = self._backend.run("init", "", {}, {})[0]["weights"]
        self._local_rows, self._received_rows = self._distribute_rows(problem, seed)

    def _distribute_rows(self, problem: MovementProblem, seed: int) -> tuple[list[Weights], list[Weights]]:
        """Return for each slot the rows that it keeps and those that it receives, as inputs of `train_interval`.

        Kept rows are indices into the slot's data. Received rows are unscaled values, with the `shift` and `divide`
        that normalise them.
        """
        local_rows = []
        slot_rows = []
        for slot in range(problem.nodes):
            slot_data = self._backend.rows.train(slot)
            outgoing_links = np.flatnonzero(problem.senders == slot)
            # Intervals count from 1, so these are the arrivals of all intervals.
            arriving, arrival_interval = arriving_rows(
                len(slot_data), self._fleet.arrival_settings, seed, slot, 1, problem.intervals
            )
            # For each interval, the number of rows that go over each link, are discarded, and are kept.
            counts = np.column_stack(
                [self._plan.moved[:, outgoing_links], self._plan.discarded[:, slot], self._plan.kept[:, slot]]
            )
            if len(arriving) != counts.sum():
                raise ValueError(f"slot {slot}: the plan has {counts.sum()} points, {len(arriving)} arrive")
            destinations = np.repeat(
                np.tile([*problem.receivers[outgoing_links], _DISCARDED, _KEPT], problem.intervals), counts.ravel()
            )
            is_local = destinations == _KEPT
            local_rows.append(
                Weights(
                    {
                        "row": torch.from_numpy(arriving[is_local]),
                        "interval": torch.from_numpy(arrival_interval[is_local]),
                    }
                )
            )
            row_indices = torch.from_numpy(arriving)
            slot_rows.append(
                (
                    slot_data.unscaled_inputs(row_indices),
                    to_wire_targets(slot_data.y[row_indices], self._backend.models.spec.classes),
                    torch.from_numpy(arrival_interval),
                    torch.from_numpy(destinations),
                )
            )
        x, y, row_intervals, receiver = (torch.cat(column) for column in zip(*slot_rows, strict=True))
        scale = self._backend.rows.train(0)  # all slots are normalised alike
        received_rows = []
        for slot in range(problem.nodes):
            is_received = receiver == slot
            received_rows.append(
                Weights(
                    {
                        "x": x[is_received],
                        "y": y[is_received],
                        "interval": row_intervals[is_received],
                        "shift": scale.shift,
                        "divide": scale.divide,
                    }
                )
            )
        return local_rows, received_rows

    def run(self) -> None:
        """Train once on all rows, each in the interval in which the plan processes it.

        A row is processed one interval after it is sent, so an extra interval follows the last arrivals. The final
        aggregation waits for it.
        """
        run = self._backend.run
        slots = range(self._fleet.nodes)
        extra_interval = self._fleet.intervals + 1
        trained: list[dict[str, Any]] = [{} for _ in slots]
        metrics: list[dict[str, float]] = [{} for _ in slots]
        for t in range(1, extra_interval + 1):
            for slot in np.flatnonzero(self._plan.processed[t - 1]).tolist():
                inputs = {
                    "weights": self._weights,
                    **trained[slot],
                    "kept": self._local_rows[slot],
                    "from": self._received_rows[slot],
                }
                # Train on the kept rows that arrived in interval t (`first`), and on the received rows that were sent
                # in the interval before (`since`). `last` would exclude rows sent after it, and excludes none here.
                params = {
                    "slot": slot,
                    "interval": t,
                    "first": t,
                    "since": t - 1,
                    "last": extra_interval,
                    **metrics[slot],
                }
                trained[slot], metrics[slot] = run("train_interval", "", inputs, params)
            ends_period = t % self._fleet.period == 0 and t < extra_interval - 1
            if t == extra_interval or ends_period:
                total = None
                for slot in slots:
                    if metrics[slot]:
                        params = {"n": metrics[slot]["examples"]}
                        total = run("accumulate", "", {"sum": total, "add": trained[slot]["weights"]}, params)[0]["sum"]
                    trained[slot] = {}
                    metrics[slot] = {}
                if total is not None:
                    self._weights = run("mean", "", {"sum": total}, {})[0]["weights"]

    def accuracy(self) -> float:
        """Return the accuracy on the test set."""
        _, metrics = self._backend.run("evaluate", "", {"weights": self._weights}, {})
        return metrics["accuracy"]


def train_and_evaluate(
    fleet: OffloadingFleet, model: str, seed: int, problem: MovementProblem, plan: MovementPlan
) -> float:
    """Train for one pass according to the plan, and return the test accuracy."""
    training = PlannedTraining(fleet, model, seed, problem, plan)
    training.run()
    return training.accuracy()
