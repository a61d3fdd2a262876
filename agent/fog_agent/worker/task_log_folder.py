"""Stores a task's log on this node's disk. This is a log of numbered binary entries, not of text lines.

A task uses it for data that must survive a crash, and that a rollback to an earlier checkpoint must not undo.

Each entry is one file, `NUMBER.entry`, which begins with a CRC-32 of its number and content.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from fog_agent.worker.durable_folder import DurableFolder
from fog_common.transfer.crc import crc32

_ENTRY_NAME: Final = re.compile(r"(0|[1-9][0-9]*)\.entry")
_CHECKSUM_BYTES: Final = 4


class LogFolder:
    """One task's log, kept in a folder. It is not thread-safe, and no method raises OSError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._open_folder: DurableFolder | None = None

    def entry_numbers(self) -> list[int]:
        try:
            return self._list_entry_numbers()
        except OSError:
            return []

    def read(self, number: int) -> bytes | None:
        """Return an entry, or None if it is missing or damaged."""
        try:
            stored = (self._path / _entry_name(number)).read_bytes()
        except OSError:
            return None
        content = stored[_CHECKSUM_BYTES:]
        return content if stored[:_CHECKSUM_BYTES] == _checksum(number, content) else None

    def append(self, number: int, content: bytes | bytearray | memoryview) -> bool:
        """Drop the entries from `number` on, then add this one durably. Return False if the disk refuses."""
        try:
            folder = self._folder()
            superseded = [stored for stored in reversed(self._list_entry_numbers()) if stored >= number]
            if superseded:
                for entry_number in superseded:
                    folder.remove(_entry_name(entry_number))
                folder.sync()  # so that a power cut cannot bring back a removed entry after the new one
            folder.write(_entry_name(number), memoryview(content), _checksum(number, content))
            folder.sync()
        except OSError:
            with suppress(OSError):
                self._folder().remove(_entry_name(number))
                self._folder().drop_spares()
            return False
        return True

    def trim(self, first: int) -> None:
        """Drop the entries below `first`. Their files are kept as spares, which later entries overwrite."""
        with suppress(OSError):
            for number in self._list_entry_numbers():
                if number < first:
                    self._folder().recycle(_entry_name(number))

    def erase(self, first: int) -> None:
        """Drop the entries below `first` and keep no spares. This is for entries with secrets."""
        self.trim(first)
        with suppress(OSError):
            self._folder().drop_spares()

    def _list_entry_numbers(self) -> list[int]:
        return sorted(int(match[1]) for name in self._folder().names() if (match := _ENTRY_NAME.fullmatch(name)))

    def _folder(self) -> DurableFolder:
        """Return the folder. On first use, remove the partial and spare files that an earlier process has left."""
        if self._open_folder is None:
            folder = DurableFolder(self._path)
            for name in folder.names():
                if not _ENTRY_NAME.fullmatch(name):
                    folder.remove(name)
            # This folder and its parent may both be new. A new folder survives a power cut once its parent is synced.
            for parent in self._path.parents[:2]:
                DurableFolder(parent).sync()
            self._open_folder = folder
        return self._open_folder


def _entry_name(number: int) -> str:
    return f"{number}.entry"


def _checksum(number: int, content: bytes | bytearray | memoryview) -> bytes:
    return crc32(content, crc32(str(number).encode())).to_bytes(_CHECKSUM_BYTES, "little")
