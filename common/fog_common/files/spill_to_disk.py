"""Where a live process receives large blobs: in memory, or in files without a name, of which a crash leaves nothing (ADR 65)."""

from __future__ import annotations

import math
import os
import shutil
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, Final
from weakref import WeakSet

from fog_common.buffers import allocate, map_file
from fog_common.system.heap import recycle
from fog_common.transfer.blobs import Purpose, Sink

RESERVED_BYTES: Final = 256 << 20
"""Room on the disk that other nodes' bytes leave free; on small disks a twentieth."""
WORKING_COPIES: Final = 3
"""Memory that stays free for the work on a blob, in its sizes: a sum in float64, and the mean."""
FORGET_S: Final = 120.0
"""A sender that still waits asks again within this time."""
SYNC_BYTES: Final = 32 << 20


def spare_disk_bytes(folder: Path) -> int:
    """Return the room for other nodes' bytes, which may be negative. OSError if the folder cannot be read."""
    disk = shutil.disk_usage(folder)
    return disk.free - min(RESERVED_BYTES, disk.total // 20)


class SpillFolder:
    """A `fog_common.transfer.blobs.Space` on the disk of a folder. For one thread at a time."""

    def __init__(
        self, folder: Path, spare_memory: Callable[[], int] = lambda: 0, spares_disk: bool = False, syncs: bool = False, overflow_bytes: int = 2 << 30
    ) -> None:
        """spare_memory: bytes that the process may still take. spares_disk: blobs that only wait do so in memory, while there is plenty.
        syncs: files go to the disk as they arrive, so that storing one does not stop the caller for long.
        overflow_bytes: one message up to this size may always lie in memory, so that a full disk stops nothing that needs no file.
        """
        self.folder, self.syncs = folder, syncs
        self._spare_memory, self._spares_disk, self._overflow_bytes = spare_memory, spares_disk, overflow_bytes
        self._arriving: WeakSet[_Arrival] = WeakSet()
        self.overflow: WeakSet[object] = WeakSet()
        """Buffers in memory that stand for a file."""
        self.written_bytes = 0
        self._refused: tuple[float, int, Purpose] = (-math.inf, 0, "use")
        """(time, size, purpose) of the last message without room."""

    @property
    def problem(self) -> str | None:
        at, size_bytes, purpose = self._refused
        if time.monotonic() > at + FORGET_S or self._fits(size_bytes, purpose):
            return None
        return f"no room in {self.folder} for a model of {size_bytes / 1e6:.0f} MB, which waits at its sender; free some space, and the job will continue"

    def has_room(self, size_bytes: int, purpose: Purpose) -> bool:
        fits = self._fits(size_bytes, purpose)
        self._refused = (-math.inf if fits else time.monotonic(), size_bytes, purpose)
        return fits

    def open(self, size_bytes: int, purpose: Purpose) -> Sink:
        in_memory = purpose == "use" or (purpose == "wait" and self._spares_disk and self._fits_memory(size_bytes, 0.5))
        arrival = _Arrival(self, size_bytes, purpose, None if in_memory or not self._fits_disk(size_bytes, purpose) else self._file())
        self._arriving.add(arrival)
        return arrival

    def _fits(self, size_bytes: int, purpose: Purpose) -> bool:
        alone = not self.overflow and size_bytes <= self._overflow_bytes
        return purpose == "use" or alone or self._fits_disk(size_bytes, purpose) or self._fits_memory(size_bytes, 1.0)

    def _fits_disk(self, size_bytes: int, purpose: Purpose) -> bool:
        """Updates leave room for the checkpoint that is made of them."""
        promised = sum(each.missing_bytes for each in self._arriving if each.file is not None)
        try:
            return promised + size_bytes * (2 if purpose == "wait" else 1) <= spare_disk_bytes(self.folder)
        except OSError:
            return False

    def _fits_memory(self, size_bytes: int, share: float) -> bool:
        promised = sum(each.missing_bytes for each in self._arriving if each.file is None)
        return promised + (1 + WORKING_COPIES) * size_bytes <= share * self._spare_memory()

    def _file(self) -> IO[bytes] | None:
        """None if none can be made. One of `tempfile` cannot get a name later, so it is the second choice."""
        try:
            try:
                return open(os.open(self.folder, os.O_TMPFILE | os.O_RDWR, 0o666), "r+b", buffering=0)
            except (OSError, AttributeError):
                return tempfile.TemporaryFile(dir=self.folder, buffering=0)
        except OSError:
            return None


class _Arrival:
    """One blob on its way in. It goes on in memory if its file fails."""

    def __init__(self, space: SpillFolder, size_bytes: int, purpose: Purpose, file: IO[bytes] | None) -> None:
        self._space, self._size, self._purpose, self.file = space, size_bytes, purpose, file
        self.missing_bytes = size_bytes
        if file is None:
            self._to_memory()

    def __del__(self) -> None:
        if self.file is not None:
            self.file.close()

    def write(self, offset: int, content: memoryview) -> None:
        self.missing_bytes -= len(content)
        if self.file is not None:
            with suppress(OSError):
                if os.pwrite(self.file.fileno(), content, offset) == len(content):
                    self._space.written_bytes += len(content)
                    if self._space.syncs and self.missing_bytes % SYNC_BYTES < len(content):
                        os.fsync(self.file.fileno())
                    return
            self._to_memory()
        self._memory[offset : offset + len(content)] = content

    def read(self, offset: int, length: int) -> memoryview:
        return self._memory[offset : offset + length] if self.file is None else memoryview(os.pread(self.file.fileno(), length, offset))

    def content(self) -> memoryview:
        if self.file is not None:
            try:
                self._memory, self.file = map_file(self.file, unnamed=True), None
            except OSError:
                self._to_memory()
        return self._memory.toreadonly()

    def _to_memory(self) -> None:
        self._memory = rest = (recycle if self._purpose == "use" else allocate)(self._size)
        if self._purpose != "use":
            self._space.overflow.add(rest.obj)
        if self.file is not None:
            while rest and (count := os.preadv(self.file.fileno(), [rest], self._size - len(rest))):
                rest = rest[count:]
            self.file.close()
            self.file = None
