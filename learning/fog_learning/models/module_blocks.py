"""Finds the blocks of a custom module, and makes the examples on which it is tried. Imports torch.

A block is a child with parameters, and blocks are ordered as `forward` first uses them. If a single child holds all
parameters, the blocks are that child's children.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import ParametrizationList

from fog_common.errors import ConfigError
from fog_learning.models.custom_checks import takes_integer_inputs
from fog_learning.models.forked_rng import forked_rng
from fog_learning.models.layers import Shape


def top_level_blocks(module: nn.Module) -> tuple[str, ...]:
    """Return the children with parameters, in the order of their definition. `forward` may not call them all."""
    prefix, parent = "", module
    while len(children := _weighted_children(parent)) == 1 and not list(parent.parameters(recurse=False)):
        ((name, only_child),) = children.items()
        if not _weighted_children(only_child):
            break
        prefix, parent = f"{prefix}{name}.", only_child
    return tuple(prefix + name for name in children)


def nested_blocks(module: nn.Module, named: Collection[str] = (), fine: bool = False) -> tuple[str, ...]:
    """Like `top_level_blocks`, but with its children in place of each child that holds a list of layers.

    The submodules in `named` become blocks, however deep they lie. With `fine`, an `nn.Sequential` counts as a
    list too.
    """

    def expand(name: str) -> Iterator[str]:
        block = module.get_submodule(name)
        holds_named = any(other.startswith(f"{name}.") for other in named)
        holds_list = isinstance(block, nn.ModuleDict) or any(map(_is_list_of_layers, block.modules()))
        holds_list |= fine and (isinstance(block, nn.Sequential) or any(map(_is_stack, block.modules())))
        children = _weighted_children(block)
        if children and (holds_named or (holds_list and (name not in named or _cannot_be_called(block)))):
            for child in children:
                yield from expand(f"{name}.{child}")
        else:
            yield name

    return tuple(name for top_level in top_level_blocks(module) for name in expand(top_level))


def block_names(module: nn.Module, input_shape: Shape) -> tuple[str, ...]:
    """Return the top-level blocks in order of use. Raise `ConfigError` if `forward` fails or uses one twice."""
    used_blocks: list[str] = []
    hooks = [
        module.get_submodule(name).register_forward_pre_hook(lambda *_, name=name: used_blocks.append(name))
        for name in top_level_blocks(module)
    ]
    try:
        with trial_run(input_shape):
            module(probe_examples(module, input_shape, 2))
    finally:
        for hook in hooks:
            hook.remove()
    if reused_block := next((name for name in used_blocks if used_blocks.count(name) > 1), None):
        raise ConfigError(
            f"the module cannot be cut: forward uses its block {reused_block} {used_blocks.count(reused_block)} times"
        )
    return tuple(used_blocks)


@contextmanager
def trial_run(input_shape: Shape) -> Iterator[None]:
    """Run a module without gradients and without advancing torch's generator. Its errors become `ConfigError`.

    oneDNN is off, because it copies the weights of each convolution and keeps code for each shape.
    """
    had_onednn, torch.backends.mkldnn.enabled = torch.backends.mkldnn.enabled, False
    try:
        with torch.no_grad(), forked_rng(0):
            yield
    except Exception as error:  # a user's module may raise any exception
        raise ConfigError(f"the module does not take examples of shape {tuple(input_shape)}: {error}") from None
    finally:
        torch.backends.mkldnn.enabled = had_onednn


def probe_examples(module: nn.Module, input_shape: Shape, size: int) -> Tensor:
    """Return a fixed random batch of shape (size, *input_shape).

    A module that may read token ids gets zeros and ones. As 0 often means padding, the first example has none, and no
    example begins with it.
    """
    generator = torch.Generator().manual_seed(size)
    values = torch.randn(size, *input_shape, dtype=torch.float64, generator=generator)
    if takes_integer_inputs(module) or any(isinstance(layer, nn.Embedding) for layer in module.modules()):
        values = values.gt(0)
        values[0] = values[..., 0] = True
    return values.to(parameter_dtype(module))


def parameter_dtype(module: nn.Module) -> torch.dtype:
    return next((parameter.dtype for parameter in module.parameters()), torch.float32)


def _weighted_children(module: nn.Module) -> dict[str, nn.Module]:
    return {name: child for name, child in module.named_children() if any(True for _ in child.parameters())}


def _is_list_of_layers(module: nn.Module) -> bool:
    return isinstance(module, nn.ModuleList) and not isinstance(module, ParametrizationList)


def _is_stack(module: nn.Module) -> bool:
    """Whether it is a sequence of blocks, and not just a block's own few layers."""
    children = _weighted_children(module).values()
    return isinstance(module, nn.Sequential) and len(children) > 1 and all(map(_weighted_children, children))


def _cannot_be_called(module: nn.Module) -> bool:
    return type(module).forward is nn.Module.forward
