"""Starts background threads."""

from __future__ import annotations

import threading
from collections.abc import Callable


def start_thread(name: str, target: Callable[..., object], *arguments: object) -> threading.Thread:
    """Call `target` in a new thread, which does not keep the process from exiting."""
    thread = threading.Thread(target=target, args=arguments, name=name, daemon=True)
    thread.start()
    return thread
