"""The op that trains a model to be good after one more step (Fallah et al. 2020, Algorithm 1; its two approximations are in section 5)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from math import prod
from typing import Any, Final

import torch
from torch import Tensor

from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.local_loop import Gradients, slope_of, steps_of
from fog_learning.training.ops import train

OUTER: Final = "outer"
CURVED: Final = "curved"
"""Lanes of the batches D' and D''."""


def train_meta(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """As `train`, with g = ∇f(w - adapt_lr ∇f(w; D); D') as the gradient, and the loss at that place. D, D' and D'' are drawn independently.

    form: hessian_free takes g - adapt_lr (∇f(w + delta g; D'') - ∇f(w - delta g; D'')) / (2 delta).
    """
    slot, steps, number = backend.slot_of(task, numbers), int(numbers["steps"]), int(numbers["round"])
    alpha, delta, module = float(numbers["adapt_lr"]), float(numbers["delta"]), backend.models.training()
    span, values = steps_of(backend, slot, number, steps), prod(backend.models.spec.input_shape)
    outer, curved = (backend.batches.over(slot, span, values, lane=lane) for lane in (OUTER, CURVED))
    plain, counter = slope_of(backend, module, backend.rows.train(slot).y), count(span.start)

    def moved(way: Gradients, factor: float, x: Tensor, y: Tensor, *draws: int | str) -> tuple[Tensor, Gradients]:
        """Loss and gradients at w + factor way; the module has w again afterwards, bit for bit."""
        parameters = list(backend.models.tensors(module).trained.values())
        with torch.no_grad():
            before = [parameter.clone() for parameter in parameters]
            _add(parameters, way, factor)
        backend.models.seed_draws(*draws)
        result = plain(x, y)
        with torch.no_grad():
            torch._foreach_copy_(parameters, before)
        return result

    def slope(x: Tensor, y: Tensor) -> tuple[Tensor, Gradients]:
        step = next(counter)
        loss, gradients = moved(plain(x, y)[1], -alpha, *next(outer), OUTER, slot, step)
        if numbers["form"] == "hessian_free":
            x, y = next(curved)  # both sides have the same dropout, and each its copy, to which a module may write
            ahead, behind = (moved(gradients, side, x.clone(), y, CURVED, slot, step)[1] for side in (delta, -delta))
            with torch.no_grad():
                _add(ahead, behind, -1.0)
                _add(gradients, ahead, -alpha / (2 * delta))
        return loss, gradients

    return train(backend, task, inputs, numbers, slope)


def _add(tensors: Sequence[Tensor | None], others: Gradients, factor: float) -> None:
    """In place. A parameter that a pass has not used has no gradient."""
    for tensor, other in zip(tensors, others, strict=True):
        if tensor is not None and other is not None:
            tensor.add_(other, alpha=factor)
