"""The C heap of a worker."""

from __future__ import annotations

import ctypes
from typing import Final

MAPPED_BYTES: Final = 32 << 20
"""Buffers from this size on are still returned as soon as they are freed."""
KEPT_BYTES: Final = 64 << 20
"""Free memory that stays at the end of a heap. Both are the highest values to which glibc raises them by itself."""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8


def keep_freed_memory() -> None:
    """Keep small buffers for the next round.

    Every round frees and allocates buffers of a model's size. By default glibc returns them to the system, and each of their pages then costs a
    fault.

    Call before any thread starts: all share one heap, so that each reuses what another has freed. Does nothing without glibc.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None and mallopt(_M_MMAP_THRESHOLD, MAPPED_BYTES):  # a system with 32 bits may refuse
        mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES)
        mallopt(_M_ARENA_MAX, 1)


def return_freed_memory() -> None:
    """Give all free pages back, after a model was loaded or before a large buffer is taken beside the heap. Does nothing without glibc."""
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)
