"""Provides the storage, in memory or on disk, into which a process receives large blobs such as encoded models.

The choice depends on the blob's *purpose*: it is consumed at once ("use"), waits among the updates of many senders
until they are aggregated ("wait"), or will be written to the disk anyway ("store"). The files have no name, so a crash
leaves nothing behind (ADR 65).
"""

from __future__ import annotations

import math
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import IO, Final
from weakref import WeakSet

from fog_common.buffers import allocate, is_large, iter_chunks, map_file
from fog_common.system.heap import allocate_recycled
from fog_common.transfer.blobs import BlobPurpose, BlobSink

RESERVED_BYTES: Final = 256 << 20
"""The disk space that data from other nodes must leave free. On a small disk it is a twentieth of the disk."""
WORKING_COPIES: Final = 3
"""The memory that must stay free to work on a blob, in multiples of its size. It covers a float64 sum and the mean."""
REFUSAL_EXPIRY_S: Final = 120.0
"""A sender that is still waiting offers its message again within this time."""
SYNC_BYTES: Final = 32 << 20
"""With `sync_writes`, a file is synced each time this many more bytes have arrived."""


def spare_disk_bytes(folder: Path) -> int:
    """Return the disk space left for other nodes' data, which may be negative.

    Raises OSError if the folder is unreadable.
    """
    disk = shutil.disk_usage(folder)
    return disk.free - min(RESERVED_BYTES, disk.total // 20)


class SpillFolder:
    """A `fog_common.transfer.blobs.LargeBlobSpace` that spills to the disk of a folder. It is not thread-safe.

    The place of a blob depends on its `BlobPurpose`. One that is used at once stays in memory. Others go to a file if
    the disk has space, and otherwise to memory.
    """

    def __init__(
        self,
        folder: Path,
        available_memory: Callable[[], int] = lambda: 0,
        prefer_memory: bool = False,
        sync_writes: bool = False,
        overflow_bytes: int = 2 << 30,
        is_frugal: bool = False,
    ) -> None:
        """Set up the storage.

        Args:
            available_memory: Returns how many more bytes the process may allocate.
            prefer_memory: Whether blobs that only wait are kept in memory while there is plenty, which spares the disk.
            sync_writes: Whether files are synced as they arrive, so that storing one later does not block for long.
            overflow_bytes: One message up to this size may always be held in memory, so that a full disk stops nothing
                that needs no file.
            is_frugal: Whether even a blob that is used at once goes to a file while memory is short.
        """
        self.folder = folder
        self.sync_writes = sync_writes
        self._available_memory = available_memory
        self._prefer_memory = prefer_memory
        self._overflow_bytes = overflow_bytes
        self._is_frugal = is_frugal
        self._open_sinks: WeakSet[_SpillSink] = WeakSet()
        self.overflow_buffers: WeakSet[object] = WeakSet()
        """The memory buffers that are in use in place of a file."""
        self.written_bytes = 0
        self._last_refusal: tuple[float, int, BlobPurpose] = (-math.inf, 0, "use")
        """The time, size and purpose of the last message for which there was no space."""

    @property
    def problem(self) -> str | None:
        """A warning for the user while a recently refused message still does not fit, or else None."""
        refused_at, size_bytes, purpose = self._last_refusal
        if time.monotonic() > refused_at + REFUSAL_EXPIRY_S or self._fits(size_bytes, purpose):
            return None
        return (
            f"no room in {self.folder} for a model of {size_bytes / 1e6:.0f} MB, which waits at its sender; "
            "free some space, and the job will continue"
        )

    def has_capacity(self, size_bytes: int, purpose: BlobPurpose) -> bool:
        fits = self._fits(size_bytes, purpose)
        self._last_refusal = (-math.inf if fits else time.monotonic(), size_bytes, purpose)
        return fits

    def open(self, size_bytes: int, purpose: BlobPurpose) -> BlobSink:
        is_short = self._is_frugal and not self._fits_memory(size_bytes, fraction=1.0)
        in_memory = (purpose == "use" and not is_short) or (
            purpose == "wait" and self._prefer_memory and self._fits_memory(size_bytes, fraction=0.5)
        )
        on_disk = not in_memory and self._fits_disk(size_bytes, purpose)
        sink = _SpillSink(self, size_bytes, purpose, self._open_unnamed_file() if on_disk else None)
        self._open_sinks.add(sink)
        return sink

    def join(self, pieces: Sequence[memoryview]) -> bytearray | memoryview:
        """Return the pieces as one blob, which lies in a file if it is large and memory is short."""
        size_bytes = sum(map(len, pieces))
        if not is_large(size_bytes):
            return bytearray().join(pieces)
        sink, offset = self.open(size_bytes, "use"), 0
        for chunk in chain.from_iterable(map(iter_chunks, pieces)):
            sink.write(offset, chunk)
            offset += len(chunk)
        return sink.content()

    def _fits(self, size_bytes: int, purpose: BlobPurpose) -> bool:
        # One message may go to memory regardless of the free space, if no other is there in place of a file.
        fits_as_overflow = not self.overflow_buffers and size_bytes <= self._overflow_bytes
        return (
            purpose == "use"
            or fits_as_overflow
            or self._fits_disk(size_bytes, purpose)
            or self._fits_memory(size_bytes, fraction=1.0)
        )

    def _fits_disk(self, size_bytes: int, purpose: BlobPurpose) -> bool:
        """Whether the disk has space.

        An update that waits counts twice, to leave space for the checkpoint made from it.
        """
        reserved_bytes = sum(sink.missing_bytes for sink in self._open_sinks if sink.file is not None)
        needed_bytes = 2 * size_bytes if purpose == "wait" else size_bytes
        try:
            return reserved_bytes + needed_bytes <= spare_disk_bytes(self.folder)
        except OSError:
            return False

    def _fits_memory(self, size_bytes: int, fraction: float) -> bool:
        reserved_bytes = sum(sink.missing_bytes for sink in self._open_sinks if sink.file is None)
        return reserved_bytes + (1 + WORKING_COPIES) * size_bytes <= fraction * self._available_memory()

    def _open_unnamed_file(self) -> IO[bytes] | None:
        """Return a new file without a name, or None if none can be created.

        A file from `tempfile` cannot be given a name later, so it is the second choice.
        """
        try:
            try:
                return open(os.open(self.folder, os.O_TMPFILE | os.O_RDWR, 0o666), "r+b", buffering=0)
            except (OSError, AttributeError):
                return tempfile.TemporaryFile(dir=self.folder, buffering=0)
        except OSError:
            return None


class _SpillSink:
    """Takes the bytes of one incoming blob, in any order. If its file fails, it continues in memory."""

    def __init__(self, space: SpillFolder, size_bytes: int, purpose: BlobPurpose, file: IO[bytes] | None) -> None:
        self._space = space
        self._size = size_bytes
        self._purpose = purpose
        self.file = file
        self.missing_bytes = size_bytes
        self._memory: memoryview  # set only once the blob is in memory
        if file is None:
            self._move_to_memory()

    def __del__(self) -> None:
        if self.file is not None:
            self.file.close()

    def write(self, offset: int, content: memoryview) -> None:
        self.missing_bytes -= len(content)
        if self.file is not None:
            with suppress(OSError):
                if os.pwrite(self.file.fileno(), content, offset) == len(content):
                    self._space.written_bytes += len(content)
                    # Sync when `missing_bytes` is less than one write above a multiple of SYNC_BYTES, so also at the
                    # end.
                    if self._space.sync_writes and self.missing_bytes % SYNC_BYTES < len(content):
                        os.fsync(self.file.fileno())
                    return
            self._move_to_memory()
        self._memory[offset : offset + len(content)] = content

    def read(self, offset: int, length: int) -> memoryview:
        if self.file is None:
            return self._memory[offset : offset + length]
        return memoryview(os.pread(self.file.fileno(), length, offset))

    def content(self) -> memoryview:
        if self.file is not None:
            try:
                self._memory = map_file(self.file, is_temporary=True)
                self.file = None
            except OSError:
                self._move_to_memory()
        return self._memory.toreadonly()

    def _move_to_memory(self) -> None:
        if self._purpose == "use":
            self._memory = allocate_recycled(self._size)  # may reuse the last freed buffer, without zeroing it
        else:
            self._memory = allocate(self._size)
            self._space.overflow_buffers.add(self._memory.obj)
        if self.file is not None:
            unfilled = self._memory
            while unfilled:
                read_bytes = os.preadv(self.file.fileno(), [unfilled], self._size - len(unfilled))
                if not read_bytes:
                    break
                unfilled = unfilled[read_bytes:]
            self.file.close()
            self.file = None
