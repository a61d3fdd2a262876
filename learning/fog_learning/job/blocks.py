"""Decides which blocks of a model the nodes exchange in personalised federated learning, where each node keeps the
others to itself.

A block is a top-level part of the model: a tensor belongs to the block that its name gives before the first dot. The
job file selects the shared blocks in `method.layers`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

EXCLUDE_PREFIX: Final = "!"
"""In `layers`, `!NAME` means all blocks except that one, and `!` alone excludes the last block with weights."""


def shared_blocks(layers: Collection[str], tensors: Iterable[str]) -> set[str]:
    """Return the blocks that `layers` selects, or all if it is empty. `tensors` are the tensor names in model order."""
    blocks = list(dict.fromkeys(tensor.split(".")[0] for tensor in tensors))
    excluded_blocks = set()
    for name in layers:
        if name.startswith(EXCLUDE_PREFIX) and blocks:
            excluded_blocks.add(name.removeprefix(EXCLUDE_PREFIX) or blocks[-1])
    if layers and not excluded_blocks:
        return set(layers)
    return set(blocks) - excluded_blocks
