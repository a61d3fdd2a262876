"""The interface to a store of files that are named by their BLAKE3 digest, and an implementation in memory.

The coordinator, the agent and fogctl all use it, for example for models. `folder.py` has the implementation on disk.
"""

from __future__ import annotations

import errno
from typing import Final, Protocol

from fog_common.buffers import content_digest
from fog_common.errors import FogError
from fog_common.wire.serving.deployment import StoredFile

MIN_FREE_BYTES: Final = 32_000_000
"""The disk space that is left free for the coordinator's journal, checkpoints and logs."""
DISK_FULL: Final = "the disk is full"


class BadFile(FogError):
    """A stored file is missing or unreadable, or its bytes do not match its digest."""


class FileStore(Protocol):
    """A flat collection of files. Reads and writes raise OSError if they fail.

    A file's name is its digest, or `partial_name(digest)` while it is being downloaded.
    """

    def names(self) -> list[str]:
        """Return the names of all files, starting with the least recently written or touched."""

    def size(self, name: str) -> int | None:
        """Return the size in bytes, or None if the file does not exist."""

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset` on, or fewer at the end of the file."""

    def put(self, content: bytes | memoryview) -> StoredFile:
        """Store a complete file durably under its digest."""

    def append(self, name: str, content: bytes | memoryview) -> None:
        """Append to a file durably, creating it if necessary."""

    def rename(self, name: str, new_name: str) -> None: ...

    def touch(self, name: str) -> None:
        """Move the file to the end of `names`, if it exists."""

    def delete(self, name: str) -> None:
        """Delete the file, ignoring any error."""

    def free_bytes(self) -> int: ...


def disk_space_error(store: FileStore, size_bytes: int) -> str | None:
    """Return an error message if writing `size_bytes` more would leave less than MIN_FREE_BYTES free, or else None."""
    needed = size_bytes + MIN_FREE_BYTES
    free = store.free_bytes()
    if needed > free:
        return f"{DISK_FULL}: {needed / 1000000.0:.0f} MB must be free, but only {free / 1000000.0:.0f} MB are"
    return None


def describe_write_error(error: OSError) -> str:
    """Explain a failed write to the user."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return DISK_FULL
    return f"it cannot be written: {error.strerror or error}"


def partial_name(digest: str) -> str:
    return f"{digest}.part"


def digest_from_name(name: str) -> str:
    return name.partition(".")[0]


def stored_file(content: bytes | memoryview) -> StoredFile:
    """Return the digest and the size of these bytes."""
    return StoredFile(content_digest(content), len(content))


def load_file(store: FileStore, file: StoredFile) -> bytes:
    """Return the bytes of a file. Raises BadFile if they cannot be read or do not match the digest."""
    try:
        content = store.read(file.digest, 0, file.size_bytes + 1)  # one byte more, to notice a file that is too long
    except OSError as error:
        raise BadFile(f"file {file.digest[:12]} cannot be read: {error.strerror or error}") from None
    if stored_file(content) != file:
        raise BadFile(f"file {file.digest[:12]} is damaged: its bytes do not match its digest")
    return content


class MemoryFileStore:
    """A `FileStore` held in a dict, which acts like a disk of `capacity_bytes`."""

    def __init__(self, capacity_bytes: int = 1 << 50) -> None:
        self.contents: dict[str, bytes | bytearray] = {}
        self.capacity_bytes = capacity_bytes

    def names(self) -> list[str]:
        return list(self.contents)

    def size(self, name: str) -> int | None:
        return len(self.contents[name]) if name in self.contents else None

    def read(self, name: str, offset: int, length: int) -> bytes:
        if name not in self.contents:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory")
        return bytes(memoryview(self.contents[name])[offset : offset + length])

    def put(self, content: bytes | memoryview) -> StoredFile:
        self._require_space(len(content))
        file = stored_file(content)
        self.contents[file.digest] = bytes(content)
        return file

    def append(self, name: str, content: bytes | memoryview) -> None:
        self._require_space(len(content))
        self.contents.setdefault(name, bytearray())
        self.contents[name] += content

    def rename(self, name: str, new_name: str) -> None:
        self.contents[new_name] = self.contents.pop(name)

    def touch(self, name: str) -> None:
        if name in self.contents:
            self.rename(name, name)

    def delete(self, name: str) -> None:
        self.contents.pop(name, None)

    def free_bytes(self) -> int:
        return max(0, self.capacity_bytes - sum(map(len, self.contents.values())))

    def _require_space(self, size_bytes: int) -> None:
        if size_bytes > self.free_bytes():
            raise OSError(errno.ENOSPC, "No space left on device")
