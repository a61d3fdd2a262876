"""The built-in loop's evaluation under `privacy.dp`: a count of right answers, which one row changes by at most 1."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import nullcontext

import torch
from torch import Tensor

from fog_common.runtime.machine import Numbers
from fog_learning.training.backends.row_sources import Examples
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch
from fog_learning.training.dp.row_isolation import isolated
from fog_learning.training.losses import count_hits
from fog_learning.training.seeding import seed_from_secret


def count_correct(backend: TensorBackend, rows: Examples, *weights: Mapping[str, Tensor] | None) -> Numbers:
    """Return `examples` and `correct`. weights: as in Models.load.

    A user's own module gets one row at a time, because it may mix the rows of a batch. The built-in layers do not.
    """
    module, custom = backend.models.module().eval(), bool(backend.models.spec.factory)
    size = 1 if custom else evaluation_batch(backend)
    backend.models.load(module, *weights)
    correct = 0
    if custom:
        seed_from_secret(os.urandom(32))  # with a public seed, one row would shift the random numbers of all later ones
    with torch.no_grad(), isolated(module) if custom else nullcontext(lambda: None) as reset:
        for first in range(0, len(rows), size):
            x, y = rows.take(slice(first, first + size))
            correct += count_hits(module(x).reshape(len(y), -1), y)
            reset()
    return {"examples": float(len(rows)), "correct": float(correct)}
