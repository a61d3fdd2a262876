"""Files of users that have a limit: the size comes first, and what has none, such as a pipe, is read only up to the limit.

The errors are OSErrors whose `strerror` is a sentence, so that a caller words them like any other file that it cannot read.
"""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path
from typing import Final

MAX_SECRET_BYTES: Final = 1 << 20
"""Of a file with a password, a token, a key or certificates."""
CHUNK_BYTES: Final = 1 << 20


def check_size(path: Path, limit_bytes: int) -> None:
    """OSError unless this is a regular file within the limit. It is not opened, since a pipe would wait for its writer."""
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
    """The content of a file or a pipe. OSError if it cannot be read or exceeds the limit."""
    with path.open("rb") as file:
        if (size := os.fstat(file.fileno()).st_size) > limit_bytes:
            raise _too_large_error(f"{size} B", limit_bytes)
        content = bytearray(size)
        del content[file.readinto(content) :]
        while chunk := file.read(min(CHUNK_BYTES, limit_bytes + 1 - len(content))):
            content += chunk
    if len(content) > limit_bytes:
        raise _too_large_error(f"more than {limit_bytes} B", limit_bytes)
    return content


def read_text(path: Path, limit_bytes: int) -> str:
    """As `read_at_most`, of UTF-8 without its byte order mark, and with \\n for every line end. UnicodeDecodeError."""
    return read_at_most(path, limit_bytes).decode("utf-8-sig").replace("\r\n", "\n").replace("\r", "\n")


def _too_large_error(size: str, limit_bytes: int) -> OSError:
    shift, unit = next(
        each for each in ((30, "GiB"), (20, "MiB"), (10, "KiB"), (0, "B")) if limit_bytes % (1 << each[0]) == 0
    )
    return OSError(errno.EFBIG, f"it has {size}, and the limit is {limit_bytes >> shift} {unit}")
