"""Add side heads for early exit to a built-in model (docs/methods/split-inference.md). Does not import torch.

A *side head* is a small classifier on the output of an inner block. At inference, an example on which it is confident
skips the rest.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil
from typing import Annotated, Any, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.serving.deployment import MAX_EXITS
from fog_learning.models.layers import Flatten, Layer, Linear, MaxPool
from fog_learning.models.spec import Block, ModelSpec, SideHead

MAX_POOLED_SIDE: Final = 7
"""A side head pools its input down to at most this many pixels per side."""
DEFAULT_EXIT_WEIGHT: Final = 1.0


class ExitKeys(Struct, frozen=True):
    exits: Annotated[tuple[str, ...], Meta(max_length=MAX_EXITS)] = ()
    """The blocks of a built-in model after which a side head is added for early exit. The last block cannot have one.
    `fogctl architectures show NAME` lists the blocks.
    """
    exit_weights: tuple[Annotated[float, Meta(gt=0, le=1000)], ...] = ()
    """The weight of each side head's loss, in the order of `exits`. The main head's loss has the weight 1, and so has
    each side head's if this is left out.
    """
    exit_holdout: Annotated[float, Meta(gt=0, le=0.5)] = 0.1
    """The fraction of the training examples that is held out from training, and used to choose the exits' confidence
    thresholds.
    """


EXIT_KEYS: Final = ExitKeys.__struct_fields__


def parse_exit_keys(model: Mapping[str, Any]) -> ExitKeys:
    """Parse the early-exit keys of a `model:` section. Raise `ConfigError` naming any invalid key."""
    present_keys = {key: model[key] for key in EXIT_KEYS if key in model}
    keys = config.convert(present_keys, ExitKeys, key="model") if present_keys else ExitKeys()
    ineffective_keys = present_keys.keys() - {"exits"}
    if not keys.exits and ineffective_keys:
        raise ConfigError(
            f"model.{min(ineffective_keys)}: the model has no side heads; set model.exits, or remove the key"
        )
    if len(set(keys.exits)) < len(keys.exits):
        raise ConfigError("model.exits: a block is listed twice")
    if len(keys.exit_weights) not in (0, len(keys.exits)):
        raise ConfigError(
            f"model.exit_weights: expected one number for each of the {len(keys.exits)} exits, "
            f"got {len(keys.exit_weights)}"
        )
    return keys


def with_exits(spec: ModelSpec, keys: ExitKeys) -> ModelSpec:
    """Return the spec with side heads added in block order. Raise `ConfigError` for an unknown or last block."""
    inner_blocks = spec.block_names[:-1]
    if unknown := [name for name in keys.exits if name not in inner_blocks]:
        raise ConfigError(
            f"model.exits: {unknown[0]!r} is not a block of model {spec.name} before its last; allowed: "
            f"{', '.join(inner_blocks) or 'none'}"
        )
    loss_weights = keys.exit_weights or [DEFAULT_EXIT_WEIGHT] * len(keys.exits)
    weight_by_block = dict(zip(keys.exits, loss_weights, strict=True))
    heads = []
    for block_facts in spec.facts():  # the name, shapes and costs of each block
        if block_facts.name not in weight_by_block:
            continue
        sides = block_facts.output_shape[1:]  # the spatial dimensions
        # Pool enough to bring the longest side down to MAX_POOLED_SIDE, but never by more than the shortest side.
        kernel = min(ceil(max(sides) / MAX_POOLED_SIDE), *sides) if sides else 1
        layers: tuple[Layer, ...] = (Flatten(), Linear("linear", spec.classes))
        if kernel > 1:
            layers = (MaxPool("pool", kernel), *layers)
        block = Block(f"exit_{block_facts.name}", layers)
        head_spec = ModelSpec(block.name, block_facts.output_shape, spec.classes, (block,))
        heads.append(SideHead(block_facts.name, head_spec, weight_by_block[block_facts.name]))
    return replace(spec, exits=tuple(heads))
