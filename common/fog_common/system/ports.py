"""Finds free local ports for servers that are about to start."""

from __future__ import annotations

import contextlib
import random
import socket
from collections import deque
from pathlib import Path
from typing import Final

HOST: Final = "127.0.0.1"
MIN_PORT: Final = 10_000
MAX_ATTEMPTS: Final = 100
EPHEMERAL_RANGE_FILE: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")
"""First and last port that Linux gives to outgoing connections."""

_recent_ports: Final = deque[int](maxlen=1000)
"""These may look free only because their servers have not started yet."""


def free_port() -> int:
    """Return a free TCP port on 127.0.0.1.

    It lies below the ephemeral range if possible, where no outgoing connection can take it before the server starts.
    """
    try:
        first_ephemeral_port = int(EPHEMERAL_RANGE_FILE.read_text().split()[0])
    except (OSError, ValueError, IndexError):
        first_ephemeral_port = 32_768  # Linux's default
    if first_ephemeral_port > MIN_PORT:
        for _ in range(MAX_ATTEMPTS):
            # Training seeds the global generator, so two processes would draw the same ports from it.
            port = random.SystemRandom().randrange(MIN_PORT, first_ephemeral_port)
            if port in _recent_ports:
                continue
            with contextlib.suppress(OSError), socket.create_server((HOST, port)):
                _recent_ports.append(port)
                return port
    with socket.create_server((HOST, 0)) as probe:
        return int(probe.getsockname()[1])
