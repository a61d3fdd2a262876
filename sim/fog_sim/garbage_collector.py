"""Python's garbage collector in a process that holds a whole fleet."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

OBJECTS_PER_NODE: Final = 700
"""New objects after which CPython 3.11 collects, and so every process of a live fleet."""


@contextmanager
def scaled_gc_threshold(nodes: int) -> Iterator[None]:
    """Collect as often per node as a live process does. With the usual threshold the collector walks over all nodes again and again, and
    finds nothing: events leave no cycles behind."""
    old_threshold = gc.get_threshold()
    gc.set_threshold(max(old_threshold[0], OBJECTS_PER_NODE * nodes), *old_threshold[1:])
    try:
        yield
    finally:
        gc.set_threshold(*old_threshold)
