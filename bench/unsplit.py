"""The baseline of bench/split.py: one process of plain torch that trains the uncut built-in `cnn` on MNIST.

It times optimiser steps on one fixed batch, which is as large as the batches of all nodes in split learning together.
"""

from __future__ import annotations

import os
import time
from functools import cache
from typing import Final, NamedTuple

import torch
from torch import Tensor

from fog_common.system.heap import keep_freed_memory
from fog_learning.data.loading import load_dataset
from fog_learning.models import resolve_model
from fog_learning.models.build import build_module
from fog_learning.training.segments import layers_of

LR, MOMENTUM = 0.05, 0.9
WARMUP: Final = 2
STEPS: Final = 8


class StepTime(NamedTuple):
    """The mean wall and CPU seconds of a training step."""

    wall_s: float
    cpu_s: float


def measure(rows: int, threads: int, tuned: bool) -> StepTime:
    """Time training steps on a batch of `rows` examples. Raise DataError without MNIST.

    `tuned` applies the optimisations of foglearn's workers: the channels-last format, pooling before ReLU, and a heap
    that keeps freed memory. The heap setting lasts for the life of the process.
    """
    torch.set_num_threads(threads)
    x, y = _batch(rows)
    module = build_module(resolve_model({"name": "cnn"}, tuple(x.shape[1:]), 10))
    if tuned:
        keep_freed_memory()
        module = torch.nn.Sequential(*(layer for layer, _ in layers_of(module))).to(memory_format=torch.channels_last)
    optimiser = torch.optim.SGD(module.parameters(), lr=LR, momentum=MOMENTUM)

    def train(steps: int) -> StepTime:
        wall_s, cpu_s = time.perf_counter(), time.process_time()
        for _ in range(steps):
            optimiser.zero_grad()
            torch.nn.functional.cross_entropy(module(x), y).backward()
            optimiser.step()
        return StepTime((time.perf_counter() - wall_s) / steps, (time.process_time() - cpu_s) / steps)

    train(WARMUP)
    return train(STEPS)


@cache
def _batch(rows: int) -> tuple[Tensor, Tensor]:
    data = load_dataset("mnist", {}, os.environ)
    x = torch.from_numpy(data.train_x[:rows].copy()).float().reshape(rows, *data.input_shape) / 255
    return x, torch.from_numpy(data.train_y[:rows].copy()).long()
