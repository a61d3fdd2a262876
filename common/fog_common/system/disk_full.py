"""Detects whether the disk that holds the state of an agent or the coordinator is full."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Final

DISK_FULL_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT)
FULL_THRESHOLD_BYTES: Final = 1_000_000
"""A disk with less free space than this counts as full."""


def is_full(folder: Path) -> bool:
    """Whether the file system that holds the folder, or would hold it, has run out of space or inodes.

    The answer is False if that cannot be determined.
    """
    for path in (folder, *folder.absolute().parents):
        try:
            disk = os.statvfs(path)
        except FileNotFoundError:
            continue
        except OSError:
            break
        # Some file systems report a total of 0 blocks or inodes, which means that they do not count them.
        out_of_space = disk.f_blocks > 0 and disk.f_bavail * disk.f_frsize < FULL_THRESHOLD_BYTES
        out_of_inodes = disk.f_files > 0 and disk.f_favail == 0
        return out_of_space or out_of_inodes
    return False
