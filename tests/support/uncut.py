"""A plain torch reference for tests of split learning, in which a model is cut into parts on several nodes.

The method under test is `fcddt`, Fog Computing-based Decomposed Deep Training (Qian and Barzegaran 2021). The front of
the model runs on each node with data, and the trunk on one node. Its losses must match those of torch's optimiser on
the uncut model and the union of the nodes' batches. A slot is the number of a node's part of the data.

The learning rates for float32 are small on purpose. At large rates, a ReLU input whose sign depends on rounding moves
later losses by 1e-4, even in the uncut model if only the order of its rows changes. That does not happen in float64, so
the rates are large there.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch.nn.functional import cross_entropy

from fog_learning.job.sections import Data, Evaluation, JobFile, Partition, Train
from fog_learning.models.build import build_module
from fog_learning.training.backends.torch import TorchBackend

MODELS: Final[dict[str, tuple[dict[str, Any], int]]] = {
    "mlp": ({"name": "mlp", "hidden": [16, 12, 8]}, 4),
    "cnn": ({"name": "cnn", "channels": [4, 6], "hidden": 12}, 4),
    "lenet5": ({"name": "lenet5"}, 5),
}
"""For each model, (its section of a job file, its number of blocks of layers)."""
OPTIMIZERS: Final[dict[str, dict[str, Any]]] = {
    "sgd": {"lr": 0.1},
    "momentum": {"lr": 0.05, "momentum": 0.9},
    "adam": {"optimizer": "adam", "lr": 0.002},
}
FLOAT32_RATES: Final = {"sgd": 0.02, "momentum": 0.005, "adam": 1e-4}
TOLERANCES: Final = {"float32": 1e-5, "float64": 1e-9}
"""The largest relative difference that a loss may have from the uncut model's."""
STEPS: Final = {"float32": 50, "float64": 200}
SEEDS: Final = {1: 1, 2: 11, 3: 10, 4: 0, 5: 1}
"""For each number of nodes, a seed that makes their batch sizes unequal. With 4 nodes they range from 1 to 24."""
BATCH: Final = 24


def write_toy_data(folder: Path) -> Path:
    """Write 180 images of 12x12 pixels in 4 classes. They can be learnt, but noise keeps the loss away from 0."""
    rng = np.random.RandomState(5)
    y = np.arange(180) % 4
    means = rng.uniform(60, 190, (4, 1, 12, 12))
    x = np.clip(means[y] + rng.normal(0, 90, (180, 1, 12, 12)), 0, 255).astype(np.uint8)
    path = folder / "toy.npz"
    np.savez(path, x_train=x[:140], y_train=y[:140], x_test=x[140:], y_test=y[140:])
    return path


def job_for(
    model: str,
    optimizer: str,
    nodes: int,
    dtype: str = "float32",
    *,
    steps: int | None = None,
    evaluation: str = "none",
    **method: Any,
) -> JobFile:
    """Return an `fcddt` job on the toy data, with unequal batches on its nodes. `steps` defaults to STEPS[dtype]."""
    train = OPTIMIZERS[optimizer] if dtype == "float64" else {**OPTIMIZERS[optimizer], "lr": FLOAT32_RATES[optimizer]}
    method = {"name": "fcddt", "round_steps": 10, **method}
    return JobFile(
        "equal",
        method,
        {**MODELS[model][0], "input_shape": [1, 12, 12], "classes": 4},
        data=Data("toy", partition=Partition("dirichlet", alpha=0.3)),
        train=Train(rounds=(steps or STEPS[dtype]) // method["round_steps"], batch_size=BATCH, dtype=dtype, **train),  # type: ignore[arg-type]
        evaluation=Evaluation(evaluation),  # type: ignore[arg-type]
        seed=SEEDS[nodes],
    )


def backend_of(job: JobFile, toy: Path, nodes: int) -> TorchBackend:
    return TorchBackend(
        job, {f"front-{slot}": slot for slot in range(nodes)} | {"trunk": -1}, nodes, {"toy": str(toy)}, env={}
    )


def batch_sizes(backend: TorchBackend, nodes: int, step: int = 0) -> list[int]:
    return [len(backend.batches.batch_at(slot, step)[1]) for slot in range(nodes)]


def uncut_losses(
    job: JobFile, backend: TorchBackend, steps: int, nodes: int, frozen: tuple[str, ...] = (), module: Any = None
) -> list[float]:
    """Return the loss of each step on the uncut model. Parameters whose names start with one of `frozen` stay fixed."""
    module = module or build_module(backend.models.spec, seed=job.seed, dtype=backend.dtype)
    for name, parameter in module.named_parameters():
        parameter.requires_grad_(not name.startswith(frozen or ("-",)))
    train = job.train
    optimizer: Any
    if train.optimizer == "adam":
        optimizer = torch.optim.Adam(module.parameters(), lr=train.lr)
    else:
        optimizer = torch.optim.SGD(module.parameters(), lr=train.lr, momentum=train.momentum)
    losses = []
    for step in range(steps):
        batches = [backend.batches.batch_at(slot, step) for slot in range(nodes)]
        loss = cross_entropy(module(torch.cat([x for x, _ in batches])), torch.cat([y for _, y in batches]))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(float(loss.detach()))
    return losses


def max_relative_error(cut: list[float], uncut: list[float]) -> float:
    return max(abs(a - b) / abs(b) for a, b in zip(cut, uncut, strict=True))
