"""Runs calls that may fail or hang, such as the read of a sensor, without failing or blocking the caller."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from fog_common.errors import FogError
from fog_common.system.threads import start_thread
from fog_common.wire.text import printable

Value = TypeVar("Value")

DAEMON_WAIT_S: Final = 0.1
"""The `wait_s` for a daemon, whose main loop must not stall."""
STUCK_TIMEOUT_S: Final = 5.0
"""A call that takes longer than this counts as failed."""


@dataclass(frozen=True, slots=True)
class CallResult(Generic[Value]):
    """What a call has returned, or why it has failed."""

    value: Value | None = None
    failure: str | None = None
    """The reason for a failure, worded for the user. It is None if the call returned."""


class _Call(Generic[Value]):
    """One call in its own thread. It is `abandoned` once it is reported as stuck and its result is no longer wanted."""

    def __init__(self, name: str, function: Callable[[], Value | None]) -> None:
        self.started_at = time.monotonic()
        self.duration_s = 0.0
        self.abandoned = False
        self.done = threading.Event()
        self.result: CallResult[Value] = CallResult()
        # A thread pool would not do, because the interpreter waits for a pool's threads when it exits.
        try:
            start_thread(name, self._run, function)
        except RuntimeError as error:
            self.result = CallResult(failure=str(error))
            self.done.set()

    def _run(self, function: Callable[[], Value | None]) -> None:
        try:
            self.result = CallResult(function())
        except Exception as error:
            reason = str(error) if isinstance(error, FogError) else f"{type(error).__name__}: {error}"
            self.result = CallResult(failure=printable(reason, 200))
        self.duration_s = time.monotonic() - self.started_at
        self.done.set()


class GuardedCaller(Generic[Value]):
    """Runs one call at a time in a background thread.

    The owner calls `start` and then polls `take_result`. No call starts while the previous one is running, so a
    function that hangs costs only one thread, however often it is requested.
    """

    def __init__(self, name: str, wait_s: float, keep_late_result: bool = False) -> None:
        """Create a caller.

        Args:
            wait_s: How long after the start of a call `take_result` waits for it. It does not wait at all if the
                previous call took longer than this.
            keep_late_result: Whether to still deliver the result of a call that was already reported as stuck.
        """
        self._name = name
        self._wait_s = wait_s
        self._keep_late_result = keep_late_result
        self._last_call_was_slow = False
        self._call: _Call[Value] | None = None

    def start(self, function: Callable[[], Value | None]) -> bool:
        """Start a call. Return False if the previous one is still running, or its result has not been taken."""
        previous = self._call
        if previous is None or (previous.abandoned and previous.done.is_set()):
            self._call = _Call(self._name, function)
        return self._call is not previous

    def take_result(self) -> CallResult[Value] | None:
        """Return the result of the current call once, or None if there is none yet.

        A call that is stuck gives a failure each time.
        """
        if (call := self._call) is None:
            return None
        if not call.abandoned and call.done.wait(self._remaining_wait_s(call)):
            self._call = None
            self._last_call_was_slow = call.duration_s > self._wait_s
            return call.result
        self._last_call_was_slow = True
        if not call.abandoned and time.monotonic() - call.started_at < STUCK_TIMEOUT_S:
            return None
        call.abandoned = not self._keep_late_result
        return CallResult(failure=f"no answer within {STUCK_TIMEOUT_S:g} s")

    def _remaining_wait_s(self, call: _Call[Value]) -> float:
        if self._last_call_was_slow:
            return 0.0
        return max(0.0, call.started_at + self._wait_s - time.monotonic())
