"""Ports of this machine for servers that are about to start."""

from __future__ import annotations

import contextlib
import random
import socket
from pathlib import Path
from typing import Final

HOST: Final = "127.0.0.1"
LOWEST: Final = 10_000
TRIES: Final = 100
OUTGOING: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
"""First and last port that Linux gives to outgoing connections."""


def free_port() -> int:
    """A free TCP port of 127.0.0.1, below those of outgoing connections, because one of these could take it before the server starts."""
    try:
        above = int(OUTGOING.read_text().split()[0])
    except (OSError, ValueError, IndexError):
        above = 32_768
    for _ in range(TRIES if above > LOWEST else 0):
        port = random.randrange(LOWEST, above)
        with contextlib.suppress(OSError), socket.create_server((HOST, port)):
            return port
    with socket.create_server((HOST, 0)) as probe:
        return int(probe.getsockname()[1])
