"""Keeps trial runs and the building of modules from advancing the random numbers that training draws."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch


@contextmanager
def forked_rng(seed: int | None = None) -> Iterator[None]:
    """Restore torch's CPU generator after the block. With a seed, the block draws the same numbers every time."""
    with torch.random.fork_rng(devices=[]):
        if seed is not None:
            torch.manual_seed(seed)
        yield
