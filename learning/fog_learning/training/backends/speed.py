"""Measures how fast this node trains, with a small benchmark that a worker runs before a job starts.

The benchmark is a float32 training step of the built-in `cnn` on 28x28 images, on the worker's threads. Nodes train
small convolutions, on which they are far slower than their peak on large matrices. A batch of 32 gives the training
FLOP/s, and its forward pass alone gives the evaluation FLOP/s. The same step on a single 8x8 image, which has almost no
FLOPs, gives the fixed overhead of an op.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from statistics import median
from typing import Final

import torch
from torch.nn.functional import cross_entropy

from fog_common.telemetry.node_speed import NodeSpeed
from fog_learning.job.sections import Train
from fog_learning.models import resolve_model
from fog_learning.models.build import build_module
from fog_learning.training.optimizers import optimizer_step, prepare_optimizer_state

BATCH_SIZE: Final = 32
BUDGET_S: Final = 0.05
MIN_TIMED_RUNS: Final = 4
FORWARD_PASSES_PER_STEP: Final = 3
"""The cost of a training step, in forward passes."""


def measure_speed() -> NodeSpeed:
    """Run the benchmark, which takes about BUDGET_S seconds.

    A single thread is timed by its CPU time, because the load that other processes cause now says little about their
    load during the job.
    """
    large = _BenchmarkModel(image_side=28, batch_size=BATCH_SIZE)
    small = _BenchmarkModel(image_side=8, batch_size=1)
    step_s = min(_time_runs(large.step, 0.6 * BUDGET_S))
    forward_s = min(_time_runs(large.forward, 0.2 * BUDGET_S))
    # The cap keeps the difference below positive, even if the timings are noisy.
    op_overhead_s = min(median(_time_runs(small.step, 0.2 * BUDGET_S)), step_s / 2)
    training_flops_per_s = FORWARD_PASSES_PER_STEP * large.flops / (step_s - op_overhead_s)
    evaluation_flops_per_s = large.flops / forward_s
    return NodeSpeed(training_flops_per_s, op_overhead_s, evaluation_flops_per_s)


class _BenchmarkModel:
    """The built-in `cnn` and one batch of square images."""

    def __init__(self, image_side: int, batch_size: int) -> None:
        spec = resolve_model({"name": "cnn"}, (1, image_side, image_side), 10)
        self.flops = spec.flops * batch_size
        """The FLOPs of one forward pass over the batch."""
        self._module = build_module(spec)
        self._optimizer_state = prepare_optimizer_state(None)
        self._x = torch.randn(batch_size, *spec.input_shape, generator=torch.Generator().manual_seed(0))
        self._x[..., : image_side // 2, :] = 0.0  # pooling is slow on noise and fast on flat areas; pictures have both
        self._y = torch.zeros(batch_size, dtype=torch.int64)

    def step(self) -> None:
        named_parameters = dict(self._module.named_parameters())
        gradients = torch.autograd.grad(cross_entropy(self._module(self._x), self._y), list(named_parameters.values()))
        # The learning rate is 0, so that every run has the same weights. The 1 is the number of the step.
        optimizer_step(named_parameters.items(), gradients, self._optimizer_state, Train(momentum=0.9), 0.0, 1)

    def forward(self) -> None:
        with torch.no_grad():
            self._module(self._x)


def _time_runs(work: Callable[[], object], budget_s: float) -> list[float]:
    """Run `work` repeatedly for about `budget_s` seconds, and return the duration of each run."""
    clock = time.thread_time if torch.get_num_threads() == 1 else time.perf_counter
    times: list[float] = []
    deadline = clock() + budget_s
    while len(times) < MIN_TIMED_RUNS or clock() < deadline:
        started_at = clock()
        work()
        times.append(clock() - started_at)
    return times if min(times) else [sum(times) / len(times)]  # a coarse clock may stand still during a run
