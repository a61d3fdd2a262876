"""Ops between the worker's core, which adds and withdraws them, and the thread that runs them."""

from __future__ import annotations

import threading
from collections import deque
from typing import Any

from msgspec import Struct

from fog_common.runtime.effects import Compute


class OpSucceeded(Struct, frozen=True):
    """An op ended. seconds: its duration."""

    compute: Compute
    outputs: dict[str, Any]
    metrics: dict[str, float]
    seconds: float


class OpErrored(Struct, frozen=True):
    """An op raised an error. why: its text."""

    compute: Compute
    reason: str


class OpQueue:
    """Ops in order; one that has not begun can be withdrawn. Any thread may call any method."""

    def __init__(self) -> None:
        self._waiting: deque[Compute] = deque()
        self._changed = threading.Condition()
        self._closed = False

    def put(self, compute: Compute) -> None:
        with self._changed:
            self._waiting.append(compute)
            self._changed.notify()

    def get(self) -> Compute | None:
        """The next op to run; blocks until there is one. None once the queue is closed."""
        with self._changed:
            self._changed.wait_for(lambda: self._waiting or self._closed)
            return None if self._closed else self._waiting.popleft()

    def withdraw(self, serial: int) -> Compute | None:
        """The op with this serial, which now never runs; None if it has begun."""
        with self._changed:
            withdrawn = next((compute for compute in self._waiting if compute.serial == serial), None)
            if withdrawn is not None:
                self._waiting.remove(withdrawn)
            return withdrawn

    def close(self) -> None:
        """End the queue and drop the waiting ops."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def __len__(self) -> int:
        with self._changed:
            return len(self._waiting)
