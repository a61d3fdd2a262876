"""First weights of the models of the zoo: a function of (seed, block name). Imports no torch."""

from __future__ import annotations

from collections.abc import Callable
from math import prod, sqrt
from typing import Any, Final

import numpy as np

from fog_learning.data.random_streams import stream
from fog_learning.models.layers import Conv, GroupNorm, Linear, Shape
from fog_learning.models.spec import ModelSpec

DRAWN: Final = 1 << 17
"""Values that are drawn at a time; the result does not depend on it."""


def first_weights(spec: ModelSpec, seed: int = 0) -> dict[str, np.ndarray[Any, Any]]:
    """Parameter name -> float64 values, drawn block by block from stream("weights", seed, block name)."""
    weights: dict[str, np.ndarray[Any, Any]] = {}
    draw_weights(spec, lambda name, shape: weights.setdefault(name, np.empty(shape)), seed=seed)
    return weights


def draw_weights(
    spec: ModelSpec, place: Callable[[str, Shape], np.ndarray[Any, Any]], first: int = 0, last: int | None = None, seed: int = 0
) -> None:
    """As `first_weights`, without a copy of the model. place: (name, shape) -> the contiguous array that takes the parameter's values."""
    shape = spec.shape_before(first)
    for block in spec.span(first, last):
        random = stream("weights", seed, block.name)
        for layer in block.layers:
            sizes = layer.parameters(shape)
            flat = {kind: place(f"{block.name}.{layer.name}.{kind}", size).reshape(-1) for kind, size in sizes.items()}
            if isinstance(layer, Linear | Conv):
                fan_in = prod(sizes["weight"][1:])
                bounds = (sqrt(6 / fan_in), 0.0) if layer.init == "he" else (1 / sqrt(fan_in), 1 / sqrt(fan_in))
                for values, bound in zip((flat["weight"], flat["bias"]), bounds, strict=True):
                    for at in range(0, len(values), DRAWN):
                        values[at : at + DRAWN] = random.uniform(-bound, bound, min(DRAWN, len(values) - at))
            elif isinstance(layer, GroupNorm):
                flat["weight"][:], flat["bias"][:] = 1, 0
            shape = layer.output(shape)
    for head in spec.exits if (first, last) == (0, None) else ():
        draw_weights(head.spec, place, seed=seed)
