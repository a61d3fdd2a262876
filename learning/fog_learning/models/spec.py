"""Describe a model as a chain of named blocks (groups of layers), without importing torch.

The shapes, parameters, FLOPs and bytes of each block are known, so that a job can be planned and its model split
between any two blocks.
"""

from __future__ import annotations

from math import prod
from typing import Any

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.wire.files.modules import ShippedModule
from fog_learning.models.layers import BoxHead, Layer, Shape


class Block(Struct, frozen=True):
    """A run of layers that is never split. Its parameters are named `{block}.{layer}.weight`."""

    name: str
    layers: tuple[Layer, ...]


class BlockFacts(Struct, frozen=True):
    """Sizes and costs of one block, per example."""

    name: str
    input_shape: Shape
    output_shape: Shape
    parameters: int
    parameter_bytes: int
    flops: int
    """The forward FLOPs of one example, as counted in `layers.py`. A training step costs about three times as much."""
    activation_bytes: int
    """Bytes of the output for one example, which cross the wire if the model is cut behind this block."""
    frozen: int = 0
    """How many of the parameters of a custom module are frozen, and so are not sent between nodes."""
    kept_values: int = 0
    """How many values a custom module's block keeps for the backward pass, if that was measured."""
    mixing: str = ""
    borrowed: int = 0
    is_tied: bool = False
    has_mask: bool = False
    """For these four, see `BlockReport`."""


class SideHead(Struct, frozen=True):
    """An early-exit classifier on the output of an inner block, trained with the model."""

    after: str
    """Name of that block."""
    spec: ModelSpec
    """The head as a model of one block, which has the head's name."""
    weight: float
    """The weight of its loss. The main head's loss has weight 1."""


class ModelSpec(Struct, frozen=True):
    """The architecture of a model, as plain data.

    For a custom module, `factory` names the class or function that builds it, as "pkg.mod:Factory" or as the registry's
    "NAME:VERSION". Its `blocks` is empty, because only torch can find them.
    """

    name: str
    input_shape: Shape
    classes: int
    blocks: tuple[Block, ...] = ()
    factory: str = ""
    arguments: dict[str, Any] = {}
    """The keyword arguments of the factory."""
    told: tuple[BlockFacts, ...] = ()
    """The measured blocks of a custom module, as a worker has reported them. It is empty for a built-in model."""
    shipped: ShippedModule | str | None = None
    """The registry module that `factory` names. In a job that has not been submitted, this is only its name."""
    exits: tuple[SideHead, ...] = ()
    """The side heads, in block order. They are not in `blocks` or `facts`, but count in `parameters` and `flops`."""

    @property
    def block_names(self) -> tuple[str, ...]:
        return tuple(block.name for block in self.told) or tuple(block.name for block in self.blocks)

    def span(self, first: int = 0, last: int | None = None) -> tuple[Block, ...]:
        """Return blocks `first` to `last - 1`, or to the end if `last` is None.

        Raises:
            ConfigError: The range is empty or invalid, or the model is a custom module.
        """
        if self.factory:
            raise ConfigError(f"model {self.factory} is not built in: its blocks are not known here")
        end = len(self.blocks) if last is None else last
        if not 0 <= first < end <= len(self.blocks):
            raise ConfigError(
                f"model {self.name} has blocks 0..{len(self.blocks) - 1} ({', '.join(self.block_names)}), "
                f"not {first}..{end - 1}"
            )
        return self.blocks[first:end]

    def facts(self, bytes_per_value: int = 4) -> tuple[BlockFacts, ...]:
        """Return the sizes and costs of each block. Raise `ConfigError` naming a block whose input does not fit."""
        if self.told:
            return self.told
        shape = self.input_shape
        facts = []
        for block in self.blocks:
            block_input_shape = shape
            parameters = 0
            flops = 0
            for layer in block.layers:
                try:
                    layer_output_shape = layer.output(shape)
                except ConfigError as error:
                    raise ConfigError(
                        f"model {self.name}, block {block.name}: {error} (the data has shape {self.input_shape})"
                    ) from None
                parameters += sum(prod(size) for size in layer.parameters(shape).values())
                flops += layer.flops(shape)
                shape = layer_output_shape
            facts.append(
                BlockFacts(
                    block.name,
                    block_input_shape,
                    shape,
                    parameters,
                    parameters * bytes_per_value,
                    flops,
                    prod(shape) * bytes_per_value,
                )
            )
        return tuple(facts)

    def shape_before(self, first: int) -> Shape:
        """Return the input shape of block `first`, for one example."""
        return self.input_shape if first == 0 else self.facts()[first - 1].output_shape

    def parameter_shapes(self) -> dict[str, Shape]:
        """Map each `{block}.{layer}.{parameter}` to its shape, in order and including the side heads."""
        shape = self.input_shape
        shapes = {}
        for block in self.span():
            for layer in block.layers:
                for name, size in layer.parameters(shape).items():
                    shapes[f"{block.name}.{layer.name}.{name}"] = size
                shape = layer.output(shape)
        for head in self.exits:
            shapes |= head.spec.parameter_shapes()
        return shapes

    @property
    def parameters(self) -> int:
        return sum(facts.parameters for facts in self.facts()) + sum(head.spec.parameters for head in self.exits)

    @property
    def exchanged(self) -> int:
        """The number of parameters that nodes exchange, which excludes frozen ones."""
        return max(0, self.parameters - sum(facts.frozen for facts in self.told))

    @property
    def flops(self) -> int:
        """FLOPs of the forward pass of one example."""
        return sum(facts.flops for facts in self.facts()) + sum(head.spec.flops for head in self.exits)

    def check(self) -> None:
        """Raise `ConfigError` unless the block names are unique and the last block has one output per class."""
        if len(set(self.block_names)) != len(self.blocks):
            raise ConfigError(f"model {self.name}: two blocks have one name")
        output = self.facts()[-1].output_shape
        gives_boxes = any(isinstance(layer, BoxHead) for block in self.blocks for layer in block.layers)
        if output != (self.classes,) and not gives_boxes:
            raise ConfigError(f"model {self.name} gives {output} per example, the data has {self.classes} classes")
