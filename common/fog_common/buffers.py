"""Buffers of a model's size: memory that returns to the system when it is freed, and mapped files that stay out of the resident memory (ADR 65)."""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from contextlib import suppress
from typing import IO, Final
from weakref import WeakValueDictionary

from blake3 import blake3

LARGE_BYTES = 8 << 20
"""Read by `is_large` alone, so that fault campaigns can lower it."""
MAX_BLOB_BYTES: Final = 250 << 30
"""Of a model or a stored file. A transfer numbers at most 2^20 chunks, which have 256 KiB each."""
CHUNK_BYTES: Final = 2 << 20
"""Bytes of mapped files that are read between two releases of their pages. It is also the usual size of a huge page."""

_mapped_files: WeakValueDictionary[int, MappedFile] = WeakValueDictionary()
_bytes_since_release = 0


def is_large(size_bytes: int) -> bool:
    """Whether a value is worth a system call or a file, to save a copy in memory."""
    return size_bytes > LARGE_BYTES


def allocate(size_bytes: int) -> memoryview:
    """Return zeros that take memory only as they are written. MemoryError without room.

    Huge pages, where the kernel has them, make the first write several times as fast. The beginning has none, so that a few bytes cost little.
    """
    try:
        memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE)
    except (OSError, OverflowError):
        raise MemoryError(f"no memory for {size_bytes} B") from None
    with suppress(AttributeError, OSError, ValueError):
        memory.madvise(mmap.MADV_HUGEPAGE, CHUNK_BYTES)
    return memoryview(memory)


class MappedFile(mmap.mmap):
    """A file that nobody changes any more."""

    temporary_file: IO[bytes] | None = None
    """The open file, while it has no name. Giving it one stores the bytes without writing them again."""

    def __del__(self) -> None:
        if self.temporary_file is not None:
            self.temporary_file.close()


def map_file(file: IO[bytes], is_temporary: bool = False) -> memoryview:
    """Map a whole file for reading. It may be closed and deleted afterwards; an `unnamed` one belongs to the mapping. OSError if it cannot be mapped."""
    if not file.seek(0, 2):
        return memoryview(b"")
    mapped = MappedFile(file.fileno(), 0, access=mmap.ACCESS_READ)
    mapped.temporary_file = file if is_temporary else None
    if is_large(len(mapped)):
        _mapped_files[id(mapped)] = mapped
    return memoryview(mapped)


def record_bytes_read(size_bytes: int) -> None:
    """Tell that a loop has passed so many bytes, which may lie in a mapped file.

    A page that was read counts as the process's memory until it is released. It stays in the kernel's cache while there is room, and the next read
    finds it there. All files are released together, because a tensor does not tell in which one it lies.
    """
    global _bytes_since_release  # noqa: PLW0603 - a count that two threads lose only delays a release
    _bytes_since_release += size_bytes
    if _bytes_since_release >= CHUNK_BYTES:
        _bytes_since_release = 0
        for reference in _mapped_files.valuerefs():
            if (mapped := reference()) is not None:
                with suppress(OSError):  # locked pages
                    mapped.madvise(mmap.MADV_DONTNEED)


def iter_chunks(content: bytes | bytearray | memoryview) -> Iterator[memoryview]:
    """Yield the bytes in order, so that only one piece of a mapped file is resident at a time."""
    view = memoryview(content)
    for offset in range(0, len(view), CHUNK_BYTES):
        yield (chunk := view[offset : offset + CHUNK_BYTES])
        record_bytes_read(len(chunk))


def content_digest(content: bytes | bytearray | memoryview) -> str:
    """Return the BLAKE3 of the bytes, in hex digits."""
    hasher = blake3()
    for chunk in iter_chunks(content):
        hasher.update(chunk)
    return str(hasher.hexdigest())
