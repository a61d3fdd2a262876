"""The event queue of a process. Many threads and signal handlers put events in, and one thread takes them out."""

from __future__ import annotations

import queue
import signal
from collections.abc import Callable
from typing import Generic, TypeVar

from msgspec import Struct

Item = TypeVar("Item")


class StopRequested(Struct, frozen=True):
    """The process has received SIGTERM or SIGINT."""


class Inbox(Generic[Item]):
    """A queue whose `put` is reentrant and takes no Python lock, so any thread or signal handler may call it."""

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[Item] = queue.SimpleQueue()
        self.put: Callable[[Item], None] = self._queue.put

    def next(self, timeout_s: float) -> Item | None:
        """Return the oldest item, or None if none arrives within `timeout_s`."""
        try:
            return self._queue.get(timeout=max(0.0, timeout_s))
        except queue.Empty:
            return None


def stop_on_signals(put: Callable[[StopRequested], None]) -> None:
    """Turn SIGTERM and SIGINT into `StopRequested` events. Call this only from the main thread."""
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, lambda *_: put(StopRequested()))
