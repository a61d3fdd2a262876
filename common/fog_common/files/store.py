"""Files by the BLAKE3 of their bytes: what coordinator, agent and fogctl ask of a disk, and such a disk in memory. Pure."""

from __future__ import annotations

import errno
from typing import Final, Protocol

from fog_common.buffers import content_digest
from fog_common.errors import FogError
from fog_common.wire.serving.deployment import StoredFile

MIN_FREE_BYTES: Final = 32_000_000
"""Room on the disk that is left to journal, Saves and logs."""
DISK_FULL: Final = "the disk is full"


class BadFile(FogError):
    """A stored file is missing or unreadable, or its bytes do not match its digest."""


class FileStore(Protocol):
    """Files by name: a digest, or `partial_name(digest)` while the file arrives. Reads and writes raise OSError."""

    def names(self) -> list[str]:
        """All files, the one that was written or touched longest ago first."""

    def size(self, name: str) -> int | None:
        """Bytes; None without such a file."""

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Fewer bytes at the end of the file."""

    def put(self, content: bytes | memoryview) -> StoredFile:
        """Store a whole file, durably."""

    def append(self, name: str, content: bytes | memoryview) -> None:
        """Extend or begin a file, durably."""

    def rename(self, name: str, new_name: str) -> None: ...

    def touch(self, name: str) -> None:
        """Make the file, if it is there, the last of `names`."""

    def delete(self, name: str) -> None:
        """Delete the file, as far as possible."""

    def free_bytes(self) -> int: ...


def disk_space_error(store: FileStore, size_bytes: int) -> str | None:
    """Why so many more bytes may not be written, for a person; None if they leave MIN_FREE_BYTES free."""
    needed, free = size_bytes + MIN_FREE_BYTES, store.free_bytes()
    return (
        f"{DISK_FULL}: {needed / 1000000.0:.0f} MB must be free, but only {free / 1000000.0:.0f} MB are"
        if needed > free
        else None
    )


def describe_write_error(error: OSError) -> str:
    """Why a write has failed, for a person."""
    return (
        DISK_FULL if error.errno in (errno.ENOSPC, errno.EDQUOT) else f"it cannot be written: {error.strerror or error}"
    )


def partial_name(digest: str) -> str:
    return f"{digest}.part"


def digest_from_name(name: str) -> str:
    return name.partition(".")[0]


def stored_file(content: bytes | memoryview) -> StoredFile:
    """Digest and size of these bytes."""
    return StoredFile(content_digest(content), len(content))


def load_file(store: FileStore, file: StoredFile) -> bytes:
    """The bytes of a file, checked against its digest. BadFile otherwise."""
    try:
        content = store.read(file.digest, 0, file.size_bytes + 1)
    except OSError as error:
        raise BadFile(f"file {file.digest[:12]} cannot be read: {error.strerror or error}") from None
    if stored_file(content) != file:
        raise BadFile(f"file {file.digest[:12]} is damaged: its bytes do not match its digest")
    return content


class MemoryFileStore:
    """A FileStore in a dict. capacity_bytes: size of its disk."""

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
