"""Calls that may fail or never return, such as the read of a sensor, made so that the caller does neither."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from fog_common.errors import FogError
from fog_common.wire.text import printable

Value = TypeVar("Value")

DAEMON_WAIT_S: Final = 0.1
"""How long a daemon waits for a call."""
STUCK_TIMEOUT_S: Final = 5.0
"""A call that takes longer has failed."""


@dataclass(frozen=True, slots=True)
class CallResult(Generic[Value]):
    value: Value | None = None
    failure: str | None = None
    """Why there is no value, for a person; None if the call has returned."""


class _Call(Generic[Value]):
    def __init__(self, name: str, function: Callable[[], Value | None]) -> None:
        self.started_at, self.duration_s, self.abandoned = time.monotonic(), 0.0, False
        self.done = threading.Event()
        self.result: CallResult[Value] = CallResult()
        try:  # not a pool's thread, which the interpreter would wait for at its exit
            threading.Thread(target=self._run, args=(function,), name=name, daemon=True).start()
        except RuntimeError as error:
            self.result = CallResult(failure=str(error))
            self.done.set()

    def _run(self, function: Callable[[], Value | None]) -> None:
        try:
            self.result = CallResult(function())
        except Exception as error:
            self.result = CallResult(
                failure=printable(
                    str(error) if isinstance(error, FogError) else f"{type(error).__name__}: {error}", 200
                )
            )
        self.duration_s = time.monotonic() - self.started_at
        self.done.set()


class GuardedCaller(Generic[Value]):
    """One call at a time, in a thread of its own, so that a call that hangs costs one thread however often it is asked for."""

    def __init__(self, name: str, wait_s: float, keep_late_result: bool = False) -> None:
        """wait_s: how long after the start of a call `answer` waits for it. It does not wait at all if the call before took longer.

        keeps: an answer is still good after the call has failed for being stuck; otherwise it is dropped.
        """
        self._name, self._wait_s, self._keep_late_result, self._last_call_was_slow = (
            name,
            wait_s,
            keep_late_result,
            False,
        )
        self._call: _Call[Value] | None = None

    def start(self, function: Callable[[], Value | None]) -> bool:
        """Begin a call; False if the last one still runs or its answer is still to be taken."""
        if (call := self._call) is None or (call.abandoned and call.done.is_set()):
            self._call = _Call(self._name, function)
        return self._call is not call

    def take_result(self) -> CallResult[Value] | None:
        """The answer of the call that was begun, once; None if there is none yet. A call that is stuck fails each time it is asked for."""
        if (call := self._call) is None:
            return None
        if not call.abandoned and call.done.wait(
            0.0 if self._last_call_was_slow else max(0.0, call.started_at + self._wait_s - time.monotonic())
        ):
            self._call, self._last_call_was_slow = None, call.duration_s > self._wait_s
            return call.result
        self._last_call_was_slow = True
        if not call.abandoned and time.monotonic() - call.started_at < STUCK_TIMEOUT_S:
            return None
        call.abandoned = not self._keep_late_result
        return CallResult(failure=f"no answer within {STUCK_TIMEOUT_S:g} s")
