"""Slows or pauses a training in the middle of its op. The built-in loop rests between two steps, and a Learner's process is stopped."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from contextvars import ContextVar


class Pacer:
    def __init__(self) -> None:
        self.duty = 1.0
        self.rested_s = 0.0
        self._changed = threading.Condition()
        self._since = 0.0

    def set(self, duty: float) -> None:
        """For any thread. duty: the share of the time in which a training computes."""
        with self._changed:
            self.duty, self._since = duty, time.monotonic()
            self._changed.notify_all()

    @contextlib.contextmanager
    def pacing(self) -> Iterator[None]:
        """Pace what this thread trains in the block."""
        token, self._since = _PACER.set(self), time.monotonic()
        try:
            rest_if_asked()
            yield
            if self.duty:  # a finished update is not held back
                rest_if_asked()
        finally:
            _PACER.reset(token)

    def rest(self) -> float:
        """Wait for as long as the work since the last rest demands, and return the seconds."""
        with self._changed:
            began, duty = time.monotonic(), self.duty
            self._changed.wait_for(lambda: self.duty != duty, (began - self._since) * (1 / duty - 1) if duty else None)
            self._since = time.monotonic()
            self.rested_s += self._since - began
            return self._since - began


_PACER: ContextVar[Pacer | None] = ContextVar("pacer", default=None)


def is_slowed() -> bool:
    return (pacer := _PACER.get()) is not None and pacer.duty < 1


def rest_if_asked() -> float:
    """Return the seconds for which it has waited."""
    return pacer.rest() if (pacer := _PACER.get()) is not None and pacer.duty < 1 else 0.0
