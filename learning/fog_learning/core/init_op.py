"""The op that gives a job's first weights."""

from __future__ import annotations

from typing import Any

from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import blocks_of
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.job.blocks import shared_blocks


def init(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: the first ones, of the whole model or of `layers` (as in fog_learning.job.blocks, with commas). bytes: their size.
    slot: gives `examples`, too, the slot's number of training rows."""
    layers, whole = blocks_of(numbers.get("layers")), backend.first_arrays()
    weights = whole.only(shared_blocks(layers, whole)) if layers else whole
    counted = {"examples": float(backend.count_rows(int(numbers["slot"])))} if "slot" in numbers else {}
    return {"weights": weights}, {"bytes": float(weights.size_bytes), **counted}
