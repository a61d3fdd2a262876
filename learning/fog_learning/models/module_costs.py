"""Measures the size and the cost per example of a custom module, whole or block by block. Imports torch."""

from __future__ import annotations

from collections import Counter
from math import prod
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils._python_dispatch import TorchDispatchMode

from fog_learning.models.call_interception import as_if_compiling
from fog_learning.models.forked_rng import forked_rng
from fog_learning.models.layers import Shape
from fog_learning.models.module_blocks import parameter_dtype, probe_examples
from fog_learning.models.module_outline import ModuleOutline
from fog_learning.models.spec import BlockFacts

BATCH_SIZE = 2


class _FlopCounter(TorchDispatchMode):
    """Counts as torch's FlopCounterMode does, which would import the compiler and take 110 MB."""

    def __init__(self) -> None:
        from torch.utils.flop_counter import flop_registry  # with CUDA, it imports triton

        super().__init__()
        self.flops, self._formulas = 0, flop_registry

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if formula := self._formulas.get(func.overloadpacket):
            self.flops += int(formula(*args, **(kwargs or {}), out_val=result))
        return result


def outlined_blocks(outline: ModuleOutline) -> tuple[BlockFacts, ...]:
    """Return the names and shapes of the blocks, without their costs."""
    return tuple(
        BlockFacts(name, outline.shape_before(index), outline.shape_before(index + 1), 0, 0, 0, 0)
        for index, name in enumerate(outline.blocks)
    )


def measure_blocks(module: nn.Module, outline: ModuleOutline) -> tuple[BlockFacts, ...]:
    """Measure each block with the calls that follow it."""
    counter = _FlopCounter()
    flops_at_start = {outline.blocks[0]: 0}
    weight_addresses = {tensor.untyped_storage().data_ptr() for tensor in module.parameters()}
    kept_bytes, counted = Counter[str](), WeakSet[torch.UntypedStorage]()

    def count_and_drop(tensor: Tensor) -> None:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in weight_addresses and storage not in counted:
            counted.add(storage)
            kept_bytes[next(reversed(flops_at_start))] += storage.nbytes()

    def on_start(name: str) -> None:
        flops_at_start.setdefault(name, counter.flops)

    hooks = [
        module.get_submodule(name).register_forward_pre_hook(lambda *_, name=name: on_start(name))
        for name in outline.blocks
    ]
    buffers = {name: buffer.clone() for name, buffer in module.named_buffers()}
    was_training = module.training
    with (
        forked_rng(),
        saved_tensors_hooks(count_and_drop, lambda tensor: tensor),
        counter,
        as_if_compiling(),
    ):
        torch.func.functional_call(module.train(), buffers, probe_examples(module, outline.input_shape, BATCH_SIZE))
    module.train(was_training)
    for hook in hooks:
        hook.remove()
    flops = [*(flops_at_start[name] for name in outline.blocks), counter.flops]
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
    with torch.no_grad(), forked_rng(), _FlopCounter() as counter:
        shape = tuple(module(probe_examples(module, input_shape, BATCH_SIZE)).shape[1:])
    value_bytes = parameter_dtype(module).itemsize
    parameters = sum(parameter.numel() for parameter in module.parameters())
    return BlockFacts(
        "all",
        tuple(input_shape),
        shape,
        parameters,
        parameters * value_bytes,
        counter.flops // BATCH_SIZE,
        prod(shape) * value_bytes,
    )
