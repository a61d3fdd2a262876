"""Pieces of every op that trains a segment of a cut model: what crosses a cut, and the parameters and optimiser step of one segment.

B rows, Z values at the cut (an example's shape there).
"""

from __future__ import annotations

from collections.abc import Collection
from math import isfinite
from typing import Final

import torch
from torch import Tensor, nn

from fog_common.errors import OpError
from fog_learning.backend.tensors import TensorBackend
from fog_learning.ops.optimise import STEPS, state_of, update
from fog_learning.ops.values import Weights

STEPS_OF: Final = {"float16": 1, "int8": 127}
"""The number that stands for the largest value of a row."""


def packed(name: str, values: Tensor, wire: str) -> dict[str, Tensor]:
    """values (B, Z) as they travel: `name`, and with float16 and int8 `name.scale` (B,): one scale per row, values = sent x scale.

    Without the scale a float16 holds nothing below 6e-8, and dl/dz of a mean over many rows is smaller.
    """
    values = values.detach()
    if wire not in STEPS_OF:
        return {name: values}
    scale = values.flatten(1).abs().amax(1).div(STEPS_OF[wire]).clamp_min(torch.finfo(torch.float32).tiny)
    scaled = values.div(_rowwise(scale, values))
    return {name: scaled.round().to(torch.int8) if wire == "int8" else scaled.half(), f"{name}.scale": scale.float()}


def unpacked(name: str, value: dict[str, Tensor], backend: TensorBackend, aligned: bool = True) -> Tensor:
    """The inverse of `packed`, in the job's dtype, on the device. aligned False: for a caller that copies it anyway."""
    tensor = value[name].to(backend.device, backend.dtype)
    scale = value.get(f"{name}.scale")
    if scale is None:
        return _aligned(tensor) if aligned else tensor
    return tensor * _rowwise(scale.to(backend.device, backend.dtype), tensor)


def _aligned(tensor: Tensor) -> Tensor:
    """Itself, or a copy that begins at a multiple of 64 bytes, where torch puts its own tensors: MKL sums in another order elsewhere.
    Received and restored tensors lie anywhere; with the copy, a task that moved goes on with the same losses."""
    return tensor if tensor.data_ptr() % 64 == 0 else tensor.clone()


def _rowwise(scale: Tensor, values: Tensor) -> Tensor:
    return scale.reshape(-1, *(1,) * (values.dim() - 1))


def leaves(backend: TensorBackend, module: nn.Module, weights: Weights, grad: bool = True, without: Collection[str] = ()) -> dict[str, Tensor]:
    """A module's trained parameters from weights, as leaves of a graph of their own, which other forward passes leave alone. without: names of
    parameters that the forward pass does not need."""
    leaves = {}
    for name, parameter in trained(backend, module).items():
        if name in without:
            continue
        if name not in weights or weights[name].shape != parameter.shape:
            found = tuple(weights[name].shape) if name in weights else "nothing"
            raise OpError(f"weights {name!r}: {found} came, the model needs {tuple(parameter.shape)}")
        leaves[name] = _aligned(weights[name].to(backend.device)).detach().requires_grad_(grad)
    return leaves


def trained(backend: TensorBackend, module: nn.Module) -> dict[str, Tensor]:
    return {name: parameter for name, parameter in module.named_parameters() if name not in backend.models.untrained}


def keep_untrained(backend: TensorBackend, module: nn.Module | None) -> None:
    """Put the first values into buffers and frozen parameters, which a file of weights may have brought."""
    names = backend.models.untrained
    for name, tensor in (*module.named_parameters(), *module.named_buffers()) if module is not None and names else ():
        if name in names:
            tensor.data.copy_(backend.models.first_weights()[name])


def stepped(backend: TensorBackend, weights: Weights, gradients: Weights, opt: Weights | None, counts: bool = True) -> tuple[Weights, Weights]:
    """(weights, optimiser state) after one step, in place. opt None: begins anew. counts False: the same step follows on other weights with this state."""
    weights, opt, train = weights.own(), state_of(opt), backend.job.train
    update(weights.items(), [gradients.get(name) for name in weights], opt, train, train.lr, int(opt[STEPS]) + 1)
    opt[STEPS] += int(counts)
    return weights, opt


def finite(loss: float, backend: TensorBackend) -> float:
    if not isfinite(loss):
        raise OpError(f"training diverged: the loss is {loss}; lower train.lr ({backend.job.train.lr:g})")
    return loss
