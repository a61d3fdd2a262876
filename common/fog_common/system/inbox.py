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
            return get_within(self._queue, timeout_s)
        except queue.Empty:
            return None


def get_within(items: queue.SimpleQueue[Item], timeout_s: float) -> Item:
    """Return the oldest item, or raise `queue.Empty` after `timeout_s`, which may be negative.

    Use it for any short or computed timeout, on a queue with one reader. Before Python 3.13, `SimpleQueue.get` may
    first have to take its lock from an earlier `put`. If the timeout passes meanwhile, it then waits for ever.
    `get_nowait` takes that lock beforehand.
    """
    try:
        return items.get_nowait()
    except queue.Empty:
        pass
    return items.get(timeout=max(0.0, timeout_s))


def stop_on_signals(put: Callable[[StopRequested], None]) -> None:
    """Turn SIGTERM and SIGINT into `StopRequested` events. Call this only from the main thread."""
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signal_number, lambda *_: put(StopRequested()))
