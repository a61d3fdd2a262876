"""Processes that make runs side by side. They are spawned, because torch does not survive a fork, and end with their parent."""

from __future__ import annotations

import multiprocessing
import os
import signal
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from multiprocessing.process import BaseProcess
from typing import Any, Final

from fog_common.errors import JobFailed
from fog_common.program.tether import die_with_parent
from fog_sim.runs.call import RunResult, perform

REPORT_S: Final = 0.5
STOPS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""A terminal sends these to all processes of a command; only the parent acts on them."""
_shared: Final[dict[str, Any]] = {}
"""In a child: the memory that it shares with its parent."""


class RunPool:
    """At most `size` processes, each started when it is first needed."""

    def __init__(self, size: int) -> None:
        context = multiprocessing.get_context("spawn")
        self._fractions = context.RawArray("d", size)
        """Progress of the runs under way, each of which has a slot."""
        self._executor = ProcessPoolExecutor(size, context, _start, (os.getpid(), self._fractions))
        self._children: set[BaseProcess] = set()

    def results(self, calls: Mapping[str, partial[Any]], report: Callable[[dict[str, float]], None]) -> Iterator[tuple[str, RunResult]]:
        """(key, result) in the order in which the runs end. report: gets the fractions of the runs under way, by key.

        Raises the error of a run; JobFailed if a process dies.
        """
        waiting, free = deque(calls), list(range(len(self._fractions)))
        running: dict[Future[RunResult], tuple[str, int]] = {}
        try:
            while waiting or running:
                while waiting and free:
                    key, slot = waiting.popleft(), free.pop()
                    running[self._submit(calls[key], slot)] = key, slot
                report({key: self._fractions[slot] for key, slot in running.values()})
                for future in wait(running, REPORT_S, FIRST_COMPLETED).done:
                    key, slot = running.pop(future)
                    free.append(slot)
                    yield key, future.result()
        except BrokenProcessPool:
            raise JobFailed("the process of a run died, perhaps for lack of memory; try a lower --parallel") from None

    def close(self) -> None:
        """End all processes at once."""
        for child in self._children:
            child.kill()
        self._executor.shutdown()

    def _submit(self, call: partial[Any], slot: int) -> Future[RunResult]:
        self._fractions[slot] = 0.0
        others = set(multiprocessing.active_children())
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOPS)  # a new child inherits the mask
        try:
            return self._executor.submit(_perform, call, slot)
        finally:
            self._children |= set(multiprocessing.active_children()) - others
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _start(parent: int, fractions: Any) -> None:
    die_with_parent(parent)
    _shared["fractions"] = fractions


def _perform(call: partial[Any], slot: int) -> RunResult:
    return perform(call, partial(_shared["fractions"].__setitem__, slot))
