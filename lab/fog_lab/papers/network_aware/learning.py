"""Training by a plan of movement: the ops of `network_aware`, one after another in one process, with the plan's whole numbers of rows."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import torch

from fog_lab.papers.backend import torch_ops
from fog_lab.papers.network_aware.fleet import MovingFleet
from fog_learning.core.torch_weights import Weights
from fog_learning.data.splits.arrivals import arriving_rows
from fog_learning.job.sections import JobFile
from fog_learning.protocols.offload.movement.problem import MovementPlan, MovementProblem
from fog_learning.training.backends.row_sources import as_sent
from fog_learning.validation.job_reader import job_from

MODELS: Final[dict[str, dict[str, Any]]] = {"MLP": {"name": "mlp", "hidden": [64]}, "CNN": {"name": "cnn"}}


def job(fleet: MovingFleet, model: str, seed: int) -> JobFile:
    arrive = {"intervals": fleet.intervals, "rate": fleet.arrive.rate, "part": fleet.arrive.part}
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
    """One model, trained by a plan."""

    def __init__(self, fleet: MovingFleet, model: str, seed: int, problem: MovementProblem, plan: MovementPlan) -> None:
        """problem: of the fleet and the seed."""
        self._fleet, self._plan = fleet, plan
        self._backend = torch_ops(job(fleet, model, seed), fleet.nodes)
        self._weights = self._backend.run("init", "", {}, {})[0]["weights"]
        self._kept, self._foreign = self._shared_out(problem, seed)

    def _shared_out(self, problem: MovementProblem, seed: int) -> tuple[list[Weights], list[Weights]]:
        """(own rows that stay, rows that come from other nodes), by slot, as train_interval reads them."""
        kept, parcels = [], []
        for slot in range(problem.nodes):
            rows, links = self._backend.rows.train(slot), np.flatnonzero(problem.senders == slot)
            row, interval = arriving_rows(len(rows), self._fleet.arrive, seed, slot, 1, problem.intervals)
            counts = np.column_stack([self._plan.moved[:, links], self._plan.discarded[:, slot], self._plan.kept[:, slot]])
            if len(row) != counts.sum():
                raise ValueError(f"slot {slot}: the plan has {counts.sum()} points, {len(row)} arrive")
            ways = np.repeat(np.tile([*problem.receivers[links], -2, -1], problem.intervals), counts.ravel())
            stay = ways == -1
            kept.append(Weights({"row": torch.from_numpy(row[stay]), "interval": torch.from_numpy(interval[stay])}))
            at = torch.from_numpy(row)
            parcels.append(
                (rows.stored(at), as_sent(rows.y[at], self._backend.models.spec.classes), torch.from_numpy(interval), torch.from_numpy(ways))
            )
        x, y, when, receiver = (torch.cat(each) for each in zip(*parcels, strict=True))
        scale = self._backend.rows.train(0)
        foreign = []
        for slot in range(problem.nodes):
            sent = receiver == slot
            foreign.append(Weights({"x": x[sent], "y": y[sent], "interval": when[sent], "shift": scale.shift, "divide": scale.divide}))
        return kept, foreign

    def run(self) -> None:
        """Train once on all rows, each in the interval in which the plan has it processed. What is sent in the last interval comes before the last aggregation."""
        run, slots, last = self._backend.run, range(self._fleet.nodes), self._fleet.intervals + 1
        trained: list[dict[str, Any]] = [{} for _ in slots]
        said: list[dict[str, float]] = [{} for _ in slots]
        for t in range(1, last + 1):
            for slot in np.flatnonzero(self._plan.processed[t - 1]).tolist():
                refs = {"weights": self._weights, **trained[slot], "kept": self._kept[slot], "from": self._foreign[slot]}
                numbers = {"slot": slot, "interval": t, "first": t, "since": t - 1, "last": last, **said[slot]}
                trained[slot], said[slot] = run("train_interval", "", refs, numbers)
            if t == last or (t % self._fleet.period == 0 and t < last - 1):
                total = None
                for slot in slots:
                    if said[slot]:
                        total = run("accumulate", "", {"sum": total, "add": trained[slot]["weights"]}, {"n": said[slot]["examples"]})[0]["sum"]
                    trained[slot], said[slot] = {}, {}
                if total is not None:
                    self._weights = run("mean", "", {"sum": total}, {})[0]["weights"]

    def accuracy(self) -> float:
        """On the test part."""
        return self._backend.run("evaluate", "", {"weights": self._weights}, {})[1]["accuracy"]


def accuracy(fleet: MovingFleet, model: str, seed: int, problem: MovementProblem, plan: MovementPlan) -> float:
    """After one pass."""
    training = PlannedTraining(fleet, model, seed, problem, plan)
    training.run()
    return training.accuracy()
