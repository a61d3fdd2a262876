"""A task's log on this node's disk: one file per entry, `NUMBER.entry`, which begins with the crc32 of its number and content."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from fog_agent.worker.durable_folder import DurableFolder
from fog_common.transfer.crc import crc32

_ENTRY: Final = re.compile(r"(0|[1-9][0-9]*)\.entry")
_CHECK_BYTES: Final = 4


class LogFolder:
    """A TaskLog, for one thread. No method raises OSError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._opened: DurableFolder | None = None

    def numbers(self) -> list[int]:
        try:
            return self._numbers()
        except OSError:
            return []

    def read(self, number: int) -> bytes | None:
        try:
            stored = (self._path / _name(number)).read_bytes()
        except OSError:
            return None
        content = stored[_CHECK_BYTES:]
        return content if stored[:_CHECK_BYTES] == _check(number, content) else None

    def append(self, number: int, content: bytes | bytearray | memoryview) -> bool:
        try:
            folder = self._folder()
            if undone := [later for later in reversed(self._numbers()) if later >= number]:
                for later in undone:
                    folder.remove(_name(later))
                folder.sync()  # no power cut leaves an undone entry behind the new one
            folder.write(_name(number), memoryview(content), _check(number, content))
            folder.sync()
        except OSError:
            with suppress(OSError):
                self._folder().remove(_name(number))
                self._folder().drop_spares()
            return False
        return True

    def trim(self, first: int) -> None:
        with suppress(OSError):
            for number in self._numbers():
                if number < first:
                    self._folder().retire(_name(number))

    def erase(self, first: int) -> None:
        self.trim(first)
        with suppress(OSError):
            self._folder().drop_spares()

    def _numbers(self) -> list[int]:
        return sorted(int(match[1]) for name in self._folder().names() if (match := _ENTRY.fullmatch(name)))

    def _folder(self) -> DurableFolder:
        """The folder, without the torn files and spares of an earlier process."""
        if self._opened is None:
            folder = DurableFolder(self._path)
            for name in folder.names():
                if not _ENTRY.fullmatch(name):
                    folder.remove(name)
            for above in self._path.parents[:2]:  # the names of new folders become durable
                DurableFolder(above).sync()
            self._opened = folder
        return self._opened


def _name(number: int) -> str:
    return f"{number}.entry"


def _check(number: int, content: bytes | bytearray | memoryview) -> bytes:
    return crc32(content, crc32(str(number).encode())).to_bytes(_CHECK_BYTES, "little")
