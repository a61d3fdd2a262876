"""The runs of `fmtl-har`: MOCHA by the real machines and ops, and the models beside it by L-BFGS. Each gives every person's error."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import numpy as np
from msgspec import Struct

from fog_common.wire.data.inputs import Scale
from fog_lab.papers.personalised.har import ACTIVITIES, TimeSplit, read_windows, scaled
from fog_lab.papers.stage import Stage, star
from fog_learning.core.arrays import Array
from fog_learning.core.backend import Backend
from fog_learning.core.evaluation_sums import OWN
from fog_learning.data import Columns, Dataset
from fog_learning.job.sections import JobFile
from fog_learning.research.fmtl.ops.relations import SMOOTHING
from fog_learning.training.backends.torch import TorchBackend
from fog_sim.costs import Costs, model_costs

GLOBAL, LOCAL, PULLED, MOCHA = "global", "local", "pull to the mean", "MOCHA"
PULLED_RIDGE: Final = 0.01
ITERATIONS: Final = 300


class PersonErrors(Struct, frozen=True):
    errors: list[float]
    """Per cent of each person's rated windows."""
    pairs: bytes = b""


class HarRun(Struct, frozen=True):
    file: str
    split: TimeSplit
    rounds: int

    def play(self, model: str, weight: float, validating: bool, seed: int = 0) -> PersonErrors:
        """weight: of the model's penalty: |w|², the squared distances to the mean model, or MOCHA's `coupling`.

        A validation takes the optimum of MOCHA's objective, which is far cheaper than its rounds.
        """
        windows = read_windows(self.file)
        rows = self.split.rows(windows, validating)
        x, y = scaled(windows, rows), windows.activity
        if model == MOCHA and not validating:
            return self._mocha(x, y, rows, weight, seed)
        x = np.column_stack([x, np.ones(len(x), x.dtype)])
        models = optimum(x, y, [trained for trained, _ in rows], model, weight)
        return PersonErrors([100 * float(np.mean((x[rated] @ w).argmax(1) != y[rated])) for w, (_, rated) in zip(models, rows, strict=True)])

    def _mocha(self, x: Array, y: Array, rows: list[tuple[Array, Array]], coupling: float, seed: int) -> PersonErrors:
        spec: dict[str, Any] = {
            "name": "har",
            "method": {"name": "fmtl", "coupling": coupling},
            "model": {"name": "mlp", "hidden": []},
            "data": {"name": "har-features", "scale": "none"},
            "train": {"rounds": self.rounds},
            "evaluation": {"where": "federated", "every": self.rounds},
            "seed": seed,
        }

        def read(name: str, paths: Mapping[str, str], env: Mapping[str, str], columns: Columns) -> Dataset:
            return Dataset(name, x, y, x[:1], y[:1], ACTIVITIES, Scale((0.0,), (1.0,)))

        def backend(job: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Backend, Costs]:
            made = TorchBackend(job, slots, roster_size, device="cpu", threads=1, read=read)
            made.rows.main.divided = rows
            return made, model_costs(job, made.models.spec, 0, roster_size)

        last = Stage(spec, star(spec, len(rows)), backend=backend).run().history[-1]
        return PersonErrors([100 * (1 - last.numbers[f"{OWN}{slot}"]) for slot in range(len(rows))], last.pairs)


def optimum(x: Array, y: Array, rows: list[Array], model: str, weight: float) -> Array:
    """(persons, features, classes): softmax regression with the model's penalty."""
    from scipy.optimize import minimize

    inputs, classes = np.zeros((len(rows), max(map(len, rows)), x.shape[1]), x.dtype), int(y.max()) + 1
    targets = np.zeros((*inputs.shape[:2], classes), x.dtype)
    for person, own in enumerate(rows):
        inputs[person, : len(own)], targets[person, : len(own)] = x[own], np.eye(classes)[y[own]]
    shape, real = (1 if model == GLOBAL else len(rows), x.shape[1], classes), targets.sum(2, keepdims=True)

    def objective(flat: Array) -> tuple[float, Array]:
        models = flat.reshape(shape)
        logs = inputs @ models.astype(x.dtype)
        logs -= logs.max(2, keepdims=True)
        logs -= np.log(np.exp(logs).sum(2, keepdims=True))
        slope = inputs.transpose(0, 2, 1) @ (real * np.exp(logs) - targets)
        penalty, pull = _penalty(models.reshape(len(models), -1), model, weight)
        return penalty - (targets * logs).sum(dtype=np.float64), (slope.sum(0) if model == GLOBAL else slope).ravel() + 2 * pull.ravel()

    best = minimize(objective, np.zeros(np.prod(shape)), jac=True, method="L-BFGS-B", options={"maxiter": ITERATIONS, "maxcor": 5})
    return np.broadcast_to(best.x.reshape(shape), (len(rows), *shape[1:]))


def _penalty(models: Array, model: str, weight: float) -> tuple[float, Array]:
    """(its value, half its gradient). MOCHA's, at the best Ω, is the square of the sum of the models' singular values."""
    if model == MOCHA:
        values, vectors = np.linalg.eigh(models @ models.T)
        roots = np.sqrt(np.maximum(values, 0.0) + SMOOTHING)
        return weight * roots.sum() ** 2, weight * roots.sum() * (vectors / roots) @ vectors.T @ models
    pull = weight * (models - models.mean(0)) + PULLED_RIDGE * models if model == PULLED else weight * models
    return float(np.vdot(models, pull)), pull
