"""Writes files so that they survive a power failure."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from fog_common.buffers import MappedFile, iter_chunks


def write_durably(path: Path, content: bytes | memoryview) -> None:
    """Replace a file atomically, and sync both the file and its folder. Raise OSError if the disk is full."""
    temp_path = path.with_name(f".{path.name}.new")
    try:
        if not link_mapped_file(content, temp_path):
            with open(temp_path, "wb") as file:
                file.writelines(iter_chunks(content))
                file.flush()
                os.fsync(file.fileno())
        os.replace(temp_path, path)
    except OSError:
        with suppress(OSError):
            temp_path.unlink()  # it would use up the last space on a full disk
        raise
    sync_folder(path.parent)


def link_mapped_file(content: bytes | memoryview, path: Path, mode: int | None = None) -> bool:
    """If `content` is the mmap of an unnamed temporary file, sync that file and link it to `path`, to avoid a copy.

    Return False if the caller has to write the bytes instead.
    """
    mapped = memoryview(content).obj
    if not isinstance(mapped, MappedFile) or mapped.temporary_file is None or len(mapped) != len(content):
        return False
    # The file is tried only once, because a second fsync would not report the error of the first.
    file, mapped.temporary_file = mapped.temporary_file, None
    with suppress(OSError), file:
        if mode is not None:
            os.fchmod(file.fileno(), mode)
        os.fsync(file.fileno())
        # Passing any dir_fd makes Python call linkat, which follows the symbolic link in /proc.
        os.link(f"/proc/self/fd/{file.fileno()}", path, src_dir_fd=file.fileno())
        try:
            os.fsync(file.fileno())  # make its link count durable
        except OSError:
            path.unlink()
            raise
        return True
    return False


def sync_folder(path: Path | str) -> None:
    """Make a folder's entries durable."""
    folder_fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(folder_fd)
    finally:
        os.close(folder_fd)
