"""Pools that execute the runs of an experiment in parallel.

The processes of `RunPool` are spawned, because torch does not survive a fork. They exit with their parent.
"""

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
from fog_sim.runs.call import RunResult, perform_call

REPORT_INTERVAL_S: Final = 0.5
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""A terminal sends these to the parent and all its children; only the parent acts on them."""
_shared: Final[dict[str, Any]] = {}
"""In a child: the memory that it shares with its parent."""


class Pool(Protocol):
    def results(
        self, calls: Mapping[str, partial[Any]], report: Callable[[dict[str, float]], None]
    ) -> Iterator[tuple[str, RunResult]]:
        """Execute the calls, and yield each key with its result in order of completion.

        `report` receives the progress of the running calls, as fractions by key. An error in a run is raised here. A
        run whose worker dies is retried once, and JobFailed is raised if that fails too.
        """


class ExecutorPool:
    """A pool on top of a user's executor, which it leaves open. It cannot report progress within a run."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor

    def results(
        self, calls: Mapping[str, partial[Any]], report: Callable[[dict[str, float]], None]
    ) -> Iterator[tuple[str, RunResult]]:
        running: dict[Future[RunResult], str] = {}
        waiting = list(calls)
        retried = set[str]()
        try:
            while waiting or running:
                for key in waiting:
                    running[self._executor.submit(perform_call, calls[key], _ignore_progress)] = key
                waiting = []
                report({})
                done = wait(running, None, FIRST_COMPLETED).done
                # Yield the successes first, so that they are stored before an error is raised.
                for future in sorted(done, key=lambda future: future.exception() is not None):
                    key = running.pop(future)
                    error = future.exception()
                    if error is None or isinstance(error, FogError) or key in retried:
                        yield key, future.result()
                    else:  # each kind of executor has its own error for a lost worker
                        retried.add(key)
                        waiting.append(key)
        except BrokenExecutor:
            raise JobFailed(
                "the executor has lost a worker and takes no more runs; "
                "the finished ones are kept, so call again with a new one"
            ) from None
        finally:
            for future in running:
                future.cancel()


class RunPool:
    """A pool of up to `size` processes, each of which is started when it is first needed.

    Each process has a separate executor, so that its death breaks no other run.
    """

    def __init__(self, size: int) -> None:
        self._context = multiprocessing.get_context("spawn")
        self._fractions = self._context.RawArray("d", size)
        """Shared memory with the progress of the running calls, one entry per process."""
        self._executors: dict[int, ProcessPoolExecutor] = {}
        self._children: set[BaseProcess] = set()

    def results(
        self, calls: Mapping[str, partial[Any]], report: Callable[[dict[str, float]], None]
    ) -> Iterator[tuple[str, RunResult]]:
        waiting = deque(calls)
        idle_processes = list(range(len(self._fractions)))
        retried = set[str]()
        running: dict[Future[RunResult], tuple[str, int]] = {}
        while waiting or running:
            while waiting and idle_processes:
                key = waiting.popleft()
                process_index = idle_processes.pop()
                running[self._submit(calls[key], process_index)] = key, process_index
            report({key: self._fractions[process_index] for key, process_index in running.values()})
            for future in wait(running, REPORT_INTERVAL_S, FIRST_COMPLETED).done:
                key, process_index = running.pop(future)
                idle_processes.append(process_index)
                if not isinstance(future.exception(), BrokenExecutor):
                    yield key, future.result()
                elif key in retried:
                    raise JobFailed("the process of a run died, perhaps for lack of memory; try a lower --parallel")
                else:
                    retried.add(key)
                    waiting.append(key)

    def close(self) -> None:
        """End all processes at once."""
        for child in self._children:
            child.kill()
        for executor in self._executors.values():
            executor.shutdown()

    def _submit(self, call: partial[Any], process_index: int) -> Future[RunResult]:
        self._fractions[process_index] = 0.0
        if process_index in self._executors:
            try:
                return self._executors[process_index].submit(_perform_in_child, call, process_index)
            except BrokenExecutor:
                self._executors[process_index].shutdown()
        self._executors[process_index] = ProcessPoolExecutor(
            1, self._context, _init_child, (os.getpid(), self._fractions)
        )
        old_children = set(multiprocessing.active_children())
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # a new child inherits the mask
        try:
            return self._executors[process_index].submit(_perform_in_child, call, process_index)
        finally:
            self._children |= set(multiprocessing.active_children()) - old_children
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _ignore_progress(fraction: float) -> None:
    """Discard a progress report, which cannot be sent back through a user's executor."""


def _init_child(parent: int, fractions: Any) -> None:
    die_with_parent(parent)
    _shared["fractions"] = fractions


def _perform_in_child(call: partial[Any], process_index: int) -> RunResult:
    return perform_call(call, partial(_shared["fractions"].__setitem__, process_index))
