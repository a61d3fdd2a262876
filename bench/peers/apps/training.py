"""The local training that Flower's and FLARE's nodes run in the benchmark, and the evaluation of every system's model.

The model is a multilayer perceptron with the same tensor names as foglearn's `mlp`. The workload is the job's settings.
"""

from __future__ import annotations

import time
from typing import Any

import numpy as np
import torch
from torch.nn import functional

from bench.peers.apps.workload import Arrays, Workload


class Trainer:
    """Trains on the rows (examples) of one slot, which is one node's numbered part of the training data."""

    def __init__(self, workload: Workload, slot: int) -> None:
        self._workload = workload
        self._slot = slot
        with np.load(workload.rows_file(slot)) as file:
            self._x, self._y = torch.from_numpy(file["x_train"]), torch.from_numpy(file["y_train"])
        self.rows = len(self._y)

    def train(self, start: Arrays, round: int) -> Arrays:
        """Return the weights after the local steps, which cover at most one epoch.

        `round` counts from 1. Torch tensors in `start` are trained in place. The SGD step is written out, as it is in
        foglearn, because torch.optim would import torch's compiler.
        """
        workload, started_at = self._workload, time.monotonic()
        weights = {
            name: (value if isinstance(value, torch.Tensor) else torch.tensor(value)).requires_grad_()
            for name, value in start.items()
        }
        order = torch.from_numpy(np.random.default_rng([self._slot, round]).permutation(self.rows))
        for batch in order[: workload.local_steps * workload.batch_size].split(workload.batch_size):
            functional.cross_entropy(scores(workload, weights, self._x[batch]), self._y[batch]).backward()
            with torch.no_grad():
                for weight in weights.values():
                    weight.add_(weight.grad, alpha=-workload.lr)
                    weight.grad = None
        time.sleep((time.monotonic() - started_at) * (1 / workload.duty(self._slot) - 1))  # as an agent's `duty` does
        return {name: weight.detach().numpy() for name, weight in weights.items()}


def scores(workload: Workload, weights: dict[str, torch.Tensor], rows: torch.Tensor) -> torch.Tensor:
    """Return the model's outputs, of shape (rows, classes), for unscaled input rows."""
    x = (rows.flatten(1).float() - workload.shift) / workload.divide
    for number in range(1, len(workload.hidden) + 1):
        x = functional.linear(x, weights[f"fc{number}.linear.weight"], weights[f"fc{number}.linear.bias"]).relu()
    return functional.linear(x, weights["head.linear.weight"], weights["head.linear.bias"])


def accuracy(workload: Workload, model: Arrays, x: np.ndarray[Any, Any], y: np.ndarray[Any, Any]) -> float:
    """Return the fraction of the rows that the model classifies correctly."""
    weights = {name: torch.tensor(value) for name, value in model.items()}
    return float(np.mean(scores(workload, weights, torch.tensor(x)).argmax(1).numpy() == y))
