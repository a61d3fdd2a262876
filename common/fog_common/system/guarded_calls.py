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

PROMPT_S: Final = 0.1
"""How long a daemon waits for a call."""
STUCK_S: Final = 5.0
"""A call that takes longer has failed."""


@dataclass(frozen=True, slots=True)
class Answer(Generic[Value]):
    value: Value | None = None
    failure: str | None = None
    """Why there is no value, for a person; None if the call has returned."""


class _Call(Generic[Value]):
    def __init__(self, name: str, work: Callable[[], Value | None]) -> None:
        self.began, self.took_s, self.given_up = time.monotonic(), 0.0, False
        self.done = threading.Event()
        self.answer: Answer[Value] = Answer()
        try:  # not a pool's thread, which the interpreter would wait for at its exit
            threading.Thread(target=self._run, args=(work,), name=name, daemon=True).start()
        except RuntimeError as error:
            self.answer = Answer(failure=str(error))
            self.done.set()

    def _run(self, work: Callable[[], Value | None]) -> None:
        try:
            self.answer = Answer(work())
        except Exception as error:
            self.answer = Answer(failure=printable(str(error) if isinstance(error, FogError) else f"{type(error).__name__}: {error}", 200))
        self.took_s = time.monotonic() - self.began
        self.done.set()


class Errand(Generic[Value]):
    """One call at a time, in a thread of its own, so that a call that hangs costs one thread however often it is asked for."""

    def __init__(self, name: str, wait_s: float, keeps: bool = False) -> None:
        """wait_s: how long after the start of a call `answer` waits for it. It does not wait at all if the call before took longer.

        keeps: an answer is still good after the call has failed for being stuck; otherwise it is dropped.
        """
        self._name, self._wait_s, self._keeps, self._slow = name, wait_s, keeps, False
        self._call: _Call[Value] | None = None

    def start(self, work: Callable[[], Value | None]) -> bool:
        """Begin a call; False if the last one still runs or its answer is still to be taken."""
        if (call := self._call) is None or (call.given_up and call.done.is_set()):
            self._call = _Call(self._name, work)
        return self._call is not call

    def answer(self) -> Answer[Value] | None:
        """The answer of the call that was begun, once; None if there is none yet. A call that is stuck fails each time it is asked for."""
        if (call := self._call) is None:
            return None
        if not call.given_up and call.done.wait(0.0 if self._slow else max(0.0, call.began + self._wait_s - time.monotonic())):
            self._call, self._slow = None, call.took_s > self._wait_s
            return call.answer
        self._slow = True
        if not call.given_up and time.monotonic() - call.began < STUCK_S:
            return None
        call.given_up = not self._keeps
        return Answer(failure=f"no answer within {STUCK_S:g} s")
