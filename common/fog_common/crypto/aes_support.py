"""Detects hardware support for AES-GCM, without importing `cryptography`."""

from __future__ import annotations

import sys
from pathlib import Path


def has_aes(root: Path = Path("/")) -> bool:
    """Whether the processor has instructions for both AES and carry-less multiplication.

    This is true on x86-64, a Raspberry Pi 5 and a Jetson. It is false on a Pi 4, and where it cannot be determined.
    """
    try:
        with open(root / "proc/cpuinfo") as file:
            flags = next((line.split() for line in file if line.lower().startswith(("flags", "features"))), [])
    except OSError:
        return sys.platform == "darwin"
    return "aes" in flags and ("pclmulqdq" in flags or "pmull" in flags)
