"""The local training of Per-FedAvg, which makes a model good after one further gradient step on a node's data.

It follows Fallah et al. 2020, Algorithm 1, with the two approximations of section 5.
"""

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
from fog_learning.training.local_loop import Gradients, make_gradient_fn, steps_of_round
from fog_learning.training.ops import train

OUTER_STREAM: Final = "outer"
HESSIAN_STREAM: Final = "curved"
"""The names of the random streams from which the batches D' and D'' of `train_meta` are drawn.

The strings only serve as seeds, so changing one changes the batches.
"""


def train_meta(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Train as `train` does, but with the meta-gradient g = ∇f(w - adapt_lr ∇f(w; D); D').

    Here f is the loss, w the weights, and D, D' and D'' are independently drawn batches. The loss is reported at the
    adapted weights. With `form: hessian_free`, a finite difference estimates the Hessian term, and the gradient is
    g - adapt_lr (∇f(w + delta g; D'') - ∇f(w - delta g; D'')) / (2 delta).
    """
    slot = backend.slot_of(task, params)
    steps = int(params["steps"])
    round_number = int(params["round"])
    adapt_lr = float(params["adapt_lr"])
    delta = float(params["delta"])
    module = backend.models.training_module()
    step_range = steps_of_round(backend, slot, round_number, steps)
    values_per_example = prod(backend.models.spec.input_shape)
    outer_batches = backend.batches.iter_batches(slot, step_range, values_per_example, stream_name=OUTER_STREAM)
    hessian_batches = backend.batches.iter_batches(slot, step_range, values_per_example, stream_name=HESSIAN_STREAM)
    base_gradient_fn = make_gradient_fn(backend, module, backend.rows.train(slot).y)
    step_counter = count(step_range.start)

    def gradient_at_offset(
        direction: Gradients, factor: float, x: Tensor, y: Tensor, *seed_parts: int | str
    ) -> tuple[Tensor, Gradients]:
        """Return the loss and gradients at w + factor * direction, and restore the weights w bit for bit.

        `seed_parts` seed the model's own random numbers, such as its dropout.
        """
        parameters = list(backend.models.tensors(module).trainable.values())
        with torch.no_grad():
            original_parameters = [parameter.clone() for parameter in parameters]
            _add_scaled(parameters, direction, factor)
        backend.models.seed_module_rng(*seed_parts)
        result = base_gradient_fn(x, y)
        with torch.no_grad():
            torch._foreach_copy_(parameters, original_parameters)
        return result

    def meta_gradient(x: Tensor, y: Tensor) -> tuple[Tensor, Gradients]:
        step = next(step_counter)
        # A gradient function returns (loss, gradients). The inner gradients give the direction in which to adapt.
        loss, gradients = gradient_at_offset(
            base_gradient_fn(x, y)[1], -adapt_lr, *next(outer_batches), OUTER_STREAM, slot, step
        )
        if params["form"] == "hessian_free":
            # Both gradients use the same dropout. Each gets a copy of the batch, because a module may write to it.
            x, y = next(hessian_batches)
            gradients_plus, gradients_minus = (
                gradient_at_offset(gradients, offset, x.clone(), y, HESSIAN_STREAM, slot, step)[1]
                for offset in (delta, -delta)
            )
            with torch.no_grad():
                _add_scaled(gradients_plus, gradients_minus, -1.0)
                _add_scaled(gradients, gradients_plus, -adapt_lr / (2 * delta))
        return loss, gradients

    return train(backend, task, inputs, params, meta_gradient)


def _add_scaled(tensors: Sequence[Tensor | None], others: Gradients, factor: float) -> None:
    """Add `factor` times `others` to `tensors` in place. A parameter that a pass did not use has no gradient."""
    for tensor, other in zip(tensors, others, strict=True):
        if tensor is not None and other is not None:
            tensor.add_(other, alpha=factor)
