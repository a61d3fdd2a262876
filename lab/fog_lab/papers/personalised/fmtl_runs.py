"""The runs of the experiment `fmtl-har`: federated multi-task learning for human activity recognition.

Each run fits linear classifiers to windows of sensor readings, one window per row, and returns every person's error.
MOCHA (Smith et al. 2017) learns one model per person together with the relations between them. It runs as a real
federated job on a simulated fleet, with one node per person. The baselines are fitted centrally by L-BFGS.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import numpy as np
from msgspec import Struct

from fog_common.wire.data.inputs import Scale
from fog_lab.papers.fixed_fleet import FixedFleet, star_tasks
from fog_lab.papers.personalised.har import ACTIVITIES, TimeSplit, read_windows, standardise_features
from fog_learning.core.arrays import Array
from fog_learning.core.backend import Backend
from fog_learning.core.evaluation.evaluation_sums import PER_SLOT_PREFIX
from fog_learning.data import Dataset, LoadOptions
from fog_learning.job.sections import JobFile
from fog_learning.methods.fmtl.ops.relations import SMOOTHING
from fog_learning.training.backends.torch import TorchBackend
from fog_sim.costs import OpCosts, model_costs

GLOBAL = "global"
LOCAL = "local"
MEAN_REGULARISED = "pull to the mean"
MOCHA = "MOCHA"
MEAN_REGULARISED_RIDGE: Final = 0.01
"""The weight of an additional |w|² in the penalty of the mean-regularised models."""
LBFGS_ITERATIONS: Final = 300


class PersonErrors(Struct, frozen=True):
    errors: list[float]
    """The percentage of each person's evaluated windows that are misclassified."""
    pairs: bytes = b""
    """MOCHA's packed matrix of relations between persons. It is empty for a model fitted by L-BFGS."""


class HarRun(Struct, frozen=True):
    """The data file, its split into training and test windows, and the number of MOCHA's rounds."""

    file: str
    split: TimeSplit
    rounds: int

    def fit_and_evaluate(self, model: str, weight: float, validating: bool, seed: int = 0) -> PersonErrors:
        """Fit one kind of model, and return its errors on the test part or, if `validating`, on the validation part.

        `model` names the kind. `weight` scales its penalty, which is |w|² for GLOBAL and LOCAL, and the squared
        distances to the mean model for MEAN_REGULARISED. For MOCHA it is the job's `coupling`. Validation minimises
        MOCHA's objective directly, which is far cheaper than running its rounds.
        """
        windows = read_windows(self.file)
        rows = self.split.split_rows(windows, validating)
        x = standardise_features(windows, rows)
        y = windows.activity
        if model == MOCHA and not validating:
            return self._run_mocha(x, y, rows, weight, seed)
        x = np.column_stack([x, np.ones(len(x), x.dtype)])
        models = fit_with_lbfgs(x, y, [train_rows for train_rows, _ in rows], model, weight)
        return PersonErrors(
            [
                100 * float(np.mean((x[test_rows] @ w).argmax(1) != y[test_rows]))
                for w, (_, test_rows) in zip(models, rows, strict=True)
            ]
        )

    def _run_mocha(
        self, x: Array, y: Array, rows: list[tuple[Array, Array]], coupling: float, seed: int
    ) -> PersonErrors:
        """Run MOCHA on the (training rows, test rows) of each person."""
        spec: dict[str, Any] = {
            "name": "har",
            "method": {"name": "fmtl", "coupling": coupling},
            "model": {"name": "mlp", "hidden": []},
            "data": {"name": "har-features", "scale": "none"},
            "train": {"rounds": self.rounds},
            "evaluation": {"where": "federated", "every": self.rounds},
            "seed": seed,
        }

        def read(name: str, paths: Mapping[str, str], env: Mapping[str, str], columns: LoadOptions) -> Dataset:
            # The test part is a one-row placeholder, because each node evaluates on its own rows. `x` is already
            # standardised, so the scale changes nothing.
            return Dataset(name, x, y, x[:1], y[:1], ACTIVITIES, Scale((0.0,), (1.0,)))

        def backend(job: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Backend, OpCosts]:
            # `roster_size` is the number of persons. `custom_split` replaces the job's partition of the data set.
            torch_backend = TorchBackend(job, slots, roster_size, device="cpu", threads=1, read=read)
            torch_backend.rows.main.custom_split = rows
            return torch_backend, model_costs(job, torch_backend.models.spec, 0, roster_size)

        last_round = FixedFleet(spec, star_tasks(spec, len(rows)), backend=backend).run().history[-1]
        return PersonErrors(
            [100 * (1 - last_round.numbers[f"{PER_SLOT_PREFIX}{slot}"]) for slot in range(len(rows))], last_round.pairs
        )


def fit_with_lbfgs(x: Array, y: Array, rows: list[Array], model: str, weight: float) -> Array:
    """Fit softmax regression with the model's penalty, and return weights of shape (persons, features, classes)."""
    from scipy.optimize import minimize

    inputs = np.zeros((len(rows), max(map(len, rows)), x.shape[1]), x.dtype)
    classes = int(y.max()) + 1
    targets = np.zeros((*inputs.shape[:2], classes), x.dtype)
    for person, person_rows in enumerate(rows):
        inputs[person, : len(person_rows)] = x[person_rows]
        targets[person, : len(person_rows)] = np.eye(classes)[y[person_rows]]
    model_count = 1 if model == GLOBAL else len(rows)
    shape = (model_count, x.shape[1], classes)
    # Persons with fewer rows are padded with zeros, for which the mask is 0.
    row_mask = targets.sum(2, keepdims=True)

    def objective(flat: Array) -> tuple[float, Array]:
        models = flat.reshape(shape)
        log_probabilities = inputs @ models.astype(x.dtype)
        log_probabilities -= log_probabilities.max(2, keepdims=True)
        log_probabilities -= np.log(np.exp(log_probabilities).sum(2, keepdims=True))
        gradient = inputs.transpose(0, 2, 1) @ (row_mask * np.exp(log_probabilities) - targets)
        penalty, half_penalty_gradient = _penalty(models.reshape(len(models), -1), model, weight)
        loss = penalty - (targets * log_probabilities).sum(dtype=np.float64)
        if model == GLOBAL:
            gradient = gradient.sum(0)
        return loss, gradient.ravel() + 2 * half_penalty_gradient.ravel()

    solution = minimize(
        objective,
        np.zeros(np.prod(shape)),
        jac=True,
        method="L-BFGS-B",
        options={"maxiter": LBFGS_ITERATIONS, "maxcor": 5},
    )
    return np.broadcast_to(solution.x.reshape(shape), (len(rows), *shape[1:]))


def _penalty(models: Array, model: str, weight: float) -> tuple[float, Array]:
    """Return the penalty and half its gradient.

    At the optimal task covariance Ω, MOCHA's penalty is the square of the sum of the models' singular values.
    `models` has one person's weights in each row, and `model` names their kind. SMOOTHING keeps the singular values
    above 0, so that the gradient can divide by them.
    """
    if model == MOCHA:
        eigenvalues, vectors = np.linalg.eigh(models @ models.T)
        singular_values = np.sqrt(np.maximum(eigenvalues, 0.0) + SMOOTHING)
        nuclear_norm = singular_values.sum()
        return weight * nuclear_norm**2, weight * nuclear_norm * (vectors / singular_values) @ vectors.T @ models
    if model == MEAN_REGULARISED:
        half_penalty_gradient = weight * (models - models.mean(0)) + MEAN_REGULARISED_RIDGE * models
    else:
        half_penalty_gradient = weight * models
    return float(np.vdot(models, half_penalty_gradient)), half_penalty_gradient
