"""SGD, Adam and AdamW with plain in-place arithmetic: the same numbers as torch.optim, without its 1.3 s and 75 MB of imports."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import sqrt
from typing import Final

import torch
from torch import Tensor

from fog_learning.core.torch_weights import Weights
from fog_learning.job.sections import Train

BETA1, BETA2, EPS = 0.9, 0.999, 1e-8
FEW_VALUES: Final = 1 << 16
"""Adam takes so many values in one call for each operation; more go tensor by tensor, which needs less memory and stays in the cache."""

State = dict[str, Tensor]
"""`momentum/NAME`, or `m/NAME` and `v/NAME`: same shape and dtype as the parameter. Empty before the first step."""

STEPS: Final = "#steps"
"""Steps taken, in a state that goes on from op to op."""


def state_of(opt: Weights | None, device: torch.device | str = "cpu") -> Weights:
    """A state that goes on: `opt`, writable and beside the parameters on `device`; None: a new one."""
    if opt is None:
        return Weights({STEPS: torch.zeros((), dtype=torch.int64)})
    return Weights({name: tensor.to(device) if tensor.dim() else tensor for name, tensor in opt.own().items()})


def update(parameters: Iterable[tuple[str, Tensor]], gradients: Iterable[Tensor | None], state: State, train: Train, lr: float, step: int) -> None:
    """One optimiser step, in place, on parameters and state. step: 1 for the first (Adam's bias correction).

    sgd: v = momentum v + g, w -= lr v (as torch.optim.SGD). adam: Kingma and Ba 2015 with the usual betas (as torch.optim.Adam).
    weight_decay is added to the gradient; adamw shrinks the weights by it instead (as torch.optim.AdamW). clip_norm applies first, to all the
    gradients given (as torch.nn.utils.clip_grad_norm_). A gradient that is None leaves its parameter alone.
    """
    given = [(name, parameter, gradient) for (name, parameter), gradient in zip(parameters, gradients, strict=True) if gradient is not None]
    if not given:
        return
    names, weights, slopes = zip(*given, strict=True)
    with torch.no_grad():
        if train.clip_norm:
            slopes = _clipped(slopes, train.clip_norm)
        if train.weight_decay and train.optimizer == "adamw":
            torch._foreach_mul_(weights, 1 - lr * train.weight_decay)
        elif train.weight_decay:
            slopes = torch._foreach_add(slopes, weights, alpha=train.weight_decay)
        if train.optimizer != "sgd":
            together = len(names) if sum(map(Tensor.numel, weights)) <= FEW_VALUES else 1
            for at in range(0, len(names), together):
                _adam(names[at : at + together], weights[at : at + together], slopes[at : at + together], state, lr, step)
        else:
            torch._foreach_add_(weights, _momenta(names, slopes, state, train.momentum) if train.momentum else slopes, alpha=-lr)


def _clipped(gradients: tuple[Tensor, ...], most: float) -> tuple[Tensor, ...]:
    """New tensors, because autograd may give the same memory for several parameters."""
    norm = torch.linalg.vector_norm(torch.stack(torch._foreach_norm(gradients)))
    return torch._foreach_mul(gradients, (most / (norm + 1e-6)).clamp(max=1.0))


def _momenta(names: Sequence[str], gradients: Sequence[Tensor], state: State, momentum: float) -> list[Tensor]:
    by_key = {f"momentum/{name}": gradient for name, gradient in zip(names, gradients, strict=True)}
    if known := [key for key in by_key if key in state]:
        velocities = [state[key] for key in known]
        torch._foreach_mul_(velocities, momentum)
        torch._foreach_add_(velocities, [by_key[key] for key in known])
    state.update({key: gradient.clone() for key, gradient in by_key.items() if key not in state})
    return [state[key] for key in by_key]


def _adam(names: Sequence[str], weights: Sequence[Tensor], gradients: Sequence[Tensor], state: State, lr: float, step: int) -> None:
    m: list[Tensor] = []
    v: list[Tensor] = []
    for name, parameter in zip(names, weights, strict=True):
        for moments, key in ((m, f"m/{name}"), (v, f"v/{name}")):
            moments.append(state[key] if key in state else state.setdefault(key, torch.zeros_like(parameter)))
    slopes = tuple(gradients)
    torch._foreach_lerp_(m, slopes, 1 - BETA1)
    torch._foreach_mul_(v, BETA2)
    torch._foreach_addcmul_(v, slopes, slopes, 1 - BETA2)
    sizes = torch._foreach_sqrt(v)
    torch._foreach_div_(sizes, sqrt(1 - BETA2**step))
    torch._foreach_add_(sizes, EPS)
    torch._foreach_addcdiv_(tuple(weights), m, sizes, -lr / (1 - BETA1**step))
