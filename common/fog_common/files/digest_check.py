"""Verifies a stored file in small steps, so that no thread is blocked for long.

A file in the store is named by the BLAKE3 digest of its content, so its name says which hash to expect.
"""

from __future__ import annotations

from typing import Final

from blake3 import blake3

from fog_common.files.store import FileStore, digest_from_name

STEP_BYTES: Final = 2 << 20


class DigestCheck:
    """The verification of one file. Call `step` until it returns a verdict."""

    def __init__(self, store: FileStore, name: str) -> None:
        self._store = store
        self.name = name
        self._hash = blake3()
        self.read_bytes = 0

    def step(self) -> bool | None:
        """Hash the next part of the file.

        Return None if more remains, and otherwise whether the file is readable and matches its digest.
        """
        try:
            content = self._store.read(self.name, self.read_bytes, STEP_BYTES)
        except OSError:
            return False
        self._hash.update(content)
        self.read_bytes += len(content)
        if len(content) == STEP_BYTES:
            return None
        return self._hash.hexdigest() == digest_from_name(self.name)
