"""A plain torch reference for tests of `fpl`, flexible parallel learning (Malandrino and Chiasserini 2021).

In that method, several sources (nodes with data, numbered by slot) have different views of the same examples. Each runs
its own copy of the model's first blocks of layers, called its branch. A fully connected junction combines their
features, and the remaining blocks follow. Here the same network is trained in one process with torch's optimisers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import prod
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from fog_learning.job.sections import Data, Evaluation, JobFile, Train
from fog_learning.job.views import View
from fog_learning.models.build import build_module
from fog_learning.models.spec import ModelSpec
from fog_learning.training.backends.torch import TorchBackend
from support.uncut import FLOAT32_RATES, MODELS, OPTIMIZERS, STEPS

TRANSFORMS = ("none", "gaussian_blur", "horizontal_flip", "vertical_flip", "random_erasure", "random_crop")
BATCH = 24
FLOAT64_RATES = {"sgd": 0.05, "momentum": 0.01, "adam": 0.001}
"""Learning rates below those of `support.uncut`.

At higher ones, the junction's many weights amplify rounding errors to 1e-9 within 200 steps.
"""


def job_for(
    model: str,
    optimizer: str,
    count: int,
    dtype: str = "float32",
    *,
    steps: int | None = None,
    evaluation: str = "none",
    **method: Any,
) -> JobFile:
    """Return an `fpl` job on the toy data of `support.uncut`, which each of `count` sources sees in its own way."""
    train = {**OPTIMIZERS[optimizer], "lr": (FLOAT64_RATES if dtype == "float64" else FLOAT32_RATES)[optimizer]}
    method = {"name": "fpl", "round_steps": 10, **method}
    views = {f"view-{slot}": View(TRANSFORMS[slot]) for slot in range(count)}  # type: ignore[arg-type]
    return JobFile(
        "joined",
        method,
        {**MODELS[model][0], "input_shape": [1, 12, 12], "classes": 4},
        data=Data("toy", views=views),
        train=Train(rounds=(steps or STEPS[dtype]) // method["round_steps"], batch_size=BATCH, dtype=dtype, **train),
        evaluation=Evaluation(evaluation),  # type: ignore[arg-type]
        seed=3,
    )


class Network(nn.Module):
    """The branches, the junction over their concatenated features, and the remaining blocks.

    Args:
        before: The index of the block before which the junction stands.
        init: With `first`, the junction starts by passing on the first source's features. Otherwise it averages all.
    """

    def __init__(self, spec: ModelSpec, before: int, sources: int, seed: int, dtype: torch.dtype, init: str) -> None:
        super().__init__()
        self.branches = nn.ModuleList(build_module(spec, 0, before, seed, dtype) for _ in range(sources))
        self.shape = spec.shape_before(before)
        size = prod(self.shape)
        self.junction = nn.Linear(sources * size, size, dtype=dtype)
        parts = [torch.eye(size, dtype=dtype) / sources] * sources
        if init == "first":
            parts = [torch.eye(size, dtype=dtype), *[torch.zeros(size, size, dtype=dtype)] * (sources - 1)]
        with torch.no_grad():
            self.junction.weight.copy_(torch.cat(parts, 1))
            self.junction.bias.zero_()
        self.rest = build_module(spec, before, None, seed, dtype)

    def forward(self, views: list[Tensor], masks: list[Tensor]) -> Tensor:
        """Return the class scores. Each source's boolean mask, of shape (batch,), selects its rows that count."""
        features = [
            branch(x).flatten(1) * mask[:, None] for branch, x, mask in zip(self.branches, views, masks, strict=True)
        ]
        return self.rest(self.junction(torch.cat(features, 1)).reshape(-1, *self.shape))  # type: ignore[no-any-return]


def train_reference(
    job: JobFile,
    backend: TorchBackend,
    before: int,
    sources: int,
    absent: Callable[[int], Collection[int]] = lambda step: (),
    init: str = "average",
) -> tuple[list[float], Network]:
    """Train the network, and return the loss of each step and the network.

    Args:
        absent: Maps a step, counted from 1, to the slots that miss it. Their features count as 0, and their branches
            are not updated.
    """
    train = job.train
    share_every = int(job.method.get("share_branches_every", 0))
    ids = torch.cat([backend.rows.ids(slot) for slot in range(sources)]).unique()
    network = Network(backend.models.spec, before, sources, job.seed, backend.dtype, init)
    parts = [*network.branches, nn.ModuleList([network.junction, network.rest])]
    optimizers: list[Any] = [
        torch.optim.Adam(part.parameters(), lr=train.lr)
        if train.optimizer == "adam"
        else torch.optim.SGD(part.parameters(), lr=train.lr, momentum=train.momentum)
        for part in parts
    ]
    losses = []
    seen_slots = set(range(sources)) - set(absent(1))
    for step in range(1, train.rounds * job.method["round_steps"] + 1):
        absent_slots = absent(step)
        for slot in set(range(sources)) - set(absent_slots) - seen_slots:
            _zero_junction_columns(network, optimizers[-1], slot)
            seen_slots.add(slot)
        batches = [backend.batches.aligned_batch(slot, step - 1, ids) for slot in range(sources)]
        labels = torch.stack([y for _, y, _ in batches]).amax(0)  # a source that lacks a row has 0 for its label
        masks = [has_row & (slot not in absent_slots) for slot, (_, _, has_row) in enumerate(batches)]
        loss = cross_entropy(network([x for x, _, _ in batches], masks), labels)
        network.zero_grad()
        loss.backward()
        for slot, optimizer in enumerate(optimizers):
            if slot not in absent_slots:
                optimizer.step()
        if share_every and step % share_every == 0:
            present = [branch for slot, branch in enumerate(network.branches) if slot not in absent_slots]
            with torch.no_grad():
                for copies in zip(*(branch.parameters() for branch in present), strict=True):
                    mean = torch.stack([parameter.double() for parameter in copies]).mean(0)
                    for parameter in copies:
                        parameter.copy_(mean)
        losses.append(float(loss.detach()))
    return losses, network


def _zero_junction_columns(network: Network, optimizer: Any, slot: int) -> None:
    """Zero the junction's weights and optimiser state for a source that joins later than the others."""
    weight = network.junction.weight
    width = len(network.junction.bias)
    with torch.no_grad():
        moments = [
            value for value in optimizer.state[weight].values() if isinstance(value, Tensor) and value.dim() == 2
        ]
        for tensor in (weight, *moments):
            tensor[:, slot * width : (slot + 1) * width] = 0.0
