"""Tunes Python's garbage collector for a process that simulates a whole fleet."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

OBJECTS_PER_NODE: Final = 700
"""The number of new objects that triggers a collection in CPython 3.11, and so in each process of a live fleet."""


@contextmanager
def scaled_gc_threshold(nodes: int) -> Iterator[None]:
    """Raise the collection threshold in proportion to the number of nodes.

    With the default threshold, the collector keeps traversing all nodes and finds nothing, because events leave no
    reference cycles behind.
    """
    old_threshold = gc.get_threshold()
    gc.set_threshold(max(old_threshold[0], OBJECTS_PER_NODE * nodes), *old_threshold[1:])
    try:
        yield
    finally:
        gc.set_threshold(*old_threshold)
