"""Torch modules of one model over several sources. The features of a source that is absent count as zeros."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from math import prod, sqrt

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.nn.functional import linear

from fog_common.errors import ConfigError
from fog_learning.data.random_streams import stream
from fog_learning.models.build import build_module
from fog_learning.models.layers import Shape
from fog_learning.models.module_cuts import outline_blocks
from fog_learning.models.sources import JointSpec
from fog_learning.models.spec import ModelSpec

TensorsBySlot = Mapping[int, Tensor]
"""Slot -> (B, ...) of its source."""


class Branches(nn.ModuleDict):
    """slot -> the first blocks, on rows as the slot's source sees them."""

    def forward(self, rows: TensorsBySlot) -> TensorsBySlot:
        return {slot: self[str(slot)](x) for slot, x in rows.items()}


class Junction(nn.Module):
    """The junction layer of FPL (Malandrino and Chiasserini 2021): fully connected, from the features of all sources to the next block's input.

    widths: by slot, values of one row of features. shape: of the next block's input. The weight has one block of columns per source.
    """

    def __init__(self, widths: tuple[int, ...], shape: Shape, dtype: torch.dtype) -> None:
        super().__init__()
        self.shape = shape
        size = prod(shape)
        self.columns = nn.ParameterDict(
            {str(slot): torch.zeros(size, width, dtype=dtype) for slot, width in enumerate(widths)}
        )
        self.bias = nn.Parameter(torch.zeros(size, dtype=dtype))

    def forward(self, features: TensorsBySlot) -> Tensor:
        """(B, *shape)"""
        slots = [slot for slot in self.columns if int(slot) in features]
        concatenated = torch.cat([features[int(slot)].flatten(1) for slot in slots], 1)
        return linear(concatenated, torch.cat([self.columns[slot] for slot in slots], 1), self.bias).reshape(
            -1, *self.shape
        )


class Concatenation(nn.Module):
    """Features side by side, in the order of the slots: images along their channels, all others flat. shapes: by slot, of a row."""

    def __init__(self, shapes: tuple[Shape, ...]) -> None:
        super().__init__()
        self.shapes = shapes

    def forward(self, features: TensorsBySlot) -> Tensor:
        sample = next(iter(features.values()))
        parts = [
            features[slot] if slot in features else sample.new_zeros(len(sample), *shape)
            for slot, shape in enumerate(self.shapes)
        ]
        return torch.cat(parts, 1)


def with_block_outline(spec: ModelSpec, module: nn.Module) -> ModelSpec:
    """The spec of a custom module with the names and shapes of its blocks. ConfigError if it has no order of blocks."""
    return replace(spec, told=outline_blocks(module, spec.input_shape))


def build_branch_module(
    spec: ModelSpec, seed: int = 0, dtype: torch.dtype = torch.float32, training: bool = True
) -> nn.Module:
    """One of JointSpec.branches. training: as of `build_module`."""
    return build_module(spec, 0, len(spec.block_names), seed, dtype, training)


def build_shared_module(
    spec: JointSpec, count: int | None = None, seed: int = 0, dtype: torch.dtype = torch.float32, training: bool = True
) -> nn.Module:
    """The join of the features, and the first `count` shared blocks (None: all). The columns of a junction layer are 0. training: as of `build_module`."""
    shared = spec.shared
    join = (
        Junction(tuple(map(prod, spec.feature_shapes)), shared.input_shape, dtype)
        if spec.junction
        else Concatenation(spec.feature_shapes)
    )
    if not shared.factory:
        return nn.Sequential(
            OrderedDict([("junction", join), *build_module(shared, 0, count, seed, dtype).named_children()])
        )
    module = build_module(
        spec.full_model,
        spec.first_shared_block,
        None if count is None else spec.first_shared_block + count,
        seed,
        dtype,
        training,
    )
    if shared.input_shape != spec.full_model.shape_before(spec.first_shared_block):
        _widen_first_layer(module, spec, seed, dtype)
    return _prepend_module(module, "junction", join)


def build_joint_network(spec: JointSpec, dtype: torch.dtype = torch.float32) -> nn.Module:
    """The whole model: slot -> rows (B, ...) as its source sees them -> (B, outputs). Its tensors are named as in the job's result.

    A custom module is cut in evaluation mode, and stays in it.
    """
    branches = Branches(
        {str(slot): build_branch_module(each, dtype=dtype, training=False) for slot, each in enumerate(spec.branches)}
    )
    shared = build_shared_module(spec, dtype=dtype, training=False)
    if spec.full_model.factory:
        return _prepend_module(shared, "branches", branches)
    return nn.Sequential(OrderedDict([("branches", branches), *shared.named_children()]))


def _prepend_module(module: nn.Module, name: str, prefix_module: nn.Module) -> nn.Module:
    """A part of a custom module, in which `first` runs before all else. Its tensors keep their names, which a Sequential around both would change."""
    if hasattr(module, name):
        raise ConfigError(
            f"the module has a part named {name}, which a model over several sources needs for itself; rename it"
        )
    module.add_module(name, prefix_module)
    module.register_forward_pre_hook(lambda part, inputs: (part.get_submodule(name)(*inputs),), prepend=True)
    return module


def _widen_first_layer(module: nn.Module, spec: JointSpec, seed: int, dtype: torch.dtype) -> None:
    """Give the first layer of a custom module's shared part as many inputs as the concatenated features have, with new weights as torch draws them.

    ConfigError unless the part then takes these features.
    """
    block, original_shape, widened_shape = (
        spec.full_model.block_names[spec.first_shared_block],
        spec.full_model.shape_before(spec.first_shared_block),
        spec.shared.input_shape,
    )
    name, weight = next(
        ((name, each) for name, each in module.get_submodule(block).named_parameters(block) if each.dim() > 1),
        ("", None),
    )
    try:
        if weight is None:
            raise ValueError("it has no matrix of weights")
        shape = (len(weight), weight.shape[1] * widened_shape[0] // original_shape[0], *weight.shape[2:])
        bound = 1 / sqrt(prod(shape[1:]))
        weight.data = torch.from_numpy(stream("weights", seed, name).uniform(-bound, bound, shape)).to(dtype)
        with torch.no_grad(), torch.random.fork_rng(devices=[]):
            module(torch.zeros(2, *widened_shape, dtype=dtype))
    except Exception as error:  # a user's module may raise any exception
        raise ConfigError(
            f"block {block} of model {spec.full_model.name} cannot be widened from {original_shape} to the concatenated features {widened_shape} ({error}); join the "
            "sources before a block that begins with a linear layer or a convolution and has no skip connection around it, or use a junction layer (fpl)"
        ) from None
