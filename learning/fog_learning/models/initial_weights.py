"""Draw the initial weights of a built-in model with numpy, without importing torch.

A block's weights depend only on the seed and the block's name, so a node that holds part of a split model draws the
same values as one that holds all of it.
"""

from __future__ import annotations

from collections.abc import Callable
from math import prod, sqrt
from typing import Any, Final

import numpy as np

from fog_learning.data.random_streams import stream
from fog_learning.models.layers import Conv, GroupNorm, Linear, Shape
from fog_learning.models.spec import ModelSpec

DRAW_CHUNK_VALUES: Final = 1 << 17
"""Values that are drawn at a time; the result does not depend on it."""


def initial_weights(spec: ModelSpec, seed: int = 0) -> dict[str, np.ndarray[Any, Any]]:
    """Return the initial float64 values of each parameter, by name. Each block draws from its own random stream."""
    weights: dict[str, np.ndarray[Any, Any]] = {}
    fill_initial_weights(spec, lambda name, shape: weights.setdefault(name, np.empty(shape)), seed=seed)
    return weights


def fill_initial_weights(
    spec: ModelSpec,
    get_buffer: Callable[[str, Shape], np.ndarray[Any, Any]],
    first: int = 0,
    last: int | None = None,
    seed: int = 0,
) -> None:
    """Write the initial weights of blocks `first` to `last - 1` directly into existing arrays.

    `get_buffer(name, shape)` must return the contiguous array that receives a parameter's values. If the range is left
    at its default, the early-exit classifiers (`spec.exits`) are filled too.
    """
    shape = spec.shape_before(first)
    for block in spec.span(first, last):
        rng = stream("weights", seed, block.name)
        for layer in block.layers:
            parameter_shapes = layer.parameters(shape)
            buffers = {
                kind: get_buffer(f"{block.name}.{layer.name}.{kind}", size).reshape(-1)
                for kind, size in parameter_shapes.items()
            }
            if isinstance(layer, Linear | Conv):
                fan_in = prod(parameter_shapes["weight"][1:])
                if layer.init == "he":
                    weight_bound, bias_bound = sqrt(6 / fan_in), 0.0
                else:
                    weight_bound = bias_bound = 1 / sqrt(fan_in)
                for values, bound in ((buffers["weight"], weight_bound), (buffers["bias"], bias_bound)):
                    for offset in range(0, len(values), DRAW_CHUNK_VALUES):
                        count = min(DRAW_CHUNK_VALUES, len(values) - offset)
                        values[offset : offset + DRAW_CHUNK_VALUES] = rng.uniform(-bound, bound, count)
            elif isinstance(layer, GroupNorm):
                buffers["weight"][:] = 1
                buffers["bias"][:] = 0
            shape = layer.output(shape)
    if (first, last) == (0, None):
        for head in spec.exits:
            fill_initial_weights(head.spec, get_buffer, seed=seed)
