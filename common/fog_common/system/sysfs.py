"""Values of files in /sys and /proc: text and numbers, None where a file is missing, unreadable or holds something else.

A driver may still block a read for ever, so a daemon reads a device's files only within an `Errand`.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

MOST_BYTES: Final = 4096
"""A file in /sys holds at most a page; of a longer one only the beginning is read."""


def text(path: Path) -> str | None:
    # Not `read_text`, which turns the EAGAIN of a sensor that is powered off into a TypeError.
    try:
        file = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            return os.read(file, MOST_BYTES).decode().strip()
        finally:
            os.close(file)
    except (OSError, ValueError):
        return None


def whole(content: str | None) -> int | None:
    """The kernel's numbers are whole, and have at most 64 bits."""
    try:
        value = int(content or "")
    except ValueError:
        return None
    return value if abs(value) < 1 << 64 else None


def number(path: Path) -> int | None:
    return whole(text(path))


def product(a: float | None, b: float | None, scale: float) -> float | None:
    """a x b x scale; None if a or b is unknown."""
    return None if a is None or b is None else a * b * scale
