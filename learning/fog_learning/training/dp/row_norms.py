"""The fast path of differentially private SGD: the gradient norm of each row from one pass over the batch.

It uses the ghost clipping of the library Opacus, which computes these norms without storing a gradient for each row.
Opacus is silently wrong for a module that mixes or reorders rows, or uses a weight twice, and a test on a few rows
cannot rule that out. It is therefore used only for a chain of layers that are known to do neither.

This file is also imported by the user's own Python interpreter, which may lack foglearn's dependencies.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.modules import module as torch_module

_ELEMENTWISE: Final = (
    *(nn.Identity, nn.Dropout, nn.ReLU, nn.ReLU6, nn.LeakyReLU, nn.ELU, nn.SELU, nn.GELU, nn.SiLU, nn.Mish),
    *(nn.Hardswish, nn.Softplus, nn.Sigmoid, nn.Tanh),
)
_POOLS: Final = (nn.MaxPool1d, nn.MaxPool2d, nn.AvgPool1d, nn.AvgPool2d, nn.AdaptiveAvgPool1d, nn.AdaptiveAvgPool2d)


def _is_supported_convolution(layer: Any, x: Tensor) -> bool:
    """Whether Opacus computes this convolution's norms correctly.

    Without a batch dimension, torch treats the rows as channels. Opacus pads with zeros, and assumes contiguous input.
    """
    return (
        x.dim() == layer.weight.dim()
        and layer.padding_mode == "zeros"
        and isinstance(layer.padding, tuple)
        and x.is_contiguous()
    )


KNOWN_LAYERS: Final[dict[type[nn.Module], Callable[[Any, Tensor], bool]]] = {
    **dict.fromkeys(_ELEMENTWISE, lambda layer, x: not getattr(layer, "inplace", False)),
    **dict.fromkeys(_POOLS, lambda layer, x: x.dim() > 2),
    **dict.fromkeys((nn.Softmax, nn.LogSoftmax), lambda layer, x: layer.dim is not None and layer.dim % x.dim() > 0),
    **dict.fromkeys((nn.Conv1d, nn.Conv2d), _is_supported_convolution),
    nn.Sequential: lambda layer, x: True,
    nn.Flatten: lambda layer, x: layer.start_dim % x.dim() > 0,
    nn.Unflatten: lambda layer, x: layer.dim % x.dim() > 0,
    # Over a sequence, the terms of the ghost norm can cancel below the precision of float32.
    nn.Linear: lambda layer, x: x.dim() == 2,
    nn.GroupNorm: lambda layer, x: True,
    nn.LayerNorm: lambda layer, x: x.dim() > len(layer.normalized_shape),
    nn.Embedding: lambda layer, x: (
        layer.padding_idx is None and layer.max_norm is None and not (layer.scale_grad_by_freq or layer.sparse)
    ),
}
"""For each supported layer type, a check that on a given input it keeps the rows separate and in order, and that Opacus
computes its norms correctly. `dim % x.dim() > 0` rules out the batch dimension, also if `dim` is negative. Subclasses
are not supported.
"""


class GhostClippingUnavailable(Exception):
    """The batch must be clipped row by row."""


def supports_ghost_clipping(module: nn.Module) -> bool:
    """Whether the module is an `nn.Sequential` of known layers, without hooks or shared weights, in full precision."""
    hooks = ("forward_hooks", "forward_pre_hooks", "backward_hooks", "backward_pre_hooks")
    if any(getattr(torch_module, f"_global_{kind}") for kind in hooks):
        return False
    for layer in module.modules():
        if (
            type(layer) not in KNOWN_LAYERS
            or not layer.training
            or "forward" in vars(layer)
            or any(getattr(layer, f"_{kind}") for kind in hooks)
        ):
            return False
    parameters = [parameter for _, parameter in module.named_parameters(remove_duplicate=False)]
    storage_addresses = {parameter.untyped_storage().data_ptr() for parameter in parameters}
    if len(storage_addresses) < len(parameters):  # some weights are tied
        return False
    return all(
        parameter.dtype in (torch.float32, torch.float64) and not parameter._backward_hooks for parameter in parameters
    )


@contextmanager
def row_norms(module: nn.Module, compute_losses: Callable[[], Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the loss and the gradient norm of each row. The losses' graph is kept for a second backward pass.

    Raises:
        GhostClippingUnavailable: The fast path does not work for this batch.
    """
    from opacus.grad_sample import GradSampleModuleFastGradientClipping

    with warnings.catch_warnings(), ExitStack() as cleanup:
        warnings.simplefilter("ignore")  # torch remarks on the hook of the first layer, whose input has no gradient
        cleanup.callback(_clear_opacus_state, module)
        try:
            for layer in module.modules():
                cleanup.enter_context(layer.register_forward_pre_hook(_check_input))
            opacus = GradSampleModuleFastGradientClipping(module, loss_reduction="sum", strict=False)
            cleanup.callback(opacus.remove_hooks)
            row_losses = compute_losses()
            row_losses.sum().backward(retain_graph=True)
            opacus.disable_hooks()
            norms = opacus.get_norm_sample().reshape(row_losses.shape)
        except Exception as error:
            raise GhostClippingUnavailable from error
        yield row_losses, norms


def _check_input(layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
    if not KNOWN_LAYERS[type(layer)](layer, *inputs):
        raise GhostClippingUnavailable


def _clear_opacus_state(module: nn.Module) -> None:
    for parameter in module.parameters():
        parameter.grad = None
        for name in ("_norm_sample", "grad_sample", "_current_grad_sample"):
            vars(parameter).pop(name, None)
    for layer in module.modules():
        for name in ("max_batch_len", "activations"):
            vars(layer).pop(name, None)
