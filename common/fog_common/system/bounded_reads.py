"""Reads files that a user names within a size limit, so that a wrong path cannot exhaust the memory.

The size is checked before reading. A file without a size, such as a pipe, is read only up to the limit. Errors are
OSErrors whose `strerror` is a sentence, so that callers can report them like any other unreadable file.
"""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path
from typing import Final

MAX_SECRET_BYTES: Final = 1 << 20
"""The size limit for a file with a password, a token, a key or certificates."""
CHUNK_BYTES: Final = 1 << 20


def check_size(path: Path, limit_bytes: int) -> None:
    """Raise OSError unless the path is a regular file within the limit.

    The file is not opened, because opening a pipe would wait for its writer.
    """
    file_stat = path.stat()
    if stat.S_ISDIR(file_stat.st_mode):
        raise OSError(errno.EISDIR, "it is a folder; name a file")
    if not stat.S_ISREG(file_stat.st_mode):
        raise OSError(
            errno.ESPIPE,
            "it is a pipe or a device, which has no size and cannot be read twice; save it as a file first",
        )
    if file_stat.st_size > limit_bytes:
        raise _too_large_error(f"{file_stat.st_size} B", limit_bytes)


def read_at_most(path: Path, limit_bytes: int) -> bytearray:
    """Return the content of a file or pipe. Raise OSError if it cannot be read or exceeds the limit."""
    with path.open("rb") as file:
        if (size := os.fstat(file.fileno()).st_size) > limit_bytes:
            raise _too_large_error(f"{size} B", limit_bytes)
        content = bytearray(size)
        read_bytes = file.readinto(content)
        del content[read_bytes:]
        # A pipe or a growing file has more than its size says. One byte beyond the limit shows that it is too large.
        while chunk := file.read(min(CHUNK_BYTES, limit_bytes + 1 - len(content))):
            content += chunk
    if len(content) > limit_bytes:
        raise _too_large_error(f"more than {limit_bytes} B", limit_bytes)
    return content


def read_text(path: Path, limit_bytes: int) -> str:
    """Read UTF-8 text within the limit, drop its byte order mark and normalise its line endings.

    Raises:
        OSError: The file cannot be read or exceeds the limit.
        UnicodeDecodeError: The content is not UTF-8.
    """
    return read_at_most(path, limit_bytes).decode("utf-8-sig").replace("\r\n", "\n").replace("\r", "\n")


def _too_large_error(size: str, limit_bytes: int) -> OSError:
    """Build the error, with the limit in the largest unit that divides it."""
    units = ((30, "GiB"), (20, "MiB"), (10, "KiB"), (0, "B"))
    shift, unit = next((shift, unit) for shift, unit in units if limit_bytes % (1 << shift) == 0)
    return OSError(errno.EFBIG, f"it has {size}, and the limit is {limit_bytes >> shift} {unit}")
