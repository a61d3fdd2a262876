"""Freed memory that a worker keeps for its next round: in the C heap, and in one large buffer."""

from __future__ import annotations

import ctypes
from collections import deque
from contextlib import suppress
from typing import Final
from weakref import finalize

from fog_common.buffers import allocate

MMAP_THRESHOLD_BYTES: Final = 32 << 20
"""Buffers from this size on are still returned as soon as they are freed."""
TRIM_THRESHOLD_BYTES: Final = 64 << 20
"""Free memory that stays at the end of a heap. Both are the highest values to which glibc raises them by itself."""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8

_spare_buffer: deque[memoryview] = deque(maxlen=1)


def keep_freed_memory() -> None:
    """Keep small buffers for the next round.

    Every round frees and allocates buffers of a model's size. By default glibc returns them to the system, and each of their pages then costs a
    fault.

    Call before any thread starts: all share one heap, so that each reuses what another has freed. Does nothing without glibc.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None and mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES):  # a system with 32 bits may refuse
        mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)
        mallopt(_M_ARENA_MAX, 1)


def return_freed_memory() -> None:
    """Give all free pages back, after a model was loaded or before a large buffer is taken beside the heap. Does nothing without glibc."""
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)


def allocate_recycled(size_bytes: int) -> memoryview:
    """As `allocate`, with any content, for a caller that writes every byte.

    The last such buffer that was freed is kept as a spare, and used again if it has about this size: the kernel would have to clear new pages.
    """
    memory, slack = memoryview(b""), size_bytes // 16
    with suppress(IndexError):
        memory = _spare_buffer.pop()
    if not size_bytes <= len(memory) <= size_bytes + 2 * slack:
        memory = allocate(size_bytes + slack)
    lease = (ctypes.c_char * size_bytes).from_buffer(memory)
    finalize(lease, _spare_buffer.append, memory)  # every view keeps the lease alive
    return memoryview(lease).cast("B")


def release_spare_buffer() -> None:
    """Free the spare of `allocate_recycled`, before work that takes its memory elsewhere."""
    _spare_buffer.clear()
