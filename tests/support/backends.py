"""Builds torch backends for tests of ops, the tensor computations such as `train` that a backend runs by name.

The default job trains a small model on the bundled digits, so no data files of this machine are read.
"""

from __future__ import annotations

from typing import Any, Final

import torch
from msgspec.structs import replace

from fog_learning.core.torch_weights import Weights, as_arrays
from fog_learning.job.sections import Data, JobFile, Partition, Privacy, Train
from fog_learning.strategies.fedavg import round_to_grid
from fog_learning.training.backends.torch import TorchBackend

JOB: Final = JobFile(
    name="digits",
    method={"name": "fedavg"},
    model={"name": "mlp", "hidden": [16]},
    data=Data(partition=Partition("dirichlet")),
    train=Train(batch_size=32, momentum=0.9),
    seed=3,
)
SHARED_SAMPLES_JOB: Final = replace(JOB, method={"name": "centralized"}, privacy=Privacy(share_samples=True))
"""A job whose training samples may leave their nodes."""


def backend_for(job: JobFile = JOB, slots: int = 4, **options: Any) -> TorchBackend:
    """Return a backend that also evaluates, on data that is split into `slots` parts. The task tN trains on part N."""
    return TorchBackend(
        job, {f"t{slot}": slot for slot in range(slots)}, slots, env={}, **{"evaluates": True, **options}
    )


def initial_weights_of(backend: TorchBackend) -> Weights:
    """Return the initial weights of the full model."""
    return backend.run("init", "server", {}, {})[0]["weights"]


def weights_equal(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> bool:
    """Return whether both have the same names in the same order, and exactly equal tensors."""
    return list(one) == list(other) and all(torch.equal(one[name], other[name]) for name in one)


def gridded(weights: Weights) -> Weights:
    """Round the weights in place to the fixed-point grid that FedAvg uses for updates, and return them."""
    round_to_grid(as_arrays(weights))
    return weights
