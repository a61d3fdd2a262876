"""Measures the size and the cost per example of a custom module, whole or block by block. Imports torch."""

from __future__ import annotations

from collections import Counter
from math import prod

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from fog_learning.models.call_interception import as_if_compiling
from fog_learning.models.layers import Shape
from fog_learning.models.module_blocks import parameter_dtype, probe_examples
from fog_learning.models.module_outline import ModuleOutline
from fog_learning.models.spec import BlockFacts

BATCH_SIZE = 2


def outlined_blocks(outline: ModuleOutline) -> tuple[BlockFacts, ...]:
    """Return the names and shapes of the blocks, without their costs."""
    return tuple(
        BlockFacts(name, outline.shape_before(index), outline.shape_before(index + 1), 0, 0, 0, 0)
        for index, name in enumerate(outline.blocks)
    )


def measure_blocks(module: nn.Module, outline: ModuleOutline) -> tuple[BlockFacts, ...]:
    """Measure each block with the calls that follow it."""
    from torch.utils.flop_counter import FlopCounterMode

    counter = FlopCounterMode(display=False)
    flops_at_start = {outline.blocks[0]: 0}
    weight_addresses = {tensor.untyped_storage().data_ptr() for tensor in module.parameters()}
    kept: dict[int, tuple[str, int]] = {}

    def keep(tensor: Tensor) -> Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in weight_addresses:
            kept.setdefault(storage.data_ptr(), (next(reversed(flops_at_start)), storage.nbytes()))
        return tensor.detach()

    def on_start(name: str) -> None:
        flops_at_start.setdefault(name, counter.get_total_flops())

    hooks = [
        module.get_submodule(name).register_forward_pre_hook(lambda *_, name=name: on_start(name))
        for name in outline.blocks
    ]
    buffers = {name: buffer.clone() for name, buffer in module.named_buffers()}
    was_training = module.training
    with (
        torch.random.fork_rng(devices=[]),
        saved_tensors_hooks(keep, lambda tensor: tensor),
        counter,
        as_if_compiling(),
    ):
        torch.func.functional_call(module.train(), buffers, probe_examples(module, outline.input_shape, BATCH_SIZE))
    module.train(was_training)
    for hook in hooks:
        hook.remove()
    kept_bytes = Counter[str]()
    for name, size_bytes in kept.values():
        kept_bytes[name] += size_bytes
    flops = [*(flops_at_start[name] for name in outline.blocks), counter.get_total_flops()]
    value_bytes = parameter_dtype(module).itemsize
    unassigned = dict(module.named_parameters())
    blocks = []
    for index, block in enumerate(outlined_blocks(outline)):
        weights = [unassigned.pop(name) for name in outline.tensor_names(index, index + 1) & unassigned.keys()]
        parameters = sum(weight.numel() for weight in weights)
        blocks.append(
            BlockFacts(
                block.name,
                block.input_shape,
                block.output_shape,
                parameters,
                parameters * value_bytes,
                (flops[index + 1] - flops[index]) // BATCH_SIZE,
                prod(block.output_shape) * value_bytes,
                frozen=sum(weight.numel() for weight in weights if not weight.requires_grad),
                kept_values=kept_bytes[block.name] // (BATCH_SIZE * value_bytes),
            )
        )
    return tuple(blocks)


def measure_as_one_block(module: nn.Module, input_shape: Shape) -> BlockFacts:
    """Measure the entire module as a single block."""
    from torch.utils.flop_counter import FlopCounterMode

    with torch.no_grad(), torch.random.fork_rng(devices=[]), FlopCounterMode(display=False) as counter:
        shape = tuple(module(probe_examples(module, input_shape, BATCH_SIZE)).shape[1:])
    value_bytes = parameter_dtype(module).itemsize
    parameters = sum(parameter.numel() for parameter in module.parameters())
    return BlockFacts(
        "all",
        tuple(input_shape),
        shape,
        parameters,
        parameters * value_bytes,
        int(counter.get_total_flops()) // BATCH_SIZE,
        prod(shape) * value_bytes,
    )
