"""Temporary files that need no disk. On a board, the temporary folder may lie on an SD card that is read-only."""

from __future__ import annotations

import os
import tempfile
from io import FileIO
from typing import Final

MFD_CLOEXEC: Final = 1


def memory_file() -> FileIO:
    """Return an unbuffered file without a name. It is on a disk only if the system has no files in memory."""
    if hasattr(os, "memfd_create"):
        return FileIO(os.memfd_create("foglearn"), "r+")
    import ctypes  # a Python that was built for an old C library, such as conda-forge's, lacks the function

    memfd_create = getattr(ctypes.CDLL(None), "memfd_create", None)
    descriptor = memfd_create(b"foglearn", MFD_CLOEXEC) if memfd_create else -1
    return FileIO(descriptor, "r+") if descriptor >= 0 else tempfile.TemporaryFile(buffering=0)
