"""First weights of the models of the zoo: a function of (seed, block name). Imports no torch."""

from __future__ import annotations

from math import prod, sqrt
from typing import Any

import numpy as np

from fog_learning.data.streams import stream
from fog_learning.models.layers import Conv, GroupNorm, Linear, Shape
from fog_learning.models.spec import Block, ModelSpec


def first_weights(spec: ModelSpec, first: int = 0, last: int | None = None, seed: int = 0) -> dict[str, np.ndarray[Any, Any]]:
    """Parameter name -> float64 values, drawn block by block from stream("weights", seed, block name)."""
    shape, weights = spec.shape_before(first), {}
    for block in spec.span(first, last):
        for name, values in _block_weights(block, shape, seed).items():
            weights[name] = values
        for layer in block.layers:
            shape = layer.output(shape)
    for head in spec.exits if (first, last) == (0, None) else ():
        weights |= first_weights(head.spec, seed=seed)
    return weights


def _block_weights(block: Block, shape: Shape, seed: int) -> dict[str, np.ndarray[Any, Any]]:
    random, weights = stream("weights", seed, block.name), {}
    for layer in block.layers:
        sizes = layer.parameters(shape)
        prefix = f"{block.name}.{layer.name}"
        match layer:
            case Linear(init=init) | Conv(init=init):
                fan_in = prod(sizes["weight"][1:])
                bound, bias_bound = (sqrt(6 / fan_in), 0.0) if init == "he" else (1 / sqrt(fan_in), 1 / sqrt(fan_in))
                weights[f"{prefix}.weight"] = random.uniform(-bound, bound, sizes["weight"])
                weights[f"{prefix}.bias"] = random.uniform(-bias_bound, bias_bound, sizes["bias"])
            case GroupNorm():
                weights[f"{prefix}.weight"] = np.ones(sizes["weight"])
                weights[f"{prefix}.bias"] = np.zeros(sizes["bias"])
            case _:
                pass
        shape = layer.output(shape)
    return weights
