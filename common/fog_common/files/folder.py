"""Stores files, such as models, in a folder on disk, each named by the BLAKE3 digest of its content.

A name may have a suffix after the digest, as that of an unfinished download does. The coordinator and each agent keep
such a folder at `state_dir/files`.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from pathlib import Path
from typing import Final

from fog_common.buffers import iter_chunks
from fog_common.files.store import stored_file
from fog_common.system.durable_files import link_mapped_file, sync_folder
from fog_common.wire.serving.deployment import StoredFile

_NAME: Final = re.compile(r"[0-9a-f]{64}(\.[a-z0-9]+)?")


class FolderFileStore:
    """A `FileStore` in a folder, which the first write creates.

    Any process or thread may read and call `put`. Files whose names do not begin with a digest are left alone.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    @classmethod
    def in_state_dir(cls, state_dir: Path) -> FolderFileStore:
        return cls(state_dir / "files")

    def path(self, name: str) -> Path:
        """Return the path of a stored file. Raises ValueError if the name does not begin with a digest."""
        if not _NAME.fullmatch(name):
            raise ValueError(f"not the name of a stored file: {name[:80]!r}")
        return self.folder / name

    def names(self) -> list[str]:
        """Return the names of all files, the least recently written or touched first."""
        modified_ns = {}
        with contextlib.suppress(OSError):
            for name in filter(_NAME.fullmatch, os.listdir(self.folder)):
                with contextlib.suppress(OSError):
                    modified_ns[name] = self.path(name).stat().st_mtime_ns
        return sorted(modified_ns, key=modified_ns.__getitem__)

    def size(self, name: str) -> int | None:
        try:
            return self.path(name).stat().st_size
        except OSError:
            return None

    def read(self, name: str, offset: int, length: int) -> bytes:
        with open(self.path(name), "rb") as file:
            file.seek(offset)
            # `read` allocates as many bytes as it is asked for, so ask for no more than the file has.
            return file.read(min(length, os.fstat(file.fileno()).st_size))

    def put(self, content: bytes | memoryview) -> StoredFile:
        """Store the content atomically, and return its digest and size.

        If `content` is the memory map of a temporary file, that file is linked into the folder instead of copied.
        """
        file = stored_file(content)
        temp_name = f"{file.digest}.{os.urandom(4).hex()}"
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            if not link_mapped_file(content, self.path(temp_name)):
                self.append(temp_name, content)
            self.rename(temp_name, file.digest)
        finally:
            self.delete(temp_name)
        return file

    def append(self, name: str, content: bytes | memoryview) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        with open(self.path(name), "ab") as file:
            file.writelines(iter_chunks(content))
            file.flush()
            os.fsync(file.fileno())

    def rename(self, name: str, new_name: str) -> None:
        os.replace(self.path(name), self.path(new_name))
        sync_folder(self.folder)

    def touch(self, name: str) -> None:
        with contextlib.suppress(OSError):
            os.utime(self.path(name))

    def delete(self, name: str) -> None:
        with contextlib.suppress(OSError):
            self.path(name).unlink()

    def free_bytes(self) -> int:
        self.folder.mkdir(parents=True, exist_ok=True)
        return shutil.disk_usage(self.folder).free
