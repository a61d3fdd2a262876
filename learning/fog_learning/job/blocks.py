"""The blocks of a model that travel, if nodes keep the others."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

EXCLUDE_PREFIX: Final = "!"
"""Among `layers`, before the name of a block: all blocks but this one travel. Alone it stands for the last block with weights."""


def shared_blocks(layers: Collection[str], tensors: Iterable[str]) -> set[str]:
    """Names of the blocks that `layers` means; empty `layers` mean all. tensors: names of the model's tensors, in its order."""
    blocks = list(dict.fromkeys(tensor.split(".")[0] for tensor in tensors))
    excluded_blocks = {
        name.removeprefix(EXCLUDE_PREFIX) or last_block
        for name in layers
        if name.startswith(EXCLUDE_PREFIX)
        for last_block in blocks[-1:]
    }
    return set(layers) if layers and not excluded_blocks else set(blocks) - excluded_blocks
