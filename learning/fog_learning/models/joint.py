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
from fog_learning.models.build import build
from fog_learning.models.layers import Shape
from fog_learning.models.module_cuts import outline
from fog_learning.models.sources import JointSpec
from fog_learning.models.spec import ModelSpec

BySlot = Mapping[int, Tensor]
"""Slot -> (B, ...) of its source."""


class Branches(nn.ModuleDict):
    """slot -> the first blocks, on rows as the slot's source sees them."""

    def forward(self, rows: BySlot) -> BySlot:
        return {slot: self[str(slot)](x) for slot, x in rows.items()}


class Junction(nn.Module):
    """The junction layer of FPL (Malandrino and Chiasserini 2021): fully connected, from the features of all sources to the next block's input.

    widths: by slot, values of one row of features. shape: of the next block's input. The weight has one block of columns per source.
    """

    def __init__(self, widths: tuple[int, ...], shape: Shape, dtype: torch.dtype) -> None:
        super().__init__()
        self.shape = shape
        size = prod(shape)
        self.columns = nn.ParameterDict({str(slot): torch.zeros(size, width, dtype=dtype) for slot, width in enumerate(widths)})
        self.bias = nn.Parameter(torch.zeros(size, dtype=dtype))

    def forward(self, features: BySlot) -> Tensor:
        """(B, *shape)"""
        slots = [slot for slot in self.columns if int(slot) in features]
        side_by_side = torch.cat([features[int(slot)].flatten(1) for slot in slots], 1)
        return linear(side_by_side, torch.cat([self.columns[slot] for slot in slots], 1), self.bias).reshape(-1, *self.shape)


class Concatenation(nn.Module):
    """Features side by side, in the order of the slots: images along their channels, all others flat. shapes: by slot, of a row."""

    def __init__(self, shapes: tuple[Shape, ...]) -> None:
        super().__init__()
        self.shapes = shapes

    def forward(self, features: BySlot) -> Tensor:
        some = next(iter(features.values()))
        parts = [features[slot] if slot in features else some.new_zeros(len(some), *shape) for slot, shape in enumerate(self.shapes)]
        return torch.cat(parts, 1)


def outlined(spec: ModelSpec, module: nn.Module) -> ModelSpec:
    """The spec of a custom module with the names and shapes of its blocks. ConfigError if it has no order of blocks."""
    return replace(spec, told=outline(module, spec.input_shape))


def branch_module(spec: ModelSpec, seed: int = 0, dtype: torch.dtype = torch.float32, training: bool = True) -> nn.Module:
    """One of JointSpec.branches. training: as of `build`."""
    return build(spec, 0, len(spec.block_names), seed, dtype, training)


def joined(spec: JointSpec, count: int | None = None, seed: int = 0, dtype: torch.dtype = torch.float32, training: bool = True) -> nn.Module:
    """The join of the features, and the first `count` shared blocks (None: all). The columns of a junction layer are 0. training: as of `build`."""
    shared = spec.shared
    join = Junction(tuple(map(prod, spec.features)), shared.input_shape, dtype) if spec.junction else Concatenation(spec.features)
    if not shared.factory:
        return nn.Sequential(OrderedDict([("junction", join), *build(shared, 0, count, seed, dtype).named_children()]))
    module = build(spec.whole, spec.first, None if count is None else spec.first + count, seed, dtype, training)
    if shared.input_shape != spec.whole.shape_before(spec.first):
        _widen(module, spec, seed, dtype)
    return _preceded(module, "junction", join)


def network(spec: JointSpec, dtype: torch.dtype = torch.float32) -> nn.Module:
    """The whole model: slot -> rows (B, ...) as its source sees them -> (B, outputs). Its tensors are named as in the job's result.

    A custom module is cut in evaluation mode, and stays in it.
    """
    branches = Branches({str(slot): branch_module(each, dtype=dtype, training=False) for slot, each in enumerate(spec.branches)})
    shared = joined(spec, dtype=dtype, training=False)
    if spec.whole.factory:
        return _preceded(shared, "branches", branches)
    return nn.Sequential(OrderedDict([("branches", branches), *shared.named_children()]))


def _preceded(module: nn.Module, name: str, first: nn.Module) -> nn.Module:
    """A part of a custom module, in which `first` runs before all else. Its tensors keep their names, which a Sequential around both would change."""
    if hasattr(module, name):
        raise ConfigError(f"the module has a part named {name}, which a model over several sources needs for itself; rename it")
    module.add_module(name, first)
    module.register_forward_pre_hook(lambda part, inputs: (part.get_submodule(name)(*inputs),), prepend=True)
    return module


def _widen(module: nn.Module, spec: JointSpec, seed: int, dtype: torch.dtype) -> None:
    """Give the first layer of a custom module's shared part as many inputs as the concatenated features have, with new weights as torch draws them.

    ConfigError unless the part then takes these features.
    """
    block, narrow, wide = spec.whole.block_names[spec.first], spec.whole.shape_before(spec.first), spec.shared.input_shape
    name, weight = next(((name, each) for name, each in module.get_submodule(block).named_parameters(block) if each.dim() > 1), ("", None))
    try:
        if weight is None:
            raise ValueError("it has no matrix of weights")
        shape = (len(weight), weight.shape[1] * wide[0] // narrow[0], *weight.shape[2:])
        bound = 1 / sqrt(prod(shape[1:]))
        weight.data = torch.from_numpy(stream("weights", seed, name).uniform(-bound, bound, shape)).to(dtype)
        with torch.no_grad(), torch.random.fork_rng(devices=[]):
            module(torch.zeros(2, *wide, dtype=dtype))
    except Exception as error:  # a user's module may raise any exception
        raise ConfigError(
            f"block {block} of model {spec.whole.name} cannot be widened from {narrow} to the concatenated features {wide} ({error}); join the "
            "sources before a block that begins with a linear layer or a convolution and has no skip connection around it, or use a junction layer (fpl)"
        ) from None
