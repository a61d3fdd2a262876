"""Encodes and reads the small JSON files in which a node's agent keeps its state across restarts.

Their format is `{"format_version": 3, "content": …}`.

Files of versions 1 and 2 hold the content alone. They can be told apart because their keys are job ids or field names,
none of which can be `format_version`.
"""

from __future__ import annotations

import errno
import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

import msgspec

from fog_common.compat.formats import FORMAT, check_format

log = logging.getLogger(__name__)

_VERSION_KEY: Final = "format_version"
T = TypeVar("T")


def encode_state(content: object) -> bytes:
    """Return the bytes of a state file with this content."""
    return msgspec.json.encode({_VERSION_KEY: FORMAT, "content": content})


def read_state(path: Path, type: type[T]) -> T | None:
    """Read a state file of any known version.

    Returns:
        Its content. None if the file is missing, or is damaged and has been renamed to `NAME.damaged`.

    Raises:
        FormatError: The file has an unknown version. It stays as it is.
    """
    try:
        stored = msgspec.json.decode(path.read_bytes())
        if isinstance(stored, dict) and _VERSION_KEY in stored:
            check_format(str(path), stored[_VERSION_KEY])
            stored = stored.get("content")
        return msgspec.convert(stored, type)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError) as error:
        log.warning("%s unreadable, set aside path=%s error=%s", path.stem, path, error)
        with suppress(OSError):
            set_aside(path)
        return None


def open_lock_file(path: Path) -> BinaryIO:
    """Open a file for `flock`, and create it if it is missing. One that exists can be locked on a read-only disk too."""
    try:
        return open(path, "a+b", buffering=0)
    except OSError as error:
        if error.errno != errno.EROFS or not path.exists():
            raise
        return open(path, "rb", buffering=0)


def set_aside(path: Path) -> None:
    """Rename a damaged file to `NAME.damaged`, with the present time as that of its last change. Raises OSError."""
    path.replace(path.with_suffix(".damaged")).touch()


def set_aside_at(path: Path) -> float | None:
    """Return the Unix time at which a file of this name was set aside, or None if no such copy is there."""
    try:
        return path.with_suffix(".damaged").stat().st_mtime
    except OSError:
        return None


def empty_set_aside(path: Path) -> None:
    """Erase what the damaged copy of a file holds, if there is one. The empty copy still tells of the loss."""
    copy = path.with_suffix(".damaged")
    if (at := set_aside_at(path)) is not None and copy.stat().st_size:
        os.truncate(copy, 0)
        os.utime(copy, (at, at))
