"""Build the torch modules of a joint model, for vertical learning over several data sources.

The features of an absent source count as zeros.

`sources.py` works out the shapes without torch.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Mapping
from math import prod, sqrt

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.nn.functional import linear

from fog_common.errors import ConfigError
from fog_learning.data.random_streams import stream
from fog_learning.models.build import build_deferred, build_module, keep_segment
from fog_learning.models.forked_rng import forked_rng
from fog_learning.models.layers import Shape
from fog_learning.models.module_costs import outlined_blocks
from fog_learning.models.module_outline import outline_module
from fog_learning.models.sources import JointSpec
from fog_learning.models.spec import ModelSpec

TensorsBySlot = Mapping[int, Tensor]
"""Maps each source's slot to its batch, of shape (B, ...)."""


class Branches(nn.ModuleDict):
    """The first blocks of each source, keyed by slot. Each runs on the batch of examples as its source sees it."""

    def forward(self, rows: TensorsBySlot) -> TensorsBySlot:
        return {slot: self[str(slot)](x) for slot, x in rows.items()}


class Junction(nn.Module):
    """The junction layer of Flexible Parallel Learning (FPL; Malandrino and Chiasserini 2021).

    It is a fully connected layer from the features of all sources to the next block's input, which has `shape`.
    `widths` gives the number of features of each slot. The weight matrix has one group of columns per source.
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
        """Return the joined features, with shape (B, *shape)."""
        slots = [slot for slot in self.columns if int(slot) in features]
        concatenated = torch.cat([features[int(slot)].flatten(1) for slot in slots], 1)
        weight = torch.cat([self.columns[slot] for slot in slots], 1)
        return linear(concatenated, weight, self.bias).reshape(-1, *self.shape)


class Concatenation(nn.Module):
    """Concatenates the sources' features in slot order, along the channel axis for images.

    `shapes` gives the shape of one example's features for each slot.
    """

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


def with_block_outline(spec: ModelSpec, blocks: Collection[str]) -> ModelSpec:
    """Return a custom module's spec with the names and shapes of those of `blocks` that it uses, in the field `told`."""
    module, _ = build_deferred(spec, 0, torch.float32)
    return replace(spec, told=outlined_blocks(outline_module(module, spec.input_shape, blocks)))


def build_branch_module(spec: JointSpec, slot: int, seed: int = 0, dtype: torch.dtype = torch.float32) -> nn.Module:
    branch = spec.branches[slot]
    return _build_blocks(branch, spec.full_model.block_names, 0, len(branch.block_names), seed, dtype)


def build_later_segment(spec: JointSpec, first: int, last: int | None, seed: int, dtype: torch.dtype) -> nn.Module:
    return _build_blocks(spec.full_model, spec.full_model.block_names, first, last, seed, dtype)


def build_shared_module(
    spec: JointSpec, count: int | None = None, seed: int = 0, dtype: torch.dtype = torch.float32
) -> nn.Module:
    """Build the layer that joins the features, followed by the first `count` shared blocks (all if None).

    The weights of a junction layer start at 0.
    """
    shared = spec.shared
    join: nn.Module
    if spec.junction:
        join = Junction(tuple(map(prod, spec.feature_shapes)), shared.input_shape, dtype)
    else:
        join = Concatenation(spec.feature_shapes)
    if not shared.factory:
        blocks = build_module(shared, 0, count, seed, dtype).named_children()
        return nn.Sequential(OrderedDict([("junction", join), *blocks]))
    last = None if count is None else spec.first_shared_block + count
    module = build_later_segment(spec, spec.first_shared_block, last, seed, dtype)
    if shared.input_shape != spec.full_model.shape_before(spec.first_shared_block):
        _widen_first_layer(module, spec, seed, dtype)
    return _prepend_module(module, "junction", join)


def build_joint_network(spec: JointSpec, dtype: torch.dtype = torch.float32) -> nn.Module:
    """Build the full model, which maps each slot's batch to one output of shape (B, outputs).

    Its tensors are named as in the job's result. A custom module comes in evaluation mode.
    """
    branches = Branches({str(slot): build_branch_module(spec, slot, dtype=dtype) for slot in range(len(spec.branches))})
    shared = build_shared_module(spec, dtype=dtype)
    if spec.full_model.factory:
        return _prepend_module(shared, "branches", branches).eval()
    return nn.Sequential(OrderedDict([("branches", branches), *shared.named_children()]))


def _build_blocks(
    spec: ModelSpec, blocks: Collection[str], first: int, last: int | None, seed: int, dtype: torch.dtype
) -> nn.Module:
    if not spec.factory:
        return build_module(spec, first, last, seed, dtype)
    module, deferred = build_deferred(spec, seed, dtype)
    _store_constants(module)
    return keep_segment(module, deferred, outline_module(module, spec.input_shape, blocks), first, last)


def _store_constants(module: nn.Module) -> None:
    """Put tensors that are plain attributes or non-persistent buffers into the `state_dict`, as a joint result has them."""
    for layer in module.modules():
        for name, tensor in (*vars(layer).items(), *layer.named_buffers(recurse=False)):
            if isinstance(tensor, Tensor) and not tensor.requires_grad:
                delattr(layer, name)
                layer.register_buffer(name, tensor)


def match_stored_constants(module: nn.Module, weights: Mapping[str, Tensor]) -> None:
    """Let a joint network take a result of version 0.3, which held exactly the constants that `forward` used."""
    for name, buffer in list(module.named_buffers()):
        if name not in weights:
            owner, _, attribute = name.rpartition(".")
            module.get_submodule(owner).register_buffer(attribute, buffer, persistent=False)
    for name, tensor in weights.items():
        owner, _, attribute = name.rpartition(".")
        if attribute.startswith(("lifted_tensor", "_tensor_constant")):  # one that `forward` itself creates
            module.get_submodule(owner).register_buffer(attribute, tensor.clone())


def _prepend_module(module: nn.Module, name: str, prefix_module: nn.Module) -> nn.Module:
    """Make `prefix_module` run before `module`. A hook is used, since a `Sequential` would rename the tensors."""
    if hasattr(module, name):
        raise ConfigError(
            f"the module has a part named {name}, which a model over several sources needs for itself; rename it"
        )
    module.add_module(name, prefix_module)
    module.register_forward_pre_hook(lambda part, inputs: (part.get_submodule(name)(*inputs),), prepend=True)
    return module


def _widen_first_layer(module: nn.Module, spec: JointSpec, seed: int, dtype: torch.dtype) -> None:
    """Widen the first shared layer of a custom module to take the concatenated features.

    Its weights are redrawn from torch's default distribution. Raise `ConfigError` if the module still rejects the
    features.
    """
    block = spec.full_model.block_names[spec.first_shared_block]
    original_shape = spec.full_model.shape_before(spec.first_shared_block)
    widened_shape = spec.shared.input_shape
    parameters = module.get_submodule(block).named_parameters(block)
    name, weight = next(((name, tensor) for name, tensor in parameters if tensor.dim() > 1), ("", None))
    try:
        if weight is None:
            raise ValueError("it has no matrix of weights")
        shape = (len(weight), weight.shape[1] * widened_shape[0] // original_shape[0], *weight.shape[2:])
        bound = 1 / sqrt(prod(shape[1:]))
        # `stream` returns a random generator that is seeded by its arguments.
        weight.data = torch.from_numpy(stream("weights", seed, name).uniform(-bound, bound, shape)).to(dtype)
        # Check that the module accepts the wider input, without advancing torch's random generator.
        with torch.no_grad(), forked_rng():
            module.eval()(torch.zeros(2, *widened_shape, dtype=dtype))
    except Exception as error:  # a user's module may raise any exception
        raise ConfigError(
            f"block {block} of model {spec.full_model.name} cannot be widened from {original_shape} to the "
            f"concatenated features {widened_shape} ({error}); join the sources before a block that begins with a "
            "linear layer or a convolution and has no skip connection around it, or use a junction layer (fpl)"
        ) from None
