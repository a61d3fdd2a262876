"""SGD, Adam and AdamW for the built-in training loop, in plain in-place arithmetic.

The results equal those of torch.optim, whose imports would cost 1.3 s and 75 MB.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import sqrt
from typing import Final

import torch
from torch import Tensor

from fog_learning.core.torch_weights import Weights
from fog_learning.job.sections import Train

BETA1, BETA2, EPS = 0.9, 0.999, 1e-8
MAX_FUSED_VALUES: Final = 1 << 16
"""Up to this many values, Adam updates all tensors together. Larger models are updated one tensor at a time, which
needs less memory and stays in the cache.
"""

OptimizerState = dict[str, Tensor]
"""Holds `momentum/NAME`, or `m/NAME` and `v/NAME`, in each parameter's shape and dtype. It starts empty."""

STEP_COUNT_KEY: Final = "#steps"
"""The key of the step count in an optimiser state that is carried from one training call to the next."""


def prepare_optimizer_state(saved_state: Weights | None, device: torch.device | str = "cpu") -> Weights:
    """Return a writable form of `saved_state` on `device`, or a fresh state if it is None.

    `own()` copies the tensors if they are read-only. Scalars, such as the step count, stay on the CPU.
    """
    if saved_state is None:
        return Weights({STEP_COUNT_KEY: torch.zeros((), dtype=torch.int64)})
    return Weights({name: tensor.to(device) if tensor.dim() else tensor for name, tensor in saved_state.own().items()})


def optimizer_step(
    parameters: Iterable[tuple[str, Tensor]],
    gradients: Iterable[Tensor | None],
    state: OptimizerState,
    train: Train,
    lr: float,
    step: int,
) -> None:
    """Take one optimiser step, updating the parameters and the state in place.

    SGD computes v = momentum * v + g and w -= lr * v, like torch.optim.SGD. Adam follows Kingma and Ba (2015) with the
    default betas, like torch.optim.Adam. `step` counts from 1, for Adam's bias correction.

    `train.clip_norm` is applied first, over all gradients, like torch.nn.utils.clip_grad_norm_. `train.weight_decay` is
    added to the gradient, except that AdamW shrinks the weights instead. A parameter whose gradient is None is left
    unchanged.
    """
    with_gradient = [
        (name, parameter, gradient)
        for (name, parameter), gradient in zip(parameters, gradients, strict=True)
        if gradient is not None
    ]
    if not with_gradient:
        return
    names, weights, grads = zip(*with_gradient, strict=True)
    with torch.no_grad():
        if train.clip_norm:
            grads = _clip_gradients(grads, train.clip_norm)
        if train.weight_decay and train.optimizer == "adamw":
            torch._foreach_mul_(weights, 1 - lr * train.weight_decay)
        elif train.weight_decay:
            grads = torch._foreach_add(grads, weights, alpha=train.weight_decay)
        if train.optimizer != "sgd":
            group_size = len(names) if sum(map(Tensor.numel, weights)) <= MAX_FUSED_VALUES else 1
            for start in range(0, len(names), group_size):
                group = slice(start, start + group_size)
                _adam_step(names[group], weights[group], grads[group], state, lr, step)
        else:
            directions = _update_momentum(names, grads, state, train.momentum) if train.momentum else grads
            torch._foreach_add_(weights, directions, alpha=-lr)


def _clip_gradients(gradients: tuple[Tensor, ...], max_norm: float) -> tuple[Tensor, ...]:
    """Return clipped copies, because autograd may return the same memory for several parameters."""
    norm = torch.linalg.vector_norm(torch.stack(torch._foreach_norm(gradients)))
    return torch._foreach_mul(gradients, (max_norm / (norm + 1e-6)).clamp(max=1.0))


def _update_momentum(
    names: Sequence[str], gradients: Sequence[Tensor], state: OptimizerState, momentum: float
) -> list[Tensor]:
    by_key = {f"momentum/{name}": gradient for name, gradient in zip(names, gradients, strict=True)}
    if existing_keys := [key for key in by_key if key in state]:
        velocities = [state[key] for key in existing_keys]
        torch._foreach_mul_(velocities, momentum)
        torch._foreach_add_(velocities, [by_key[key] for key in existing_keys])
    state.update({key: gradient.clone() for key, gradient in by_key.items() if key not in state})
    return [state[key] for key in by_key]


def _adam_step(
    names: Sequence[str],
    weights: Sequence[Tensor],
    gradients: Sequence[Tensor],
    state: OptimizerState,
    lr: float,
    step: int,
) -> None:
    m: list[Tensor] = []
    v: list[Tensor] = []
    for name, parameter in zip(names, weights, strict=True):
        for moments, key in ((m, f"m/{name}"), (v, f"v/{name}")):
            if key not in state:
                state[key] = torch.zeros_like(parameter)
            moments.append(state[key])
    grads = tuple(gradients)
    torch._foreach_lerp_(m, grads, 1 - BETA1)
    torch._foreach_mul_(v, BETA2)
    torch._foreach_addcmul_(v, grads, grads, 1 - BETA2)
    denominators = torch._foreach_sqrt(v)
    torch._foreach_div_(denominators, sqrt(1 - BETA2**step))
    torch._foreach_add_(denominators, EPS)
    torch._foreach_addcdiv_(tuple(weights), m, denominators, -lr / (1 - BETA1**step))
