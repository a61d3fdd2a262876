"""The file in which a source keeps what must outlast a restart (ADR 107).

It begins with its format version and a digest of the source's settings. To spare an SD card it is written in place and never
synced, since a file that a power cut has lost or damaged only costs a new start.
"""

from __future__ import annotations

import logging
import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from blake3 import blake3

from fog_common.compat.formats import FormatError, check_format

log = logging.getLogger(__name__)

FORMAT: Final = 1
_MAGIC: Final = b"FOGSRC"
_HEADER: Final = struct.Struct("<6sH16s")


class SourceFile:
    """No method raises. A file that was written with other `settings` counts as missing."""

    def __init__(self, path: Path, settings: object) -> None:
        self.path = path
        self._header = _HEADER.pack(_MAGIC, FORMAT, blake3(msgspec.json.encode(settings, order="sorted")).digest(16))
        self._is_too_new = False
        self._has_warned = False

    def read(self) -> bytes | None:
        try:
            stored = self.path.read_bytes()
            magic, version, _ = _HEADER.unpack_from(stored)
            if magic == _MAGIC and version:
                check_format(str(self.path), version, FORMAT)
        except (OSError, struct.error):
            return None
        except FormatError as error:
            log.warning("%s", error)
            self._is_too_new = True
            return None
        return stored[_HEADER.size :] if stored.startswith(self._header) else None

    def write(self, content: bytes) -> None:
        if self._is_too_new:
            return
        try:
            self.path.parent.parent.mkdir(parents=True, exist_ok=True)
            self.path.parent.mkdir(0o700, exist_ok=True)
            with open(os.open(self.path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                file.writelines((self._header, content))
                file.truncate()
        except OSError as error:
            self._give_up(error)

    def append(self, content: bytes) -> None:
        """Add to the file, if there is one."""
        if self._is_too_new:
            return
        try:
            with open(os.open(self.path, os.O_WRONLY | os.O_APPEND), "wb") as file:
                file.write(content)
        except OSError as error:
            self._give_up(error)

    def remove(self) -> None:
        if not self._is_too_new:
            with suppress(OSError):
                self.path.unlink()

    def _give_up(self, error: OSError) -> None:
        self.remove()  # it is out of date now
        if not self._has_warned:
            self._has_warned = True
            log.warning("a source will begin anew after a restart path=%s error=%s", self.path, error.strerror)
