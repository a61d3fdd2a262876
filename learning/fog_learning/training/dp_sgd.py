"""The gradients of DP-SGD (Abadi et al. 2016): Poisson batches, each row's gradient clipped, Gaussian noise on their sum.

Opacus finds the norms of the rows' gradients, by ghost clipping. The noise is ours, because the secure mode of Opacus needs `torchcsprng`.
This module also runs in the environment of a user's Learner.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from typing import Any, Final
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.dropout import _DropoutNd

from fog_common.errors import ConfigError
from fog_learning.privacy.noise import Array, Mechanism, SecretStream
from fog_learning.training.seeding import seed_all

RowLosses = Callable[[Array], Tensor]
"""Numbers of rows -> the loss of each, from one forward pass of the module."""
COMPARED: Final = 3
"""Rows on which the norms of Opacus are compared with plain autograd."""

_suits_opacus: Final[WeakKeyDictionary[nn.Module, bool]] = WeakKeyDictionary()


def require_opacus() -> None:
    if find_spec("opacus") is None:
        raise ConfigError("privacy.dp needs Opacus on each node with data: pip install 'foglearn[privacy]'")


def refuse_batch_norm(module: nn.Module) -> None:
    """Raise ConfigError if a module in training mode has layers that mix the rows of a batch, or keep statistics of them."""
    for name, layer in module.named_modules():
        if layer.training and (isinstance(layer, _BatchNorm) or getattr(layer, "track_running_stats", False)):
            raise ConfigError(
                f"privacy.dp: layer {name} is a {type(layer).__name__}, whose statistics of the rows would get no noise; use GroupNorm or LayerNorm"
            )


def noisy_gradients(module: nn.Module, losses: RowLosses, rows: int, mechanism: Mechanism) -> Iterator[list[Tensor]]:
    """Yield the gradients of the module's trainable parameters for each step. The caller changes the weights in between."""
    refuse_batch_norm(module)
    parameters, stream = [each for each in module.parameters() if each.requires_grad], SecretStream(bytes.fromhex(mechanism.key))
    buffers = {name: buffer.clone() for name, buffer in module.named_buffers() if name in module.state_dict()}
    for _ in range(mechanism.steps):
        seed_all(int(stream.uniform(1)[0] * 2**32))  # with a public seed, one more row would shift the dropout and augmentation of the others
        gradients = _clipped_sum(module, parameters, losses, np.flatnonzero(stream.uniform(rows) < mechanism.rate), mechanism.clip)
        for name, before in buffers.items():
            if not torch.equal(before, module.get_buffer(name)):
                raise ConfigError(f"privacy.dp: training changes the buffer {name}, which would get no noise; make it constant")
        for index, total in enumerate(gradients):
            noise = torch.from_numpy(stream.normal(total.numel())).reshape(total.shape).to(total.device)
            gradients[index] = noise.mul_(mechanism.sigma * mechanism.clip).add_(total).div_(mechanism.rate * rows or 1.0).to(total.dtype)
        yield gradients


def _clipped_sum(module: nn.Module, parameters: list[Tensor], losses: RowLosses, batch: Array, clip: float) -> list[Tensor]:
    if len(batch) >= COMPARED and module not in _suits_opacus:
        _suits_opacus[module] = _norms_agree(module, parameters, losses, batch[:COMPARED])
    if len(batch) and _suits_opacus.get(module):
        with suppress(_NoNorms), _row_norms(module, parameters, losses, batch) as (each, norms):
            total = _gradients((each * (clip / norms.clamp(min=clip))).sum(), parameters)
            if norms.isfinite().all() and _norm(total).isfinite():
                return total
    total = [torch.zeros_like(each) for each in parameters]
    for row in batch[:, None]:
        gradients = _gradients(losses(row).sum(), parameters)
        if (norm := _norm(gradients)).isfinite():  # a NaN in the result would give its row away
            torch._foreach_add_(total, gradients, alpha=clip / max(clip, float(norm)))
    return total


class _NoNorms(Exception):
    """Opacus does not support the module."""


@contextmanager
def _row_norms(module: nn.Module, parameters: list[Any], losses: RowLosses, batch: Array) -> Iterator[tuple[Tensor, Tensor]]:
    """Give the rows' losses, whose graph serves a second backward pass, and the norms of their gradients."""
    from opacus.grad_sample import GradSampleModuleFastGradientClipping

    hooks = None
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch remarks on the hook of the first layer, whose input has no gradient
        try:
            try:
                hooks = GradSampleModuleFastGradientClipping(module, loss_reduction="sum", strict=False)
                (each := losses(batch)).sum().backward(retain_graph=True)
                hooks.disable_hooks()
                norms = hooks.get_norm_sample().reshape(len(batch))
            except Exception as error:
                raise _NoNorms from error
            yield each, norms
        finally:
            if hooks is not None:
                hooks.remove_hooks()
            for parameter in parameters:
                parameter.grad = parameter._norm_sample = None
            for layer in module.modules():
                vars(layer).pop("max_batch_len", None)


def _norms_agree(module: nn.Module, parameters: list[Tensor], losses: RowLosses, batch: Array) -> bool:
    """Opacus fails on some modules, and is silently wrong on others: those that mix rows, or use a weight outside its layer. They go row by row."""
    dropouts = [layer.eval() for layer in module.modules() if isinstance(layer, _DropoutNd) and layer.training]
    try:
        expected = torch.stack([_norm(_gradients(losses(row).sum(), parameters)) for row in batch[:, None]])
        with _row_norms(module, parameters, losses, batch) as (_, norms):
            return bool(expected.any() and torch.allclose(norms, expected, rtol=1e-3, atol=1e-6))
    except _NoNorms:
        return False
    finally:
        for layer in dropouts:
            layer.train()


def _gradients(loss: Tensor, parameters: list[Tensor]) -> list[Tensor]:
    return list(torch.autograd.grad(loss, parameters, materialize_grads=True))


def _norm(gradients: list[Tensor]) -> Tensor:
    return torch.stack([each.norm() for each in gradients]).norm()
