"""Evaluates a model on a node's rows in a job with differential privacy (`privacy.dp`).

It only counts the correct predictions, because that count has sensitivity 1. Noise is added to it elsewhere.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import nullcontext

import torch
from torch import Tensor

from fog_common.runtime.machine import Metrics
from fog_learning.training.backends.row_sources import Examples
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch_size
from fog_learning.training.dp.row_isolation import isolate_rows
from fog_learning.training.losses import count_correct_rows
from fog_learning.training.seeding import seed_from_secret


def count_correct(backend: TensorBackend, rows: Examples, *weights: Mapping[str, Tensor] | None) -> Metrics:
    """Return the metrics `examples` and `correct`. Later mappings in `weights` override earlier ones.

    `backend` holds the job's model. A user's own module gets one row at a time, and its state is restored after each,
    because it may let one row affect the others. The built-in layers do not.
    """
    module = backend.models.module().eval()
    is_custom_module = bool(backend.models.spec.factory)
    batch_size = 1 if is_custom_module else evaluation_batch_size(backend)
    backend.models.load(module, *weights)
    correct = 0
    if is_custom_module:
        seed_from_secret(os.urandom(32))  # with a public seed, one row would shift the random numbers of all later ones
    # Either context yields the function that restores the module's state. For built-in layers it does nothing.
    row_isolation = isolate_rows(module) if is_custom_module else nullcontext(lambda: None)
    with torch.no_grad(), row_isolation as restore_state:
        for start in range(0, len(rows), batch_size):
            x, y = rows.take(slice(start, start + batch_size))
            correct += count_correct_rows(module(x).reshape(len(y), -1), y)
            restore_state()
    return {"examples": float(len(rows)), "correct": float(correct)}
