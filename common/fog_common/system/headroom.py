"""Decides whether one step, such as decoding an image, fits into the memory that this process has left."""

from __future__ import annotations

from typing import Final

from fog_common.system.heap import return_freed_memory
from fog_common.system.memory import available_bytes

SMALL_BYTES: Final = 4_000_000
"""A step of this size is always allowed, because asking the system would slow down ordinary requests."""
SPARE_BYTES: Final = 64_000_000
"""What stays free for the other threads, which go on receiving requests meanwhile, or a quarter if that is less."""


def memory_shortage(needed_bytes: int) -> str | None:
    """Return None if the step fits, or else words such as "210 MB of memory, and 150 MB are free"."""
    if needed_bytes <= SMALL_BYTES or needed_bytes <= usable_bytes():
        return None
    return_freed_memory()  # what earlier steps have freed still counts as used
    free_bytes = usable_bytes()
    if needed_bytes <= free_bytes:
        return None
    return f"{-(-needed_bytes // 10**6)} MB of memory, and {free_bytes // 10**6} MB are free"


def usable_bytes() -> int:
    """Return the memory that one step may take."""
    free_bytes = available_bytes()
    return free_bytes - min(SPARE_BYTES, free_bytes // 4)
