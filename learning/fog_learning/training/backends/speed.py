"""The speed of a worker on this node, measured with the standard op.

The standard op is a training step of the zoo's `cnn` on 28x28 images (forward, backward, optimiser; float32, the worker's threads):
nodes train small convolutions, on which they are far slower than their peak on large matrices. Timed with a
batch of 32, it gives FLOP/s, and its forward pass alone those of an evaluation. The same step on one image of 8x8, which has next to no
FLOPs, gives the overhead that every op has.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from statistics import median
from typing import Final

import torch
from torch.nn.functional import cross_entropy

from fog_common.telemetry.node_speed import Speed
from fog_learning.job.sections import Train
from fog_learning.models import resolve_model
from fog_learning.models.build import build
from fog_learning.training.optimizers import state_of, update

BATCH: Final = 32
BUDGET_S: Final = 0.05
LEAST: Final = 4
"""Steps that are timed of each size."""
TRAIN: Final = 3
"""A training step in forward passes."""


def measure() -> Speed:
    """Within about BUDGET_S. One thread is timed by its processor time: load by other processes at this moment says little about later."""
    large, small = _Standard(28, BATCH), _Standard(8, 1)
    step_s, forward_s = min(_seconds(large.step, 0.6 * BUDGET_S)), min(_seconds(large.forward, 0.2 * BUDGET_S))
    op_s = min(median(_seconds(small.step, 0.2 * BUDGET_S)), step_s / 2)
    return Speed(TRAIN * large.flops / (step_s - op_s), op_s, large.flops / forward_s)


class _Standard:
    """The standard model and one batch of square images."""

    def __init__(self, side: int, batch: int) -> None:
        spec = resolve_model({"name": "cnn"}, (1, side, side), 10)
        self.flops = spec.flops * batch
        """Of the forward pass."""
        self._module, self._state = build(spec), state_of(None)
        self._x = torch.randn(batch, *spec.input_shape, generator=torch.Generator().manual_seed(0))
        self._x[..., : side // 2, :] = 0.0  # pooling is slow on noise and fast on flat areas; pictures have both
        self._y = torch.zeros(batch, dtype=torch.int64)

    def step(self) -> None:
        named = dict(self._module.named_parameters())
        gradients = torch.autograd.grad(cross_entropy(self._module(self._x), self._y), list(named.values()))
        update(named.items(), gradients, self._state, Train(momentum=0.9), 0.0, 1)

    def forward(self) -> None:
        with torch.no_grad():
            self._module(self._x)


def _seconds(work: Callable[[], object], budget_s: float) -> list[float]:
    """Of each of several runs."""
    clock = time.thread_time if torch.get_num_threads() == 1 else time.perf_counter
    times: list[float] = []
    until = clock() + budget_s
    while len(times) < LEAST or clock() < until:
        began = clock()
        work()
        times.append(clock() - began)
    return times if min(times) else [sum(times) / len(times)]  # a coarse clock may stand still during a run
