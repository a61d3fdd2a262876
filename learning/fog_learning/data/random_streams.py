"""Random numbers that are a function of their name: (seed, purpose, slot, step …) -> the same stream on every node."""

from __future__ import annotations

from typing import TYPE_CHECKING
from zlib import crc32

if TYPE_CHECKING:
    import numpy as np


def stream(*key: int | str, reuse: np.random.RandomState | None = None) -> np.random.RandomState:
    """A generator named by whole numbers and words. reuse: a generator that becomes this one, which is much cheaper than a new one.

    RandomState on purpose: numpy promises never to change its streams, and nodes with different numpy versions must agree
    on partitions, batches and first weights.
    """
    import numpy as np

    seed_words: list[int] = []
    for part in key:
        if isinstance(part, str):
            seed_words.append(crc32(part.encode()))
        else:
            seed_words += [part & 0xFFFFFFFF, (part >> 32) & 0xFFFFFFFF]
    if reuse is None:
        return np.random.RandomState(np.array(seed_words, dtype=np.uint32))
    reuse.seed(np.array(seed_words, dtype=np.uint32))
    return reuse
