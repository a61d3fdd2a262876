"""Processes that make runs side by side. They are spawned, because torch does not survive a fork, and end with their parent."""

from __future__ import annotations

import multiprocessing
import os
import signal
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, BrokenExecutor, Executor, Future, ProcessPoolExecutor, wait
from functools import partial
from multiprocessing.process import BaseProcess
from typing import Any, Final, Protocol

from fog_common.errors import FogError, JobFailed
from fog_common.system.die_with_parent import die_with_parent
from fog_sim.runs.call import RunResult, perform

REPORT_S: Final = 0.5
STOPS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""A terminal sends these to all processes of a command; only the parent acts on them."""
_shared: Final[dict[str, Any]] = {}
"""In a child: the memory that it shares with its parent."""


class Pool(Protocol):
    def results(self, calls: Mapping[str, partial[Any]], report: Callable[[dict[str, float]], None]) -> Iterator[tuple[str, RunResult]]:
        """(key, result) in the order in which the runs end. report: gets the fractions of the runs under way, by key.

        Raises the error of a run. A run whose worker dies is made again; JobFailed if that fails too.
        """


class ExecutorPool:
    """A user's executor, which stays open. It cannot tell how far a run is."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor

    def results(self, calls: Mapping[str, partial[Any]], report: Callable[[dict[str, float]], None]) -> Iterator[tuple[str, RunResult]]:
        running: dict[Future[RunResult], str] = {}
        waiting, repeated = list(calls), set[str]()
        try:
            while waiting or running:
                for key in waiting:
                    running[self._executor.submit(perform, calls[key], _ignore)] = key
                waiting = []
                report({})
                for future in sorted(wait(running, None, FIRST_COMPLETED).done, key=lambda future: future.exception() is not None):
                    key, error = running.pop(future), future.exception()
                    if error is None or isinstance(error, FogError) or key in repeated:
                        yield key, future.result()
                    else:  # each kind of executor has its own error for a lost worker
                        repeated.add(key)
                        waiting.append(key)
        except BrokenExecutor:
            raise JobFailed(
                "the executor has lost a worker and takes no more runs; the finished ones are kept, so call again with a new one"
            ) from None
        finally:
            for future in running:
                future.cancel()


class RunPool:
    """At most `size` processes, each started when it is first needed. Each has an executor of its own, which its death breaks."""

    def __init__(self, size: int) -> None:
        self._context = multiprocessing.get_context("spawn")
        self._fractions = self._context.RawArray("d", size)
        """Progress of the runs under way, each of which has a slot."""
        self._executors: dict[int, ProcessPoolExecutor] = {}
        self._children: set[BaseProcess] = set()

    def results(self, calls: Mapping[str, partial[Any]], report: Callable[[dict[str, float]], None]) -> Iterator[tuple[str, RunResult]]:
        """See Pool."""
        waiting, free, repeated = deque(calls), list(range(len(self._fractions))), set[str]()
        running: dict[Future[RunResult], tuple[str, int]] = {}
        while waiting or running:
            while waiting and free:
                key, slot = waiting.popleft(), free.pop()
                running[self._submit(calls[key], slot)] = key, slot
            report({key: self._fractions[slot] for key, slot in running.values()})
            for future in wait(running, REPORT_S, FIRST_COMPLETED).done:
                key, slot = running.pop(future)
                free.append(slot)
                if not isinstance(future.exception(), BrokenExecutor):
                    yield key, future.result()
                elif key in repeated:
                    raise JobFailed("the process of a run died, perhaps for lack of memory; try a lower --parallel")
                else:
                    repeated.add(key)
                    waiting.append(key)

    def close(self) -> None:
        """End all processes at once."""
        for child in self._children:
            child.kill()
        for executor in self._executors.values():
            executor.shutdown()

    def _submit(self, call: partial[Any], slot: int) -> Future[RunResult]:
        self._fractions[slot] = 0.0
        if slot in self._executors:
            try:
                return self._executors[slot].submit(_perform, call, slot)
            except BrokenExecutor:
                self._executors[slot].shutdown()
        self._executors[slot] = ProcessPoolExecutor(1, self._context, _start, (os.getpid(), self._fractions))
        others = set(multiprocessing.active_children())
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOPS)  # a new child inherits the mask
        try:
            return self._executors[slot].submit(_perform, call, slot)
        finally:
            self._children |= set(multiprocessing.active_children()) - others
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _ignore(fraction: float) -> None:
    """Progress that nobody can be told."""


def _start(parent: int, fractions: Any) -> None:
    die_with_parent(parent)
    _shared["fractions"] = fractions


def _perform(call: partial[Any], slot: int) -> RunResult:
    return perform(call, partial(_shared["fractions"].__setitem__, slot))
