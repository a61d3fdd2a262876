"""The op that gives a job's first weights."""

from __future__ import annotations

from typing import Any

from fog_learning.backend.arrays import ArrayBackend
from fog_learning.backend.base import OpResult
from fog_learning.ops.arrays import blocks_of
from fog_learning.ops.row import Arguments


def init(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: the first ones, of the whole model or of `layers` (block names with commas). bytes: their size.
    slot: gives `examples`, too, the slot's number of training rows."""
    layers = blocks_of(numbers.get("layers"))
    weights = backend.first_arrays().only(layers) if layers else backend.first_arrays()
    counted = {"examples": float(backend.count_rows(int(numbers["slot"])))} if "slot" in numbers else {}
    return {"weights": weights}, {"bytes": float(weights.size_bytes), **counted}
