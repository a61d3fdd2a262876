"""Finds the tensors of a user's `nn.Module` that training never changes, so that nodes need not send them.

Imports torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import torch
from torch import Tensor, nn

from fog_learning.models.forked_rng import forked_rng
from fog_learning.models.layers import Shape
from fog_learning.models.module_blocks import probe_examples


def frozen_names(module: nn.Module, input_shape: Shape, initial_weights: Mapping[str, Tensor]) -> frozenset[str]:
    """Find the frozen parameters and buffers that forward passes in training mode leave unchanged.

    A buffer counts as frozen only inside a submodule whose parameters are all frozen. Any other buffer might change
    later in training, as a moving average does. If one buffer of a layer changes, as BatchNorm's counter does, none of
    that layer's buffers counts as frozen.

    Args:
        module: A module on the CPU, whose weights are overwritten.
        input_shape: The shape of one example.
        initial_weights: The module's initial `state_dict`.

    Returns:
        Keys of the module's `state_dict`. A tied tensor appears under each of its names.
    """
    trainable = trainable_names(module)
    with torch.no_grad():
        for name, tensor in module.state_dict().items():
            tensor.copy_(initial_weights[name])
        for parameter in module.parameters():
            if parameter.requires_grad:
                parameter.add_(0.5)  # reveals tensors that follow the trained ones, such as a moving average
    with forked_rng(0):
        examples = probe_examples(module, input_shape, 2)  # a batch of two random inputs
        for batch in (torch.zeros_like(examples), examples):
            # The module may refuse made-up values. A separate check runs it on real examples before the job starts.
            with suppress(Exception):
                module.train()(batch)
    state = module.state_dict()
    buffers = {name for name, _ in module.named_buffers(remove_duplicate=False)}
    changed = {
        name
        for name in initial_weights
        if name not in state or not is_bitwise_equal(state[name], initial_weights[name])
    }
    changed_layers = {name.rpartition(".")[0] for name in changed & buffers}
    frozen_prefixes = tuple(
        f"{name}." for name, submodule in module.named_modules(remove_duplicate=False) if _is_frozen(submodule)
    )
    mutable_buffers = {
        name for name in buffers if name.rpartition(".")[0] in changed_layers or not name.startswith(frozen_prefixes)
    }
    trainable_now = trainable_names(module)  # a forward pass may have unfrozen parameters
    return frozenset(initial_weights.keys() - trainable - trainable_now - changed - mutable_buffers)


def _is_frozen(submodule: nn.Module) -> bool:
    return {parameter.requires_grad for parameter in submodule.parameters()} == {False}


def trainable_names(module: nn.Module) -> set[str]:
    """Return all names of the parameters that get gradients."""
    return {name for name, parameter in module.named_parameters(remove_duplicate=False) if parameter.requires_grad}


def is_bitwise_equal(one: Tensor, other: Tensor) -> bool:
    """Whether two CPU tensors are equal. Unlike `torch.equal`, this treats identical NaNs as equal."""
    return torch.equal(one, other) or (one.shape == other.shape and one.numpy().tobytes() == other.numpy().tobytes())
