"""The op that produces a job's initial weights."""

from __future__ import annotations

from typing import Any

from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import parse_block_names
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.job.blocks import shared_blocks


def init(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the initial model as the output `weights`, and its size as the metric `bytes`.

    The param `layers` restricts the model to some blocks. It is a comma-separated list, in which `!NAME` excludes a
    block. If it is given, the metric `examples` is the size of that part.
    """
    layers = parse_block_names(params.get("layers"))
    full_weights = backend.initial_arrays()
    # `shared_blocks` resolves the list, with its exclusions, to the names of blocks.
    weights = full_weights.only(shared_blocks(layers, full_weights)) if layers else full_weights
    example_count = {"examples": float(backend.count_rows(int(params["slot"])))} if "slot" in params else {}
    return {"weights": weights}, {"bytes": float(weights.size_bytes), **example_count}
