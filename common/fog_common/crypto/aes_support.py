"""Whether this processor has instructions for AES-GCM. Does not import `cryptography`."""

from __future__ import annotations

import sys
from pathlib import Path


def has_aes(root: Path = Path("/")) -> bool:
    """True with both AES and the carry-less product, as on x86-64, a Pi 5 or a Jetson; False on a Pi 4, and where it is unknown."""
    try:
        with open(root / "proc/cpuinfo") as file:
            flags = next((line.split() for line in file if line.lower().startswith(("flags", "features"))), [])
    except OSError:
        return sys.platform == "darwin"
    return "aes" in flags and ("pclmulqdq" in flags or "pmull" in flags)
