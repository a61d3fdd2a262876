"""Writes files atomically and durably: each is written under a temporary name, synced to disk, and renamed.

A file that is no longer needed is kept as a *spare*, and a later file overwrites it. The file system then does not have
to free and allocate blocks. A spare is overwritten only after the folder's next fsync. Otherwise a power cut could
bring back its old name with the new content.
"""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import chain, count
from pathlib import Path
from typing import Final

from fog_common.buffers import is_large, iter_chunks
from fog_common.system.durable_files import link_mapped_file, sync_folder

MAX_SPARE_FILES: Final = 8
MAX_SPARE_BYTES: Final = 64 << 20
"""The limits on the number and total size of a folder's spares. The oldest are removed first."""


class DurableFolder:
    """A folder of atomically written files. It is not thread-safe, and every method may raise OSError."""

    def __init__(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True)
        self._path = f"{path}{os.sep}"
        self._spare_numbers = count()
        self.written_bytes = 0
        self._spares: dict[str, int] = {}
        """The size of each spare by its file name, oldest first."""
        self._unsynced_spares: set[str] = set()
        """Spares that may still have their old name on the disk."""

    def names(self) -> list[str]:
        """Return the names of all files, except the spares that this object keeps."""
        return [name for name in os.listdir(self._path) if name not in self._spares]

    def write(self, name: str, content: bytes | memoryview, header: bytes = b"") -> None:
        """Write `header` and then `content` to a file atomically. Its name is durable only after `sync`."""
        # Large content that already lies in a memory-mapped temporary file is hard-linked instead of copied.
        if not header and is_large(len(content)) and link_mapped_file(content, Path(self._path + name), 0o600):
            return
        temporary = self._path + (self._take_spare(len(content)) or f"{name}.part")
        fd = os.open(temporary, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            for chunk in chain([memoryview(header)], iter_chunks(content)):
                written = 0
                while written < len(chunk):
                    written += os.write(fd, chunk[written:])
                self.written_bytes += written
            if os.fstat(fd).st_size > len(header) + len(content):
                os.ftruncate(fd, len(header) + len(content))
            os.fdatasync(fd)
            os.rename(temporary, self._path + name)
        except OSError:
            os.unlink(temporary)
            raise
        finally:
            os.close(fd)

    def sync(self) -> None:
        sync_folder(self._path)
        self._unsynced_spares.clear()

    def remove(self, name: str) -> None:
        self._spares.pop(name, None)
        self._unsynced_spares.discard(name)
        with suppress(FileNotFoundError):
            os.unlink(self._path + name)

    def recycle(self, name: str) -> None:
        """Turn a file that nobody reads any more into a spare.

        A file with another hard link, such as one from a backup, must not be overwritten and is removed instead.
        """
        stat = os.stat(self._path + name)
        spare = f"{next(self._spare_numbers)}.spare"
        if stat.st_nlink > 1:
            return self.remove(name)
        try:
            os.rename(self._path + name, self._path + spare)
        except OSError:  # a full disk may have no room for another name
            return self.remove(name)
        self._spares[spare] = stat.st_size
        self._unsynced_spares.add(spare)
        while len(self._spares) > MAX_SPARE_FILES or sum(self._spares.values()) > MAX_SPARE_BYTES:
            self.remove(next(iter(self._spares)))  # the oldest

    def drop_spares(self) -> None:
        for name in list(self._spares):
            self.remove(name)

    def _take_spare(self, size_bytes: int) -> str | None:
        """Claim a spare of about this size and return its name, if there is one."""
        for name, size in self._spares.items():
            if name not in self._unsynced_spares and size // 2 <= size_bytes <= 2 * size:
                del self._spares[name]
                return name
        return None
