"""The queue of ops from the protocol code that requests them to the thread that runs them.

Each op is queued as a Compute, which holds its name, its inputs and a unique serial number.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import Any

from msgspec import Struct

from fog_common.runtime.effects import Compute


class OpSucceeded(Struct, frozen=True):
    """An op has completed. It took `seconds`."""

    compute: Compute
    outputs: dict[str, Any]
    metrics: dict[str, float]
    seconds: float


class OpErrored(Struct, frozen=True):
    """An op has raised an error, whose text is `reason`."""

    compute: Compute
    reason: str


class OpQueue:
    """A thread-safe FIFO queue of ops, from which an op can be withdrawn until it starts."""

    def __init__(self) -> None:
        self._waiting: deque[Compute] = deque()
        self._changed = threading.Condition()
        self._closed = False

    def put(self, compute: Compute) -> None:
        with self._changed:
            self._waiting.append(compute)
            self._changed.notify()

    def get(self) -> Compute | None:
        """Wait for the next op and return it. Return None once the queue is closed."""
        with self._changed:
            self._changed.wait_for(lambda: self._waiting or self._closed)
            return None if self._closed else self._waiting.popleft()

    def withdraw(self, serial: int) -> Compute | None:
        """Remove and return the op with this serial number. Return None if it is no longer waiting."""
        with self._changed:
            withdrawn = next((compute for compute in self._waiting if compute.serial == serial), None)
            if withdrawn is not None:
                self._waiting.remove(withdrawn)
            return withdrawn

    def close(self) -> None:
        """Close the queue. The waiting ops never run."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def __len__(self) -> int:
        with self._changed:
            return len(self._waiting)
