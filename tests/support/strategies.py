"""Helpers for tests of examples/strategies, which implements SCAFFOLD and FedAdagrad as custom aggregation rules.

They install that package, and repeat both algorithms as plain loops in the notation of their papers. The model x is a
softmax regression. A Learner is a user's training code, and a slot is the number of a client's part of the data.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import pytest

from fog_learning.core.arrays import Arrays
from fog_learning.training.seeding import round_seed
from foglearn import Result
from support.paths import ROOT

PACKAGE: Final = ROOT / "examples/strategies"
SEED: Final = 7
DERIVED_SOURCE: Final = """\
from scaffold import ScaffoldLearner


class Sgd(ScaffoldLearner):
    def train(self, weights, round):
        return super().train(weights, type(round)(seed=round.seed))


class Telling(ScaffoldLearner):
    def train(self, weights, round):
        return super().train(weights, round)[0], {f"slot{self.context.slot}": 1.0}
"""


def derived_learner(folder: Path, name: str) -> dict[str, str]:
    """Write a project with variants of the example's Learner, and return a job's `learner` section for one of them.

    `name` is `Sgd`, which has no control variates, or `Telling`, which reports a metric that names its slot.
    """
    project = folder / "derived"
    project.mkdir(exist_ok=True)
    (project / "scaffold.py").write_text((PACKAGE / "scaffold.py").read_text())
    (project / "derived.py").write_text(DERIVED_SOURCE)
    return {"import": f"derived:{name}", "project": str(project)}


def install(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Install the package into `folder` as pip would, so that child processes find it."""
    pyproject = tomllib.loads((PACKAGE / "pyproject.toml").read_text())
    entry_points = pyproject["project"]["entry-points"]["foglearn.strategies"]
    info = folder / "example_strategies-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: example-strategies\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(
        "[foglearn.strategies]\n" + "".join(f"{name} = {target}\n" for name, target in entry_points.items())
    )
    for module in PACKAGE.glob("*.py"):
        (folder / module.name).write_text(module.read_text())
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")])))


def weights_of(result: Result, folder: Path) -> Arrays:
    folder.mkdir(exist_ok=True)
    return Arrays.decode(result.save(folder).read_bytes())


def as_matrix(weights: Arrays) -> Any:
    """Return the weights of the example's Learner as one matrix, with the bias as its last column."""
    assert sorted(weights) == ["bias", "weight"]
    return np.column_stack([weights["weight"], weights["bias"]])


def _local_steps(x: Any, slot: int, round_number: int, correction: Any) -> Any:
    """Take ten SGD steps at the rate 0.1 on the example's data, in float64, adding `correction` to each gradient."""
    rng = np.random.default_rng([SEED, slot])
    labels = (slot + rng.integers(2, size=250)) % 4
    rows = np.column_stack([2 * np.eye(4, 8)[labels] + rng.normal(size=(250, 8)), np.ones(250)])
    for batch in np.random.default_rng(round_seed(SEED, slot, round_number)).integers(200, size=(10, 32)):
        odds = np.exp(x @ rows[batch].T)
        x = x - 0.1 * ((odds / odds.sum(0) - np.eye(4)[:, labels[batch]]) @ rows[batch] / 32 + correction)
    return x


def reference_scaffold(slots: int, rounds: Sequence[Sequence[int]], server_lr: float = 1.0) -> Any:
    """Return the model of SCAFFOLD (Karimireddy et al. 2020, Algorithm 1 with option II).

    `rounds` lists the slots that train in each round. c is the server's control variate, and y a client's trained
    model.
    """
    x = np.zeros((4, 9))
    client_variates = np.zeros((slots, 4, 9))
    for round_number, chosen in enumerate(rounds, 1):
        c = client_variates.mean(0)  # the server keeps the same value as a running sum
        ys = {slot: _local_steps(x, slot, round_number, c - client_variates[slot]) for slot in chosen}
        for slot, y in ys.items():
            client_variates[slot] += (x - y) / (10 * 0.1) - c
        x = x + server_lr * np.mean([y - x for y in ys.values()], axis=0)
    return x


def reference_fedadagrad(slots: int, rounds: int, lr: float, beta1: float, tau: float) -> Any:
    """Return the model of FedAdagrad (Reddi et al. 2021, Algorithm 2) with the Learner `Sgd`.

    m is the momentum, which decays by `beta1`, and v is the sum of squared changes. `tau` keeps the divisor above 0.
    """
    x, m, v = np.zeros((4, 9)), 0.0, tau**2
    for round_number in range(1, rounds + 1):
        delta = np.mean([_local_steps(x, slot, round_number, 0.0) - x for slot in range(slots)], axis=0)
        m, v = beta1 * m + (1 - beta1) * delta, v + delta**2
        x = x + lr * m / (np.sqrt(v) + tau)
    return x
