"""The op that gives a job's first weights."""

from __future__ import annotations

from typing import Any

from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import parse_block_names
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.job.blocks import shared_blocks


def init(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """weights: the first ones, of the whole model or of `layers` (as in fog_learning.job.blocks, with commas). bytes: their size.
    slot: gives `examples`, too, the slot's number of training rows."""
    layers, full_weights = parse_block_names(params.get("layers")), backend.initial_arrays()
    weights = full_weights.only(shared_blocks(layers, full_weights)) if layers else full_weights
    example_count = {"examples": float(backend.count_rows(int(params["slot"])))} if "slot" in params else {}
    return {"weights": weights}, {"bytes": float(weights.size_bytes), **example_count}
