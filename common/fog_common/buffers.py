"""Allocates, maps and hashes buffers as large as a model, while keeping the process's memory small (ADR 65).

Memory from `allocate` returns to the operating system when it is freed. Files are mapped and read in chunks, so that
they stay out of the process's resident memory.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import IO, Final
from weakref import WeakValueDictionary

from blake3 import blake3

LARGE_BYTES = 8 << 20
"""The size above which a buffer is large. Only `is_large` reads it, so that tests can lower it."""
MAX_BLOB_BYTES: Final = 250 << 30
"""The size limit of a model or a stored file. A network transfer can carry at most 2^20 pieces of 256 KiB each."""
CHUNK_BYTES: Final = 2 << 20
"""How much of the mapped files is read before their pages are released. It is also the usual size of a huge page."""

join_model: Callable[[Sequence[memoryview]], bytearray | memoryview] = bytearray().join
"""Joins the pieces of an encoded model. A worker that is short of memory puts `SpillFolder.join` here."""

_mapped_files: WeakValueDictionary[int, MappedFile] = WeakValueDictionary()
_bytes_since_release = 0


def is_large(size_bytes: int) -> bool:
    """Whether a buffer is so large that avoiding a copy in memory is worth a system call or a file."""
    return size_bytes > LARGE_BYTES


def allocate(size_bytes: int) -> memoryview:
    """Return a buffer of zeros whose pages take memory only when they are written.

    Huge pages, where the kernel has them, make the first write several times as fast. The start of the buffer uses
    ordinary pages, so that writing only a few bytes costs little.

    Raises:
        MemoryError: The system refuses that much memory.
    """
    try:
        memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE)
    except (OSError, OverflowError):
        raise MemoryError(f"no memory for {size_bytes} B") from None
    with suppress(AttributeError, OSError, ValueError):
        memory.madvise(mmap.MADV_HUGEPAGE, CHUNK_BYTES)  # from this offset on
    return memoryview(memory)


class MappedFile(mmap.mmap):
    """A read-only mapping of a file that no longer changes."""

    temporary_file: IO[bytes] | None = None
    """The open file, as long as it has no name on disk. Linking it into a folder keeps its bytes without a copy."""

    def __del__(self) -> None:
        if self.temporary_file is not None:
            self.temporary_file.close()


def map_file(file: IO[bytes], is_temporary: bool = False) -> memoryview:
    """Map an entire file for reading.

    Args:
        file: The open file. The caller may close and delete it afterwards, unless it is temporary.
        is_temporary: Whether the file has no name on disk. The mapping then owns it, and closes it.

    Raises:
        OSError: The file cannot be mapped.
    """
    size_bytes = file.seek(0, 2)  # 2 is os.SEEK_END; the pure state machines import this module, so it avoids `os`
    if not size_bytes:  # an empty file cannot be mapped
        return memoryview(b"")
    mapped = MappedFile(file.fileno(), 0, access=mmap.ACCESS_READ)
    mapped.temporary_file = file if is_temporary else None
    if is_large(len(mapped)):
        _mapped_files[id(mapped)] = mapped
    return memoryview(mapped)


def record_bytes_read(size_bytes: int) -> None:
    """Record that the caller has read `size_bytes`, possibly from a mapped file, and release pages when that is due.

    A page that was read counts as the process's memory until it is released. It then stays in the kernel's cache while
    there is room, and the next read finds it there. The pages of all large mapped files are released together, because
    a tensor does not know which file it belongs to.
    """
    global _bytes_since_release  # noqa: PLW0603 - a race between threads only delays a release
    _bytes_since_release += size_bytes
    if _bytes_since_release >= CHUNK_BYTES:
        _bytes_since_release = 0
        for reference in _mapped_files.valuerefs():
            if (mapped := reference()) is not None:
                with suppress(OSError):  # pages that are locked in memory cannot be released
                    mapped.madvise(mmap.MADV_DONTNEED)


def iter_chunks(content: bytes | bytearray | memoryview) -> Iterator[memoryview]:
    """Yield the bytes chunk by chunk, so that only one chunk of a mapped file is resident at a time."""
    view = memoryview(content)
    for offset in range(0, len(view), CHUNK_BYTES):
        chunk = view[offset : offset + CHUNK_BYTES]
        yield chunk
        record_bytes_read(len(chunk))


def content_digest(content: bytes | bytearray | memoryview) -> str:
    """Return the BLAKE3 of the bytes, in hex digits."""
    hasher = blake3()
    for chunk in iter_chunks(content):
        hasher.update(chunk)
    return str(hasher.hexdigest())
