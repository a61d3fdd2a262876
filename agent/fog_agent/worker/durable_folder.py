"""A folder of durable files: each is written under a temporary name, fdatasynced, and renamed.

A file that is not needed any more becomes a spare, and a later one is written over it: the file system then allocates and frees nothing. A spare
is written only after the folder's next fsync, so that no power cut brings its old name back with the new bytes.
"""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import chain, count
from pathlib import Path
from typing import Final

from fog_common.buffers import is_large, pieces
from fog_common.system.durable_files import adopt, sync_folder

SPARES: Final = 8
SPARE_BYTES: Final = 64 << 20
"""Most files and bytes that a folder keeps as spares; the oldest go first."""


class DurableFolder:
    """For one thread. Every method may raise OSError."""

    def __init__(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True)
        self._path = f"{path}{os.sep}"
        self._numbers = count()
        self.written_bytes = 0
        self._spares: dict[str, int] = {}
        """Name -> bytes, oldest first."""
        self._unsynced: set[str] = set()
        """Spares that may still have their old name on the disk."""

    def names(self) -> list[str]:
        """Of all files but this object's spares."""
        return [name for name in os.listdir(self._path) if name not in self._spares]

    def write(self, name: str, content: bytes | memoryview, head: bytes = b"") -> None:
        """The file appears whole or not at all; its name is durable after `sync`. head: goes before the content."""
        if not head and is_large(len(content)) and adopt(content, Path(self._path + name), 0o600):
            return
        temporary = self._path + (self._take_spare(len(content)) or f"{name}.part")
        fd = os.open(temporary, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            for piece in chain([memoryview(head)], pieces(content)):
                done = 0
                while done < len(piece):
                    done += os.write(fd, piece[done:])
                self.written_bytes += done
            if os.fstat(fd).st_size > len(head) + len(content):
                os.ftruncate(fd, len(head) + len(content))
            os.fdatasync(fd)
            os.rename(temporary, self._path + name)
        except OSError:
            os.unlink(temporary)
            raise
        finally:
            os.close(fd)

    def sync(self) -> None:
        sync_folder(self._path)
        self._unsynced.clear()

    def remove(self, name: str) -> None:
        self._spares.pop(name, None)
        self._unsynced.discard(name)
        with suppress(FileNotFoundError):
            os.unlink(self._path + name)

    def retire(self, name: str) -> None:
        """Make a spare of a file that nobody reads any more. One with a second name, as in a backup by hard links, is removed instead."""
        stat = os.stat(self._path + name)
        spare = f"{next(self._numbers)}.spare"
        if stat.st_nlink > 1:
            return self.remove(name)
        try:
            os.rename(self._path + name, self._path + spare)
        except OSError:  # a full disk may have no room for another name
            return self.remove(name)
        self._spares[spare] = stat.st_size
        self._unsynced.add(spare)
        while len(self._spares) > SPARES or sum(self._spares.values()) > SPARE_BYTES:
            self.remove(next(iter(self._spares)))

    def drop_spares(self) -> None:
        for name in list(self._spares):
            self.remove(name)

    def _take_spare(self, size_bytes: int) -> str:
        """A spare of about this size; '' without one."""
        for name, size in self._spares.items():
            if name not in self._unsynced and size // 2 <= size_bytes <= 2 * size:
                del self._spares[name]
                return name
        return ""
