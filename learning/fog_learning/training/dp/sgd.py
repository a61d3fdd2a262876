"""The gradients of differentially private SGD (DP-SGD; Abadi et al. 2016), for training a torch module on a node.

Each step draws a batch of rows by Poisson sampling, clips each row's gradient, and adds Gaussian noise to the sum. Each
row goes through the module alone, unless Opacus's ghost clipping (`row_norms`) can get all their gradient norms from
one pass. We draw the noise ourselves, because the secure mode of Opacus needs `torchcsprng`.

This file is also imported by the user's own Python interpreter, which may lack foglearn's dependencies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib.util import find_spec

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from fog_common.disclosure import public
from fog_common.errors import ConfigError
from fog_learning.array_type import Array
from fog_learning.privacy.noise import DpSgdMechanism, SecretStream
from fog_learning.training.dp.row_isolation import isolate_rows
from fog_learning.training.dp.row_norms import GhostClippingUnavailable, row_norms, supports_ghost_clipping
from fog_learning.training.seeding import seed_from_secret

RowLosses = Callable[[Array], Tensor]
"""Takes row indices, and returns the loss of each row from one forward pass of the module."""


def require_opacus() -> None:
    if find_spec("opacus") is None:
        # `public` marks a text that reveals nothing of the data, so that it may leave the node.
        raise ConfigError(public("privacy.dp needs Opacus on each node with data: pip install 'foglearn[privacy]'"))


def refuse_batch_norm(module: nn.Module) -> None:
    """Raise ConfigError if a layer in training mode mixes the rows of a batch, or keeps statistics of them."""
    for name, layer in module.named_modules():
        if layer.training and (isinstance(layer, _BatchNorm) or getattr(layer, "track_running_stats", False)):
            raise ConfigError(
                f"privacy.dp: layer {name} is a {type(layer).__name__}, "
                "whose statistics of the rows would get no noise; use GroupNorm or LayerNorm"
            )


def noisy_gradients(
    module: nn.Module,
    compute_losses: RowLosses,
    row_count: int,
    mechanism: DpSgdMechanism,
    *,
    separable: bool = False,
    loss: object = None,
) -> Iterator[list[Tensor]]:
    """Yield the gradients of the module's trainable parameters for each step.

    The caller updates the weights between two steps.

    Args:
        compute_losses: Computes the per-row losses of a batch.
        row_count: The number of training rows on this node.
        mechanism: The number of `steps`, the sampling `rate`, the clipping norm `clip`, the noise multiplier `sigma`,
            and the secret `key` from which all randomness is derived.
        separable: True if `compute_losses` calls the module once, and otherwise neither mixes rows nor uses the
            module's parameters. Only then can a batch be processed in one pass.
        loss: The user's loss object. Like the module, it is checked for state that it keeps from row to row.

    Raises:
        ConfigError: The forward pass changes the module.
    """
    refuse_batch_norm(module)
    parameters = [tensor for tensor in module.parameters() if tensor.requires_grad]
    stream = SecretStream(bytes.fromhex(mechanism.key))
    in_one_pass = separable and supports_ghost_clipping(module)
    needs_state_check = True
    noise_std = mechanism.sigma * mechanism.clip
    expected_batch_size = mechanism.rate * row_count  # 0 on a node without rows
    for _ in range(mechanism.steps):
        # With a fixed, known seed, one more row would shift the dropout and augmentation of the others.
        seed_from_secret(stream.uniform(1).tobytes())
        batch = np.flatnonzero(stream.uniform(row_count) < mechanism.rate)
        totals = (
            _sum_in_one_pass(module, parameters, compute_losses, batch, mechanism.clip)
            if in_one_pass and len(batch)
            else None
        )
        if totals is None:
            with isolate_rows(module, loss) as restore_state:
                totals = _sum_row_by_row(parameters, compute_losses, batch, mechanism.clip, restore_state)
                if needs_state_check and len(batch) > 1:
                    _refuse_stateful_forward(compute_losses, batch[:1], batch[1:2], restore_state)
                    needs_state_check = False
        for index, (total, parameter) in enumerate(zip(totals, parameters, strict=True)):
            noise = torch.from_numpy(stream.normal(total.numel())).reshape(total.shape).to(total.device)
            totals[index] = noise.mul_(noise_std).add_(total).div_(expected_batch_size or 1.0).to(parameter.dtype)
        yield totals


def _sum_in_one_pass(
    module: nn.Module, parameters: list[Tensor], compute_losses: RowLosses, batch: Array, clip: float
) -> list[Tensor] | None:
    """Return the sum of the clipped gradients; None if the batch must go row by row."""
    with suppress(GhostClippingUnavailable), row_norms(module, lambda: compute_losses(batch)) as (row_losses, norms):
        totals = _gradients((row_losses * (clip / norms.clamp(min=clip))).sum(), parameters)
        if norms.isfinite().all() and _norm(totals).isfinite():
            return totals
    return None


def _sum_row_by_row(
    parameters: list[Tensor], compute_losses: RowLosses, batch: Array, clip: float, restore_state: Callable[[], object]
) -> list[Tensor]:
    totals = [_to_full_precision(torch.zeros_like(parameter)) for parameter in parameters]
    # Each `row` is a batch of one index.
    for row in batch[:, None]:
        gradients = _gradients(compute_losses(row).sum(), parameters)
        restore_state()
        norm = _norm(gradients)
        if norm.isfinite():  # a NaN in the result would reveal that this row was used
            torch._foreach_add_(totals, gradients, alpha=clip / max(clip, float(norm)))
    return totals


def _refuse_stateful_forward(
    compute_losses: RowLosses, first_row: Array, second_row: Array, restore_state: Callable[[], str | None]
) -> None:
    """Raise ConfigError if the code relies on attributes that are restored after each row.

    Such code would leak nothing, but it would train incorrectly.
    """

    def second_loss() -> Tensor:
        seed_from_secret(b"")  # the same dropout each time; these losses are only compared
        return compute_losses(second_row).detach()

    compute_losses(first_row)
    if restore_state() is None:
        return
    compute_losses(first_row)
    after_first = second_loss()
    changed_name = restore_state()
    if not torch.allclose(after_first, second_loss(), rtol=1e-4, equal_nan=True):
        raise ConfigError(
            f"privacy.dp: the loss of a row depends on what earlier rows have left in {changed_name}, such as a "
            "counter or a running mean, and that would get no noise; set it before training, and keep it constant"
        )


def _gradients(loss: Tensor, parameters: list[Tensor]) -> list[Tensor]:
    return [
        _to_full_precision(gradient.to_dense())
        for gradient in torch.autograd.grad(loss, parameters, materialize_grads=True)
    ]


def _to_full_precision(tensor: Tensor) -> Tensor:
    """Widen 16-bit floats, whose rounding would change a sum by more than one row does."""
    return tensor.float() if tensor.dtype in (torch.float16, torch.bfloat16) else tensor


def _norm(gradients: list[Tensor]) -> Tensor:
    return torch.stack([gradient.norm() for gradient in gradients]).norm()
