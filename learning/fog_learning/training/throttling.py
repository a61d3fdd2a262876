"""Slows down or pauses training in the middle of a round, when the node's settings limit it.

The built-in training loop calls `pause_if_throttled` between two optimiser steps. A user's own training code runs in a
child process, which is suspended with SIGSTOP for the length of the pause.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from contextvars import ContextVar


class TrainingThrottle:
    """Limits training to a duty cycle: the fraction of the time in which it computes. 1 is full speed, 0 a pause."""

    def __init__(self) -> None:
        self.duty_cycle = 1.0
        self.paused_s = 0.0
        self._changed = threading.Condition()
        self._working_since = 0.0

    def set_duty_cycle(self, duty_cycle: float) -> None:
        """Change the duty cycle, and wake a training that is paused. Any thread may call this."""
        with self._changed:
            self.duty_cycle = duty_cycle
            self._working_since = time.monotonic()
            self._changed.notify_all()

    @contextlib.contextmanager
    def activate(self) -> Iterator[None]:
        """Throttle the training that this thread runs inside the block."""
        token = _ACTIVE_THROTTLE.set(self)
        self._working_since = time.monotonic()
        try:
            pause_if_throttled()
            yield
            # Pause once more for the last stretch of work, except at 0, where the finished result would be stuck.
            if self.duty_cycle:
                pause_if_throttled()
        finally:
            _ACTIVE_THROTTLE.reset(token)

    def pause(self) -> float:
        """Wait in proportion to the work since the last pause, or until the duty cycle changes. Return the seconds."""
        with self._changed:
            started_at = time.monotonic()
            duty_cycle = self.duty_cycle
            worked_s = started_at - self._working_since
            timeout_s = worked_s * (1 / duty_cycle - 1) if duty_cycle else None
            self._changed.wait_for(lambda: self.duty_cycle != duty_cycle, timeout_s)
            self._working_since = time.monotonic()
            self.paused_s += self._working_since - started_at
            return self._working_since - started_at


_ACTIVE_THROTTLE: ContextVar[TrainingThrottle | None] = ContextVar("pacer", default=None)


def is_throttled() -> bool:
    throttle = _ACTIVE_THROTTLE.get()
    return throttle is not None and throttle.duty_cycle < 1


def pause_if_throttled() -> float:
    """Pause if this thread's training is throttled, and return the seconds waited."""
    throttle = _ACTIVE_THROTTLE.get()
    if throttle is not None and throttle.duty_cycle < 1:
        return throttle.pause()
    return 0.0
