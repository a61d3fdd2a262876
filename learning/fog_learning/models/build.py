"""Builds torch modules from model specs, which describe a model without importing torch.

A built-in model is a sequence of *blocks* (named groups of layers), and a node may build only some of them if the model
is split across nodes. Its initial weights depend only on the seed and the block's name, so the parts of a split model
start with the same weights as the full model.
"""

from __future__ import annotations

import inspect
from collections import OrderedDict
from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor, nn

from fog_common.compat.backports import assert_never
from fog_common.errors import ConfigError
from fog_learning.models.custom_checks import prepare_custom_module
from fog_learning.models.deferred_init import DeferredInit
from fog_learning.models.forked_rng import forked_rng
from fog_learning.models.initial_weights import fill_initial_weights
from fog_learning.models.layers import (
    BoxHead,
    Conv,
    Flatten,
    GroupNorm,
    Layer,
    Linear,
    MaxPool,
    NearestCentre,
    Relu,
    Shape,
    Spectral,
)
from fog_learning.models.module_outline import ModuleOutline
from fog_learning.models.module_segment import Segment
from fog_learning.models.pretrained.specs import is_full_pretrained_network
from fog_learning.models.small_trials import share_large_weights
from fog_learning.models.spec import ModelSpec
from fog_learning.models.spectral import spectral_features
from fog_learning.models.user_code import import_factory


class BranchedNetwork(nn.Module):
    """A model with side heads (extra classifiers) for early exit. `forward` returns the output of the main head.

    `parts` maps names to the blocks of the model and of its side heads.
    """

    def __init__(self, spec: ModelSpec, parts: Mapping[str, nn.Module]) -> None:
        super().__init__()
        self._blocks = spec.block_names
        self._heads = {head.after: head for head in spec.exits}
        for name, part in parts.items():
            self.add_module(name, part)

    def forward(self, value: Tensor) -> Tensor:
        for name in self._blocks:
            value = self.get_submodule(name)(value)
        return value

    def weighted_outputs(self, value: Tensor) -> Iterator[tuple[float, Tensor]]:
        """Yield the loss weight and the (B, classes) scores of each side head, and finally those of the main head."""
        for name in self._blocks:
            value = self.get_submodule(name)(value)
            if (head := self._heads.get(name)) is not None:
                yield head.weight, self.get_submodule(head.spec.name)(value)
        yield 1.0, value


class _SpectralFeatures(nn.Module):
    """Computes the features with numpy, so no gradient passes through it."""

    def forward(self, x: Tensor) -> Tensor:
        return torch.from_numpy(spectral_features(x.detach().cpu().numpy())).to(x)


class _NearestCentre(nn.Module):
    def __init__(self, centres: int, features: int, dtype: torch.dtype) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(centres, features, dtype=dtype))

    def forward(self, x: Tensor) -> Tensor:
        points = x.reshape(len(x), x.shape[1], -1).transpose(1, 2)
        return torch.cdist(points, self.weight).amin(2).square() / x.shape[1]


def build_module(
    spec: ModelSpec,
    first: int = 0,
    last: int | None = None,
    seed: int = 0,
    dtype: torch.dtype = torch.float32,
) -> nn.Module:
    """Build a range of a model's blocks on the CPU, with their initial weights.

    Parameters are named `{block}.{layer}.weight` for any range. torch's global random generator is left untouched.
    A range of a custom module comes from `keep_segment`.

    Args:
        first: The index of the first block.
        last: The index after the last block, or None to build to the end.

    Raises:
        ConfigError: The range is invalid, or a custom module cannot be imported or built.
        Refused: The module's code was sent by the coordinator, and this process does not trust it.
    """
    if spec.factory and (first, last) == (0, None):
        return _tested(_build_whole(spec, seed, dtype, nullcontext()), spec)
    if dtype == torch.bfloat16:  # the initial weights are written through numpy, which lacks bfloat16
        return build_module(spec, first, last, seed, torch.float64).to(dtype)
    shape = spec.shape_before(first)
    blocks = OrderedDict[str, nn.Module]()
    # The layers draw random weights that are overwritten below. Building on the meta device would avoid that, but it
    # imports sympy, which costs 1.5 s and 35 MB.
    with forked_rng():
        for block in spec.span(first, last):
            layers = OrderedDict[str, nn.Module]()
            for layer in block.layers:
                layers[layer.name] = _build_layer(layer, shape, dtype)
                shape = layer.output(shape)
            blocks[block.name] = nn.Sequential(layers)
    module = nn.Sequential(blocks)
    if spec.exits and (first, last) == (0, None):
        side_heads = {
            head.spec.name: build_module(head.spec, dtype=dtype).get_submodule(head.spec.name) for head in spec.exits
        }
        module = BranchedNetwork(spec, blocks | side_heads)
    # Each numpy array shares its parameter's memory, so the initial weights are written in place.
    fill_initial_weights(spec, lambda name, _: module.get_parameter(name).detach().numpy(), first, last, seed)
    return module


def build_deferred(spec: ModelSpec, seed: int, dtype: torch.dtype) -> tuple[nn.Module, DeferredInit]:
    """Build a custom module whose large weights read as zeros and take no memory, until they are materialised."""
    deferred = DeferredInit()
    return _build_whole(spec, seed, dtype, deferred), deferred


def build_stand_in(spec: ModelSpec, seed: int, dtype: torch.dtype) -> nn.Module:
    """Build a custom module for trials, in which large weights of one shape share their values and their memory."""
    module, deferred = build_deferred(spec, seed, dtype)
    share_large_weights(module)
    deferred.materialise()
    return _tested(module, spec)


def keep_segment(
    module: nn.Module, deferred: DeferredInit, outline: ModuleOutline, first: int, last: int | None
) -> nn.Module:
    """Keep the blocks `first` to `last - 1` of what `build_deferred` gave, and give them their initial weights."""
    count = len(outline.blocks)
    end = count if last is None else last
    if not 0 <= first < end <= count:
        raise ConfigError(f"the module has blocks 0..{count - 1} ({', '.join(outline.blocks)}), not {first}..{end - 1}")
    segment = Segment(module, outline, first, end)
    for parameter in set(module.parameters()) - set(segment.parameters()):
        parameter.data = parameter.new_zeros(()).expand(parameter.shape)  # `forward` may still ask for its shape
    deferred.materialise()
    return segment


def _build_whole(spec: ModelSpec, seed: int, dtype: torch.dtype, mode: AbstractContextManager[object]) -> nn.Module:
    if is_full_pretrained_network(spec):  # its weights lie in a mapped file
        return _build_pretrained(spec, seed).to(dtype)
    module = _build_custom(spec, seed, mode)
    with mode:
        return module.to(dtype)


def _build_layer(layer: Layer, shape: Shape, dtype: torch.dtype) -> nn.Module:
    match layer:
        case Linear():
            return nn.Linear(shape[0], layer.features, dtype=dtype)
        case Conv():
            conv_class = nn.Conv1d if len(shape) == 2 else nn.Conv2d
            return conv_class(shape[0], layer.channels, layer.kernel, layer.stride, layer.padding, dtype=dtype)
        case GroupNorm():
            return nn.GroupNorm(layer.groups, shape[0], dtype=dtype)
        case MaxPool():
            pool_class = nn.MaxPool1d if len(shape) == 2 else nn.MaxPool2d
            return pool_class(layer.kernel)
        case Relu():
            return nn.ReLU()
        case Flatten():
            return nn.Flatten()
        case Spectral():
            return _SpectralFeatures()
        case NearestCentre():
            return _NearestCentre(layer.centres, shape[0], dtype)
        case BoxHead():
            raise ConfigError("the model detector is trained with numpy, and has no torch module")
        case _:
            assert_never(layer)


def _tested(module: nn.Module, spec: ModelSpec) -> nn.Module:
    if is_full_pretrained_network(spec):
        from fog_learning.models.pretrained.network import Backbone, check_backbone

        assert isinstance(module.backbone, Backbone)
        check_backbone(module.backbone, spec.arguments["section"])
    return module


def _build_pretrained(spec: ModelSpec, seed: int) -> nn.Module:
    from fog_learning.models.pretrained.network import PretrainedNetwork

    with forked_rng(seed):
        return PretrainedNetwork(**spec.arguments, classes=spec.classes)


def _build_custom(spec: ModelSpec, seed: int, mode: AbstractContextManager[object]) -> nn.Module:
    """Call the factory with `spec.arguments`, and with `input_shape` and `classes` if it takes them."""
    factory = import_factory(spec)
    taken = inspect.signature(factory).parameters
    offered = {"input_shape": spec.input_shape, "classes": spec.classes}

    def call(names: Collection[str]) -> object:
        torch.manual_seed(seed)
        with mode:
            return factory(**{name: value for name, value in offered.items() if name in names} | spec.arguments)

    with forked_rng():
        try:
            try:
                module = call(offered if any(each.kind is each.VAR_KEYWORD for each in taken.values()) else taken)
            except TypeError as error:
                if not any(f"unexpected keyword argument '{name}'" in str(error) for name in offered):
                    raise
                module = call(taken)  # it has passed its **kwargs on to something that does not take them
        except (TypeError, AttributeError) as error:
            raise ConfigError(
                f"model {spec.factory} cannot be made from model.arguments: {error}; correct those, or if it needs an "
                "object such as a config, name a function of your module that takes plain values and returns the model"
            ) from None
        except Exception as error:  # a user's module may raise any exception
            raise ConfigError(f"model {spec.factory} cannot be made: {type(error).__name__}: {error}") from None
        if not isinstance(module, nn.Module):
            raise ConfigError(f"model {spec.factory} gave a {type(module).__name__}, not a torch.nn.Module")
        try:
            prepare_custom_module(module, spec.input_shape)
        except ConfigError as error:
            raise ConfigError(f"model {spec.factory} {error}") from None
    return module
