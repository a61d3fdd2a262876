"""Reads text and numbers from files in /sys and /proc.

The result is None if a file is missing, unreadable or malformed. A driver may still block a read for ever, so a daemon
reads a device's files only in a background thread, through `guarded_calls.GuardedCaller`.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

MAX_BYTES: Final = 4096
"""A file in /sys holds at most one page. Anything beyond that is not read."""


def read_string(path: Path) -> str | None:
    # `Path.read_text` would turn the EAGAIN of a sensor that is powered off into a TypeError.
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            return os.read(fd, MAX_BYTES).decode().strip()
        finally:
            os.close(fd)
    except (OSError, ValueError):
        return None


def parse_int(content: str | None) -> int | None:
    """Parse an integer of at most 64 bits, as the kernel writes them. Return None for anything else."""
    try:
        value = int(content or "")
    except ValueError:
        return None
    return value if abs(value) < 1 << 64 else None


def read_int(path: Path) -> int | None:
    return parse_int(read_string(path))


def scaled_product(a: float | None, b: float | None, scale: float) -> float | None:
    """Return `a * b * scale`, or None if `a` or `b` is unknown."""
    return None if a is None or b is None else a * b * scale
