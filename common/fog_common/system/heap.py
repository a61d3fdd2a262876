"""Lets a worker process reuse freed memory in its next training round, which saves page faults.

It tunes glibc's malloc for small buffers, and keeps one large buffer as a spare.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import re
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final
from weakref import finalize

from fog_common.buffers import allocate

MMAP_THRESHOLD_BYTES: Final = 32 << 20
"""Buffers of this size or more still go back to the system as soon as they are freed."""
TRIM_THRESHOLD_BYTES: Final = 64 << 20
"""How much free memory stays at the end of the heap. Both thresholds are the highest that glibc reaches by itself."""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_MADV_POPULATE_WRITE: Final = 23

_spare_buffer: deque[memoryview] = deque(maxlen=1)


def keep_freed_memory() -> None:
    """Make glibc keep small freed buffers for the next round. Do nothing without glibc.

    Every round frees and allocates buffers of the model's size. By default glibc returns them to the system, and each
    of their pages then costs a page fault.

    Call this before any thread starts. All threads then share one heap, and each reuses what another has freed.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None and mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES):  # a 32-bit system may refuse
        mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)
        mallopt(_M_ARENA_MAX, 1)


def compact_heap_variables() -> dict[str, str]:
    """Return the environment in which glibc caches no small freed chunks. It cannot be changed in a running process.

    Aligning a tensor leaves such chunks on both sides, and they keep its place from being used for another of its size.
    """
    return {"GLIBC_TUNABLES": os.environ.get("GLIBC_TUNABLES", "glibc.malloc.tcache_count=0:glibc.malloc.mxfast=0")}


@contextmanager
def returning_freed_memory() -> Iterator[None]:
    """Return freed buffers to the system at once, for work that runs once and would leave gaps in the heap."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", lambda *_: 0)
    mallopt(_M_MMAP_THRESHOLD, 1 << 18)
    try:
        yield
    finally:
        mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)
        return_freed_memory()


def return_freed_memory() -> None:
    """Return all free pages to the system. Do nothing without glibc.

    Call this after loading a model, or before allocating a large buffer outside the heap.
    """
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)


def release_library_pages() -> None:
    """Unmap the unchanged pages of libraries, most of which only their import has needed. Do nothing without /proc.

    They stay in the kernel's cache while there is room, and those that are still in use come back from there.
    """
    with suppress(OSError), open("/proc/self/smaps") as file:
        mappings = re.findall(r"^(\w+)-(\w+) r-.p .*\.so[.\d]*\n(?:\w+:.*\n)*?Anonymous: +(\d+)", file.read(), re.M)
        for start, end in ((int(start, 16), int(end, 16)) for start, end, changed in mappings if changed == "0"):
            ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), mmap.MADV_DONTNEED)


def copy_mapped_pages(file_name: str) -> None:
    """Give this process its own copy of what it has privately mapped from a file, so that later damage to the file
    cannot change it. Do nothing without /proc, or before Linux 5.14.
    """
    with suppress(OSError), open("/proc/self/maps") as file:
        for first, last in re.findall(rf"^(\w+)-(\w+) rw-p .*/{re.escape(file_name)}$", file.read(), re.M):
            start, end = int(first, 16), int(last, 16)
            ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MADV_POPULATE_WRITE)


def allocate_recycled(size_bytes: int) -> memoryview:
    """Allocate a buffer with arbitrary content, for a caller that overwrites every byte.

    The most recently freed buffer is kept as a spare, and reused if it has about the right size. That saves the kernel
    from zeroing new pages.
    """
    memory = memoryview(b"")
    slack = size_bytes // 16  # a new buffer gets this much extra, so that it also fits a slightly larger request
    with suppress(IndexError):
        memory = _spare_buffer.pop()
    if not size_bytes <= len(memory) <= size_bytes + 2 * slack:
        memory = allocate(size_bytes + slack)
    # Every view of the result keeps this ctypes array alive. Once the last view is gone, `memory` becomes the spare.
    array = (ctypes.c_char * size_bytes).from_buffer(memory)
    finalize(array, _spare_buffer.append, memory)
    return memoryview(array).cast("B")


def release_spare_buffer() -> None:
    """Free the spare buffer of `allocate_recycled`, before work that allocates its memory in another way."""
    _spare_buffer.clear()
