"""Create random generators that are seeded by a key, so that all nodes of a job can draw the same numbers.

A key is a few strings and integers, typically a purpose such as "partition" followed by the job's seed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from zlib import crc32

if TYPE_CHECKING:
    import numpy as np


def stream(*key: int | str, reuse: np.random.RandomState | None = None) -> np.random.RandomState:
    """Return a random generator that is seeded by a key of integers and strings.

    If `reuse` is given, it is reseeded and returned, which is much cheaper than creating a generator.

    `RandomState` is used on purpose: numpy promises never to change its streams, and nodes with different numpy
    versions must agree on partitions, batches and initial weights.
    """
    import numpy as np

    seed_words: list[int] = []
    for part in key:
        if isinstance(part, str):
            seed_words.append(crc32(part.encode()))
        else:
            seed_words += [part & 0xFFFFFFFF, (part >> 32) & 0xFFFFFFFF]
    seed = np.array(seed_words, dtype=np.uint32)
    if reuse is None:
        return np.random.RandomState(seed)
    reuse.seed(seed)
    return reuse
